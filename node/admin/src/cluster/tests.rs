//! Tests of cluster administration with nodes on an in-memory network.
//!
//! Each node has its own replicated state, set up to list the other node. These tests cover the messages between nodes,
//! not consensus.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, RequestId, Timestamp};
use flotilla_consensus::Consensus;
use flotilla_peer::{MemoryNetwork, Router};
use flotilla_registry::{
    NodeState,
    access::{Action, PrincipalArn},
};
use flotilla_runtime::{Period, Periodic};
use flotilla_service::{
    ACCESS_KEY_PURPOSE, Caller, Permit, ServiceError,
    test_machine::{ACCOUNT, NetworkedMachine, record, unchecked_permit},
};
use flotilla_state::Op;
use flotilla_storage::{ExportedKeys, Keyring};
use prometheus_client::registry::Registry;

use super::{CopyProgress, GetKeys, JoinTokenOptions, KeyChange, NodeRole, PromotionOptions, ReplicaBacklog};
use crate::Admin;

pub(super) const ONE: NodeId = NodeId(1);
pub(super) const TWO: NodeId = NodeId(2);
/// A timeout that is long enough for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Node {
    pub(super) admin: Admin,
    consensus: Arc<Consensus>,
    keyring: Arc<Keyring>,
    pub(super) machine: NetworkedMachine,
}

impl Node {
    pub(super) async fn new(hub: &MemoryNetwork, id: NodeId, keys: Option<&ExportedKeys>) -> Self {
        let machine = NetworkedMachine::start(hub, id, keys).await;
        let parts = &machine.parts;
        let admin = Admin::new(parts, &machine.audit, &mut Registry::default());
        parts.peers.serve(Arc::new(admin.mount(Router::new(parts.view.clone()))));
        Self { admin, consensus: parts.consensus.clone(), keyring: parts.keyring.clone(), machine }
    }

    pub(super) async fn propose(&self, op: Op) {
        self.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    }

    async fn add_member(&self, id: NodeId) {
        self.propose(Op::PutNode(Box::new(record(id)))).await;
    }

    /// Advances this node's applied index well past that of `other`. The nodes share no log, so this one would
    /// otherwise seem to lag.
    async fn advance_past(&self, other: &Self) {
        let applied = |node: &Self| node.consensus.view().load().applied.0;
        while applied(self) < applied(other) + 40 {
            self.propose(Op::SetMaintenance { node: self.machine.parts.node.node, until: None }).await;
        }
    }
}

pub(super) fn operator() -> Caller {
    Caller::internal(PrincipalArn::root(ACCOUNT), RequestId(1))
}

pub(super) fn permit(caller: &Caller) -> Permit<'_> {
    unchecked_permit(caller, Action("flotilla:Test"))
}

/// Starts two nodes that have the same keys and list each other as members.
async fn two(hub: &MemoryNetwork) -> (Node, Node) {
    let one = Node::new(hub, ONE, None).await;
    let two = Node::new(hub, TWO, Some(&one.keyring.export())).await;
    one.add_member(TWO).await;
    two.add_member(ONE).await;
    (one, two)
}

