//! Tests the connections between machines that know each other's keys, but not their current ids.

use std::time::Duration;

use flotilla_base::NodeId;

use super::fixtures::{AskId, Node, Say, TEST_TIMEOUT, World};
use crate::{Class, Departure, FaultKind, Kind, PeerRefusal, Protocol};

/// Sends an ordinary request over a connection by key.
struct SayByKey;

impl Protocol for SayByKey {
    const KIND: Kind = Say::KIND;
    const CLASS: Class = Class::ByKey;
    const DEADLINE: Duration = TEST_TIMEOUT;
    type Request = String;
    type Response = String;
}

/// Starts the nodes 11 and 12. The directory lists their keys under the ids 1, which is lost, and 2.
fn renamed_pair(world: &World) -> [Node; 2] {
    [(11, 1, Some(Departure::Lost)), (12, 2, None)].map(|(id, recorded, gone)| {
        let node = world.node(id);
        world.members.insert(NodeId(recorded), world.members.forget(node.id));
        world.members.edit(NodeId(recorded), |known| known.gone = gone);
        node
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_with_other_ids_answer_reads_by_key_and_nothing_else() {
    let world = World::new();
    let [one, two] = renamed_pair(&world);
    for (from, to, id) in [(&one, NodeId(2), two.id), (&two, NodeId(1), one.id)] {
        assert!(from.peers.call::<Say>(to, &String::new()).await.is_err());
        assert_eq!(from.peers.call::<AskId>(to, &()).await.unwrap().head, id);
        let refused = from.peers.call::<SayByKey>(to, &String::new()).await.err().unwrap();
        assert_eq!(refused.fault(), Some(FaultKind::UnknownProtocol));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_or_unknown_key_reads_nothing() {
    let world = World::new();
    let [one, two] = renamed_pair(&world);
    two.peers.call::<AskId>(NodeId(1), &()).await.unwrap();
    world.members.edit(NodeId(2), |known| known.gone = Some(Departure::Removed));
    assert!(two.peers.call::<AskId>(NodeId(1), &()).await.is_err(), "an open connection must not outlast the removal");

    let stranger = world.node(3);
    world.members.forget(stranger.id);
    assert!(stranger.peers.call::<AskId>(NodeId(1), &()).await.is_err());
    assert!(one.refusal_count(PeerRefusal::Unknown) >= 2 && one.refusal_count(PeerRefusal::Removed) == 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_key_at_the_recorded_address_is_not_taken_for_the_node() {
    let world = World::new();
    let [_, two] = renamed_pair(&world);
    let other = world.node(3);
    let addresses = other.quic.addresses().iter().map(ToString::to_string).collect();
    world.members.edit(NodeId(1), |known| known.addresses = addresses);
    assert!(two.peers.call::<AskId>(NodeId(1), &()).await.is_err());
    assert_eq!(two.refusal_count(PeerRefusal::WrongNode), 1);
}
