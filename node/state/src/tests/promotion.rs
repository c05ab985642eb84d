//! Tests the effect of a forced promotion on the state.

use flotilla_base::{Epoch, NodeId};
use flotilla_registry::{Member, NodeRecord, NodeState, Refusal};

use crate::{DesiredVoters, Op, Promotion, tests::support::*};

fn promote(epoch: u64, node: u64) -> Op {
    Op::Promote(Box::new(promotion(epoch, node)))
}

#[test]
fn the_promoted_node_owns_the_whole_ring_and_all_others_are_lost() {
    let mut world = World::with_join_token();
    for id in 2..=5 {
        world.activate(id);
    }
    world.set_node_state(2, NodeState::Draining).unwrap();
    world.set_node_state(4, NodeState::Removed).unwrap();
    world.join(6);
    let before = world.cluster();
    world.ok(promote(2, 2));
    let cluster = world.cluster();
    let state = |id: u64| cluster.nodes[&NodeId(id)].record.state;
    assert_eq!([1, 3, 5, 6].map(state), [NodeState::Lost; 4]);
    assert_eq!(
        (state(2), state(4)),
        (NodeState::Active, NodeState::Removed),
        "the promoted node must become active, and a removed node must stay removed"
    );
    assert_eq!(
        cluster.map.epochs().collect::<Vec<_>>(),
        [before.map.epoch() + 1],
        "the rings with the lost nodes must be dropped"
    );
    assert_eq!(cluster.map.share(NodeId(2)), 1.0);
    assert_eq!(cluster.voters, DesiredVoters { version: before.voters.version + 1, set: [NodeId(2)].into() });
    assert_eq!(world.tables().meta().unwrap().cluster_epoch, Epoch(2));
    assert_eq!(world.tables().promotion().unwrap(), Some(promotion(2, 2)));
    assert_eq!(world.tables().compute_hash().unwrap(), world.tables().hash().unwrap());
}

#[test]
fn lost_nodes_rejoin_under_new_ids_after_a_promotion() {
    let mut world = World::with_join_token();
    world.activate(2);
    world.activate(3);
    world.ok(promote(2, 2));
    let record = NodeRecord { name: "n3".into(), ..node(13) };
    let member = Member { spki: [3; 32], ..member(13) };
    world.ok(Op::Rejoin { old: NodeId(3), record: Box::new(record), member: Box::new(member) });
    world.set_node_state(13, NodeState::Active).unwrap();
    let cluster = world.cluster();
    assert_eq!(cluster.active(None).map(crate::ClusterNode::id).collect::<Vec<_>>(), [NodeId(2), NodeId(13)]);
    assert_eq!(cluster.nodes[&NodeId(3)].record.state, NodeState::Removed);
    assert!(cluster.departures.is_empty(), "a node that rejoins keeps its logs");
}

/// Checks invariant 15.
#[test]
fn an_epoch_has_one_promotion() {
    let mut world = World::with_join_token();
    world.activate(2);
    for (epoch, node) in [(1, 2), (3, 2)] {
        assert_eq!(world.run(promote(epoch, node)), Err(Refusal::Moved), "epoch {epoch}");
    }
    assert_eq!(world.run(promote(2, 9)), Err(Refusal::NoNode(NodeId(9))));
    let foreign = Promotion { cluster: flotilla_base::ClusterId(99), ..promotion(2, 2) };
    assert_eq!(world.run(Op::Promote(Box::new(foreign))), Err(Refusal::Moved));
    assert_eq!(world.cluster().present().count(), 2, "a refused promotion must not change the members");
    world.ok(promote(2, 2));
    assert_eq!(world.run(promote(2, 1)), Err(Refusal::Moved));
    world.ok(promote(3, 2));
}

#[test]
fn the_signed_message_covers_epoch_node_log_index_and_cluster() {
    let signed = promotion(2, 2);
    for other in [
        promotion(3, 2),
        promotion(2, 3),
        Promotion { last: flotilla_base::LogIndex(1), ..promotion(2, 2) },
        Promotion { cluster: flotilla_base::ClusterId(99), ..promotion(2, 2) },
    ] {
        assert_ne!(other.message(), signed.message(), "{other:?}");
    }
}