#[tokio::test]
async fn the_overview_has_each_nodes_report_and_flags_unreachable_nodes() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let caller = operator();
    let overview = one.admin.reports.overview(permit(&caller)).await;
    let reports: Vec<_> = overview.nodes.iter().map(|node| node.report.clone().unwrap().unwrap()).collect();
    assert_eq!(reports.len(), 2);
    assert!(reports.iter().all(|report| report.ready && report.version == "0"), "{reports:?}");
    assert_eq!((overview.nodes[0].role, overview.nodes[1].role), (NodeRole::Leader, NodeRole::None));
    let one_vote = overview.warnings.iter().any(|warning| warning.contains("'n1' has the only vote"));
    assert!(one_vote, "{:?}", overview.warnings);
    assert_eq!(overview.unsettled_epochs, [2], "the ring must stay unsettled until the second node has its blobs");

    assert_eq!(overview.work, None, "there must be no backlog while no node reports one");
    let moving = |blobs_left, seconds| CopyProgress {
        blobs_left,
        time_left: Some(Duration::from_secs(seconds)),
        ..CopyProgress::default()
    };
    for (node, blobs, seconds) in [(&one, 2, 30), (&two, 3, 20)] {
        node.admin.reports.set_backlog_source(Arc::new(move || ReplicaBacklog {
            repair: moving(blobs, seconds),
            ..ReplicaBacklog::default()
        }));
    }
    let overview = one.admin.reports.overview(permit(&caller)).await;
    assert_eq!(
        overview.work.unwrap().repair,
        moving(5, 30),
        "the backlog must sum the blobs and take the longest time"
    );

    hub.cut(ONE, TWO);
    let overview = one.admin.reports.overview(permit(&caller)).await;
    assert!(
        overview.nodes[1].report.clone().unwrap().is_err(),
        "the report of a node that is cut off must be an error"
    );
    one.machine.hears_not(TWO);
    let overview = one.admin.reports.overview(permit(&caller)).await;
    assert_eq!(overview.nodes[1].report, Some(Err("it is unreachable".into())));
    assert!(overview.warnings.contains(&"node 'n2' is unreachable".to_owned()), "{:?}", overview.warnings);
    // A node in maintenance is expected to be silent and causes no warning.
    one.admin.nodes.set_maintenance(permit(&caller), "n2", Some(Duration::from_secs(60))).await.unwrap();
    let overview = one.admin.reports.overview(permit(&caller)).await;
    assert!(!overview.warnings.contains(&"node 'n2' is unreachable".to_owned()), "{:?}", overview.warnings);
}

#[tokio::test]
async fn another_nodes_overdue_job_is_reported_until_it_succeeds() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let (caller, host) = (operator(), &two.machine.parts.host);
    let period = Period { patience: Duration::ZERO, ..Period::of(Duration::from_secs(60)) };
    let mut job = Periodic::begin(host, "sweeping", period);
    job.succeeded_at(Timestamp(1));
    let warnings = one.admin.reports.overdue_job_warnings(permit(&caller)).await;
    assert_eq!(warnings, ["node 'n2' has jobs that have not succeeded in time: sweeping"]);
    job.succeeded();
    assert!(one.admin.reports.overdue_job_warnings(permit(&caller)).await.is_empty());
}

#[tokio::test]
async fn a_reachable_node_must_be_drained_before_removal() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let caller = operator();
    let refused = |removed| match removed {
        Err(ServiceError::NotNow(text)) => text,
        other => panic!("{other:?}"),
    };
    let text = refused(one.admin.nodes.remove(permit(&caller), "n2", false).await);
    assert!(text.contains("drain it first"), "{text}");
    let (draining, warnings) = one.admin.nodes.drain(permit(&caller), "n2").await.unwrap();
    assert_eq!((draining.record.state, draining.drained), (NodeState::Draining, false));
    assert!(warnings[0].contains("'n1' will be alone"), "{warnings:?}");
    let text = refused(one.admin.nodes.remove(permit(&caller), "n2", false).await);
    assert!(text.contains("not drained yet"), "{text}");
    one.propose(Op::Placed { node: ONE, epoch: one.consensus.view().load().meta.ring_epoch }).await;
    let nodes = one.admin.reports.list_nodes(permit(&caller), false).await;
    assert!(nodes[1].drained, "{:?}", nodes[1]);
    let (removed, _) = one.admin.nodes.remove(permit(&caller), "n2", false).await.unwrap();
    assert_eq!(removed.record.state, NodeState::Removed);
}

#[tokio::test]
async fn the_only_voter_cannot_be_removed() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let node = one.admin.nodes.all().into_iter().find(|node| node.record.id == ONE).unwrap();
    let refused = one.admin.nodes.check_majority_without(&node);
    assert!(matches!(&refused, Err(ServiceError::NotNow(text)) if text.contains("0 of 1 vote,")), "{refused:?}");
    let node = one.admin.nodes.all().into_iter().find(|node| node.record.id == TWO).unwrap();
    assert!(one.admin.nodes.check_majority_without(&node).is_ok(), "a node without a vote must be removable");
}

