use aws_lc_rs::digest::{SHA256, digest};
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Algorithm, MediaType};
use flotilla_peer::MemoryNetwork;
use flotilla_registry::lifecycle::LifecycleDecision;
use flotilla_state::{Op, PushImage};
use serde_json::{Value, json};

use super::{
    super::{Lifecycle, Occasion},
    *,
};
use crate::{Services, ServicesConfig, test_machine::NetworkedMachine};

/// A change to the top index after the evaluation.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    None,
    Tag,
    Restore,
    /// The run retires the index, which is then pushed again.
    ReturnMidway,
}

/// Pushes an index, and returns its descriptor.
async fn push_index(
    lifecycle: &Lifecycle,
    name: &Name,
    incarnation: u64,
    tag: Option<String>,
    mut index: Value,
) -> Value {
    index["schemaVersion"] = 2.into();
    let (text, media_type) = (index.to_string(), MediaType(MediaType::OCI_INDEX.into()));
    let digest = Digest::from_hash(Algorithm::Sha256, digest(&SHA256, text.as_bytes()).as_ref()).unwrap();
    let (repository, tag, len) = (name.clone(), tag.map(|it| it.parse().unwrap()), ByteLen(text.len() as u64));
    let push = PushImage { repository, incarnation, tag, digest, media_type, len, bytes: Some(text.into()) };
    lifecycle.proposer.propose_as_node(Op::PushImage(Box::new(push))).await.unwrap();
    json!({"mediaType": MediaType::OCI_INDEX, "digest": digest.to_string(), "size": len.0})
}

#[tokio::test]
async fn a_rule_for_its_tag_takes_an_attachment_unless_its_image_returns_after_the_evaluation() {
    let machine = NetworkedMachine::start(&MemoryNetwork::default(), NodeId(1), None).await;
    let services = Services::new(&machine.parts, ServicesConfig::default(), &mut Default::default());
    let lifecycle = &services.lifecycle;
    let propose = async |op| drop(lifecycle.proposer.propose_as_node(op).await.unwrap());
    let selection = json!({"tagStatus": "tagged", "tagPrefixList": ["sha256-"], "countType": "imageCountMoreThan", "countNumber": 1});
    let policy = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
    for (incarnation, was_archived) in [(1, false), (2, true)] {
        let name: Name = format!("app{incarnation}").parse().unwrap();
        propose(Op::CreateRepository { name: name.clone(), settings: Box::default() }).await;
        propose(Op::PutLifecyclePolicy { name: name.clone(), policy: Some(policy.to_string()) }).await;
        let push = async |tag, kind: String| {
            let index = json!({"manifests": [], "annotations": {"kind": kind}});
            push_index(lifecycle, &name, incarnation, tag, index).await["digest"].as_str().unwrap().to_owned()
        };
        let image = push(Some("v1".into()), "image".into()).await;
        for ending in ["sig", "att", "sbom"] {
            push(Some(format!("{}.{ending}", image.replace(':', "-"))), ending.into()).await;
        }
        let archive =
            |archived| Op::ArchiveImage { repository: name.clone(), digest: image.parse().unwrap(), archived };
        propose(archive(was_archived)).await;
        let (repository, text) = lifecycle.stored_policy(&name).await.unwrap();
        let due = lifecycle.evaluate(&name, lifecycle.check(&text).unwrap(), Occasion::Request).await.unwrap();
        assert_eq!(due.len(), 2);
        propose(archive(false)).await;
        let order = Order::of(&lifecycle.view, &name, &due).await.unwrap();
        let counts = lifecycle.retire(&repository, &text, order).await.unwrap();
        assert_eq!(counts.expired, if was_archived { 0 } else { 2 });
    }
}

#[tokio::test]
async fn an_index_that_is_tagged_or_restored_after_the_evaluation_keeps_all_that_is_below_it() {
    let machine = NetworkedMachine::start(&MemoryNetwork::default(), NodeId(1), None).await;
    let services = Services::new(&machine.parts, ServicesConfig::default(), &mut Default::default());
    let lifecycle = &services.lifecycle;
    let propose = async |op| drop(lifecycle.proposer.propose_as_node(op).await.unwrap());
    let changes = [Change::None, Change::Tag, Change::Restore, Change::ReturnMidway];
    let cases = [LifecycleAction::Expire, LifecycleAction::Archive].map(|action| changes.map(|it| (action, it)));
    for (incarnation, (action, change)) in (1..).zip(cases.concat()) {
        let name: Name = format!("app{incarnation}").parse().unwrap();
        propose(Op::CreateRepository { name: name.clone(), settings: Box::default() }).await;
        propose(Op::PutLifecyclePolicy { name: name.clone(), policy: Some("{}".into()) }).await;
        let push = async |tag, index| push_index(lifecycle, &name, incarnation, tag, index).await;
        let mut index = json!({"manifests": []});
        for _ in 0..29 {
            index = json!({"manifests": [push(None, index).await]});
        }
        let top = push(None, index.clone()).await;
        push(None, json!({"manifests": [], "subject": top})).await;
        let tag = top["digest"].as_str().unwrap().replace(':', "-") + ".sig";
        push(Some(tag), json!({"manifests": [], "annotations": {"kind": "signature"}})).await;

        let rows = lifecycle.view.load().tables().image_rows(&name, None, 100).unwrap();
        let due = Vec::from_iter(rows.into_iter().map(|row| AffectedImage {
            digest: row.record.digest,
            tags: row.tags,
            pushed_at: row.record.pushed_at,
            archived_at: None,
            activated_at: None,
            named: Box::default(),
            decision: LifecycleDecision { priority: 1, action },
        }));
        let (repository, text) = lifecycle.stored_policy(&name).await.unwrap();
        let digest = top["digest"].as_str().unwrap().parse().unwrap();
        let mut order = Order::of(&lifecycle.view, &name, &due).await.unwrap();
        match change {
            Change::None => {}
            Change::Tag => drop(push(Some("release".into()), index).await),
            Change::Restore => {
                for archived in [true, false] {
                    propose(Op::ArchiveImage { repository: name.clone(), digest, archived }).await;
                }
            }
            Change::ReturnMidway => {
                let first = order.next_batch().await.unwrap();
                assert_eq!(lifecycle.propose(&repository, &text, first).await.unwrap(), [digest]);
                order.finish(&digest);
                push(None, index).await;
            }
        }
        let counts = lifecycle.retire(&repository, &text, order).await.unwrap();
        let rows = lifecycle.view.load().tables().image_rows(&name, None, 100).unwrap();
        let active = rows.iter().filter(|row| !row.archive.archived).count();
        let expected = match change {
            Change::None => (0, 32),
            Change::Tag | Change::Restore => (32, 0),
            Change::ReturnMidway => (32, 1),
        };
        assert_eq!((active, counts.expired + counts.archived), expected, "{action:?}, {change:?}");
    }
}
