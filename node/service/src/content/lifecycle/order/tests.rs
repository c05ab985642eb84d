use aws_lc_rs::digest::{SHA256, digest};
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Algorithm, MediaType};
use flotilla_peer::MemoryNetwork;
use flotilla_registry::lifecycle::LifecycleDecision;
use flotilla_state::{Op, PushImage};
use serde_json::{Value, json};

use super::*;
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
        let push = async |tag: Option<String>, mut index: Value| {
            index["schemaVersion"] = 2.into();
            let (text, media_type) = (index.to_string(), MediaType(MediaType::OCI_INDEX.into()));
            let digest = Digest::from_hash(Algorithm::Sha256, digest(&SHA256, text.as_bytes()).as_ref()).unwrap();
            let (repository, tag, len) = (name.clone(), tag.map(|it| it.parse().unwrap()), ByteLen(text.len() as u64));
            let push = PushImage { repository, incarnation, tag, digest, media_type, len, bytes: Some(text.into()) };
            propose(Op::PushImage(Box::new(push))).await;
            json!({"mediaType": MediaType::OCI_INDEX, "digest": digest.to_string(), "size": len.0})
        };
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