#[tokio::test]
async fn promotion_is_refused_while_there_is_a_majority() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let caller = operator();
    for (nodes, expected) in
        [(vec![], "no promotion is needed"), (vec!["n2".to_owned()], "'n1' is not among the selected nodes")]
    {
        let options = PromotionOptions { nodes, by_force: true, ..PromotionOptions::default() };
        match one.admin.recovery.promote(permit(&caller), options).await {
            Err(ServiceError::NotNow(text)) => assert!(text.contains(expected), "{text}"),
            other => panic!("{other:?}"),
        }
    }
    let aborted = one.admin.recovery.abort_promotion(permit(&caller)).await;
    assert!(matches!(aborted, Err(ServiceError::NotNow(_))), "{aborted:?}");
}

#[tokio::test]
async fn unreachable_and_compromised_nodes_are_removed_without_a_drain() {
    let hub = MemoryNetwork::default();
    let caller = operator();
    for compromised in [false, true] {
        let (one, _two) = two(&hub).await;
        if !compromised {
            one.machine.hears_not(TWO);
        }
        let (removed, _) = one.admin.nodes.remove(permit(&caller), "n2", compromised).await.unwrap();
        assert_eq!(removed.record.state, NodeState::Removed);
    }
}

#[tokio::test]
async fn key_rotation_installs_the_new_key_and_drops_the_old_one_on_all_nodes() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let caller = operator();
    one.admin.authorities.create_first().await.unwrap();
    two.advance_past(&one).await;
    let before = one.keyring.encrypt("token", b"forged");
    let rotation = one.admin.rotation.rotate_key(permit(&caller)).await.unwrap();
    assert_eq!((rotation.reencrypted, rotation.nodes_without.len()), (1, 0));
    for node in [&one, &two] {
        assert_eq!(node.keyring.active_key_id(), rotation.key_id);
        assert!(node.keyring.decrypt("token", &before).is_err(), "the old key must no longer decrypt");
    }
    let view = one.consensus.view().load();
    let key = view.tables().access_key("AKIA0000000000000000").unwrap().unwrap();
    assert_eq!(two.keyring.decrypt(ACCESS_KEY_PURPOSE, &key.secret).unwrap().expose(), b"secret");
    assert_eq!(key.generation, 2, "the rotation must invalidate the access key's tokens");
    let newest = view.cluster.trusted().max_by_key(|authority| authority.id).unwrap();
    assert_eq!((newest.id, newest.key.key_id), (2, rotation.key_id));
}

#[tokio::test]
async fn a_retired_key_is_proven_only_to_a_node_that_still_uses_it() {
    let hub = MemoryNetwork::default();
    let one = Node::new(&hub, ONE, None).await;
    let (caller, authorities, folder) = (operator(), &one.admin.authorities, tempfile::tempdir().unwrap());
    let snapshot =
        Keyring::open_or_import(&authorities.host, &folder.path().join("keyring"), None, &one.keyring.export())
            .unwrap();
    let restored = crate::Authorities { keyring: Arc::new(snapshot), ..authorities.clone() };
    let other_purpose = one.keyring.encrypt("token", &[]);
    for _ in 0..2 {
        one.admin.rotation.rotate_key(permit(&caller)).await.unwrap();
    }
    let proofs = authorities.retired_key_proofs();
    assert_eq!(proofs.len(), 2);
    assert!(restored.is_own_key_retired(&proofs));
    assert!(!restored.is_own_key_retired(&[other_purpose, proofs[1].clone()]));
    assert!(!authorities.is_own_key_retired(&proofs));
    assert_eq!(restored.retired_key_proofs(), [], "a retired key must not reveal the proofs");
}

#[tokio::test]
async fn a_key_rotation_makes_room_for_its_authority() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    one.admin.authorities.create_first().await.unwrap();
    while one.admin.authorities.create().await.is_ok() {}
    two.advance_past(&one).await;
    let rotation = one.admin.rotation.rotate_key(permit(&operator())).await.unwrap();
    assert!(rotation.nodes_without.is_empty() && !two.keyring.has(1));
}

#[tokio::test]
async fn an_absent_nodes_key_is_kept_unless_compromised_and_it_fetches_the_new_one_later() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let caller = operator();
    one.admin.authorities.create_first().await.unwrap();
    let client_ca = one.admin.authorities.export_http_authority(permit(&caller)).await.unwrap();
    one.admin.authorities.start_http_rotation(permit(&caller)).await.unwrap();
    hub.cut(ONE, TWO);
    let rotation = one.admin.rotation.rotate_key(permit(&caller)).await.unwrap();
    assert_eq!(rotation.nodes_without, ["n2"]);
    let former = rotation.key_id;
    assert!(
        one.keyring.has(1) && !two.keyring.has(former),
        "the old key must be kept while an absent node encrypts with it"
    );
    let (rotation, exposed) = one.admin.rotation.rotate_after_compromise(permit(&caller)).await.unwrap();
    assert_eq!(exposed.access_keys, ["AKIA0000000000000000"]);
    assert!(!one.keyring.has(1) && !one.keyring.has(former));
    let exported = one.admin.authorities.export_http_authority(permit(&caller)).await.unwrap();
    assert_eq!(exported, client_ca, "a next client CA whose key was exposed must be dropped");
    hub.heal();
    // The second node learns of the new authority, which makes it fetch the missing key.
    let newest = one.consensus.view().load().cluster.trusted().max_by_key(|authority| authority.id).cloned().unwrap();
    two.propose(Op::PutAuthority(Box::new(newest))).await;
    let taken = async {
        while !two.keyring.has(rotation.key_id) || two.keyring.has(1) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, taken).await.expect("the second node must fetch the key that it lacks");
    assert_eq!(two.keyring.active_key_id(), rotation.key_id);
}

#[tokio::test]
async fn a_node_that_missed_the_end_of_a_rotation_catches_up() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    one.admin.authorities.create_first().await.unwrap();
    let (id, key) = one.keyring.generate_key();
    for node in [&one, &two] {
        node.keyring.add(id, &key).unwrap();
    }
    one.keyring.activate(id).unwrap();
    one.admin.authorities.create().await.unwrap();
    one.keyring.drop_before(id).unwrap();
    let newest = one.consensus.view().load().cluster.trusted().max_by_key(|authority| authority.id).cloned().unwrap();
    two.propose(Op::PutAuthority(Box::new(newest))).await;
    let caught_up = async {
        while two.keyring.active_key_id() != id || two.keyring.has(1) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, caught_up)
        .await
        .expect("the second node must activate the new key and drop the old one");
}

#[tokio::test]
async fn a_removed_node_gets_no_key_and_a_lagging_node_accepts_none() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    one.advance_past(&two).await;
    let (id, key) = one.keyring.generate_key();
    let change = KeyChange::Add { id, key: key.expose().try_into().unwrap() };
    assert_eq!(one.admin.rotation.change_keys(&[TWO], &change).await, [], "a lagging node must refuse a new key");
    assert!(!two.keyring.has(id));
    assert!(one.machine.parts.peers.call::<GetKeys>(TWO, &()).await.is_ok());
    two.propose(Op::SetNodeState { node: ONE, state: NodeState::Removed }).await;
    assert!(one.machine.parts.peers.call::<GetKeys>(TWO, &()).await.is_err());
}

#[tokio::test]
async fn a_rotation_without_a_majority_changes_no_key() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    one.consensus.stop().await;
    assert!(one.admin.rotation.rotate_key(permit(&operator())).await.is_err());
    assert_eq!([&one, &two].map(|node| node.keyring.export().keys.len()), [1, 1]);
}

#[tokio::test]
async fn the_key_of_an_interrupted_rotation_reaches_the_other_nodes() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    one.admin.authorities.create_first().await.unwrap();
    two.advance_past(&one).await;
    let (id, key) = one.keyring.generate_key();
    one.keyring.add(id, &key).unwrap();
    one.keyring.activate(id).unwrap();
    let shared = async {
        while !two.keyring.has(id) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, shared).await.expect("the second node must get the key");
}

/// Such a node may have missed the removal for which the key was replaced.
#[tokio::test]
async fn a_node_that_cannot_catch_up_neither_uses_nor_hands_out_a_key_that_its_state_does_not_show() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    one.admin.authorities.create_first().await.unwrap();
    let first = one.consensus.view().load().cluster.authorities[0].clone();
    two.propose(Op::PutAuthority(Box::new(first))).await;
    two.consensus.stop().await;
    let (id, key) = one.keyring.generate_key();
    one.keyring.add(id, &key).unwrap();
    one.keyring.activate(id).unwrap();
    two.admin.rotation.sync_keys_from_peers(false).await.unwrap();
    assert!(two.keyring.has(id) && two.keyring.active_key_id() != id);
    let handed_out = one.machine.parts.peers.call::<GetKeys>(TWO, &()).await.unwrap().head;
    assert!(handed_out.keys.iter().all(|(other, _)| *other != id));
}

#[tokio::test]
async fn removing_a_compromised_node_survives_cancellation_revokes_join_tokens_and_is_repeatable() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let caller = operator();
    one.admin.authorities.create_first().await.unwrap();
    let expires_in = Duration::from_secs(1800);
    let options = || JoinTokenOptions { name: None, network: None, expires_in, uses: 1, approve: false };
    one.admin.joining.create_join_token(permit(&caller), options()).await.unwrap();
    let holders = Arc::strong_count(&one.admin.rotation);
    tokio::select! {
        biased;
        _ = one.admin.rotation.remove_compromised(permit(&caller), "n2") => panic!("the removal ended at once"),
        () = std::future::ready(()) => {}
    }
    let renewed = async {
        // The removal revokes join tokens once more after dropping the key. Its task holds a reference to `Rotation`
        // until then.
        while one.keyring.has(1) || Arc::strong_count(&one.admin.rotation) > holders {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, renewed).await.expect("the cancelled removal must still drop the old key");
    assert_eq!(one.admin.joining.join_tokens(permit(&caller)).unwrap().len(), 0);
    let later = one.admin.joining.create_join_token(permit(&caller), options()).await.unwrap();
    let again = one.admin.rotation.remove_compromised(permit(&caller), "n2").await.unwrap();
    assert_eq!(again.node.record.state, NodeState::Removed);
    assert_eq!(again.renewed.unwrap().1.join_tokens, [later.token.id]);
}

#[tokio::test]
async fn an_old_authority_is_not_retired_while_a_node_is_unreachable() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let caller = operator();
    one.admin.authorities.create_first().await.unwrap();
    one.admin.rotation.rotate_authority(permit(&caller)).await.unwrap();
    one.machine.hears_not(TWO);
    let rotation = one.admin.rotation.rotate_authority(permit(&caller)).await.unwrap();
    assert_eq!((rotation.retired, rotation.nodes_to_renew), (0, vec!["n2".to_owned()]));
    one.machine.hears_all();
    assert_eq!(one.admin.rotation.rotate_authority(permit(&caller)).await.unwrap().retired, 1);
}

#[tokio::test]
async fn a_halted_node_is_reported_and_makes_no_region_safe() {
    let (hub, caller) = (MemoryNetwork::default(), operator());
    let (one, two) = two(&hub).await;
    two.advance_past(&one).await;
    let verdict = async || {
        let warnings = one.admin.reports.overview(permit(&caller)).await.warnings;
        let status = one.admin.recovery.recovery_status(permit(&caller), None).await.unwrap();
        (warnings.iter().any(|it| it.contains("consensus has stopped on node 'n2'")), status.regions[0].is_safe)
    };
    assert_eq!(verdict().await, (false, true));
    two.machine.disk.fail(Some(flotilla_runtime::Fault::cut(1)));
    two.consensus.propose(&PrincipalArn::system(), None, Op::Tick).await.unwrap_err();
    assert_eq!(verdict().await, (true, false));
}
