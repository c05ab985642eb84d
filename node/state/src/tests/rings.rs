//! Tests ring epochs. Every change of a node's share starts a new epoch. An epoch is settled once every node with a
//! share has reported `Placed` for it.

use flotilla_base::NodeId;
use flotilla_placement::{ClusterMap, RingKey};
use flotilla_registry::{NodeRecord, NodeState::*, Refusal};

use crate::{Join, Op, format::RINGS, tests::support::*};

fn epochs(world: &World) -> Vec<u64> {
    let map = world.cluster().map;
    assert_eq!(map.epoch(), world.tables().meta().unwrap().ring_epoch);
    map.epochs().collect()
}

fn owners(map: &ClusterMap) -> Vec<Vec<NodeId>> {
    let keys = (0..64u64).map(|n| RingKey::of(&n.to_le_bytes()));
    keys.map(|key| map.owners("local", key, 2).as_slice().to_vec()).collect()
}

#[test]
fn the_initial_ring_is_not_stored_as_a_row() {
    let mut world = World::with_join_token();
    assert_eq!(epochs(&world), [1]);
    assert!(world.replica.rows(RINGS).is_empty());
    assert_eq!(world.cluster().map.share(NodeId(1)), 1.0);
    world.join(2);
    assert!(world.replica.rows(RINGS).is_empty(), "a joining node must not change the ring");
    world.set_node_state(2, Active).unwrap();
    assert_eq!(epochs(&world), [2, 1]);
}

#[test]
fn every_change_of_a_share_raises_the_epoch_and_nothing_else_does() {
    let mut world = World::with_join_token();
    world.activate(2);
    world.activate(3);
    assert_eq!(epochs(&world)[0], 3);
    world.set_node_state(2, Draining).unwrap();
    assert_eq!(epochs(&world)[0], 4);
    world.set_node_state(2, Removed).unwrap();
    assert_eq!(epochs(&world)[0], 4, "removing a drained node must not raise the epoch");
    world.set_node_state(3, Lost).unwrap();
    assert_eq!(epochs(&world)[0], 5);
    world.ok(Op::SetWeight { node: NodeId(1), weight: 2 });
    assert_eq!(epochs(&world)[0], 6);
    world.ok(Op::SetMaintenance { node: NodeId(1), until: Some(START) });
    world.ok(Op::Tick);
    assert_eq!(epochs(&world), [6, 5, 4, 3, 2, 1]);
    assert_eq!(world.set_node_state(1, Draining), Err(Refusal::LastNode(NodeId(1))));
    assert_eq!(world.set_node_state(1, Lost), Err(Refusal::LastNode(NodeId(1))));
}

#[test]
fn an_epoch_settles_when_every_node_with_a_share_has_reported() {
    let mut world = World::with_join_token();
    world.activate(2);
    world.activate(3);
    assert_eq!(epochs(&world), [3, 2, 1]);
    world.placed(1, 3).unwrap();
    world.placed(2, 2).unwrap();
    assert_eq!(epochs(&world), [3, 2, 1], "no epoch may settle before node 3 has reported");
    world.placed(3, 2).unwrap();
    assert_eq!(epochs(&world), [3, 2]);
    world.placed(2, 3).unwrap();
    world.placed(2, 2).unwrap();
    assert_eq!(epochs(&world), [3, 2], "a report of an older epoch must not undo a newer one");
    world.placed(3, 3).unwrap();
    assert_eq!(epochs(&world), [3]);
    assert_eq!(world.placed(3, 4), Err(Refusal::Moved));
    assert_eq!(world.placed(9, 1), Err(Refusal::NoNode(NodeId(9))));
    // An epoch does not wait for a node that is leaving.
    world.set_node_state(2, Draining).unwrap();
    world.placed(1, 4).unwrap();
    assert_eq!(epochs(&world), [4, 3]);
    world.set_node_state(3, Lost).unwrap();
    assert_eq!(epochs(&world), [5, 4], "an epoch must not wait for a lost node");
    world.placed(1, 5).unwrap();
    assert_eq!(epochs(&world), [5]);
}

#[test]
fn below_level_17_only_lost_or_removed_nodes_change_a_ring_with_eight_unsettled_epochs() {
    let mut world = World::with_join_token_at(16);
    for id in 2..=9 {
        world.activate(id);
    }
    assert_eq!(epochs(&world), [9, 8, 7, 6, 5, 4, 3, 2, 1]);
    let hash = world.tables().cluster(&world.cluster()).unwrap();
    world.join(10);
    for refused in [
        world.set_node_state(10, Active),
        world.set_node_state(4, Draining),
        world.run(Op::SetWeight { node: NodeId(4), weight: 2 }),
        world.run(Op::PutNode(Box::new(node(11)))),
    ] {
        assert_eq!(refused, Err(Refusal::RingBusy(8)));
    }
    assert_eq!(owners(&world.cluster().map), owners(&hash.map));
    // With eight epochs unsettled, the loss is merged into the newest epoch. Reads must still reach the owners of the
    // replaced ring.
    let before = world.cluster().map;
    world.set_node_state(4, Lost).unwrap();
    assert_eq!(epochs(&world), [10, 8, 7, 6, 5, 4, 3, 2, 1]);
    world.set_node_state(5, Removed).unwrap();
    assert_eq!(epochs(&world), [11, 8, 7, 6, 5, 4, 3, 2, 1]);
    let map = world.cluster().map;
    for key in (0..256u64).map(|n| RingKey::of(&n.to_le_bytes())) {
        let asked = map.read_set(key, 2);
        for owner in before.owners("local", key, 2).iter().filter(|node| ![4, 5].contains(&node.0)) {
            assert!(asked.contains(&owner), "reads must still ask the former owner {owner}");
        }
    }
    // Once the older epochs settle, ring changes are accepted again.
    for id in [1, 2, 3, 6, 7, 8, 9] {
        world.placed(id, 9).unwrap();
    }
    assert_eq!(epochs(&world), [11, 8]);
    world.set_node_state(10, Active).unwrap();
    assert_eq!(epochs(&world), [12, 11, 8]);
}

fn activate_far(world: &mut World, id: u64) {
    world.ok(Op::Join(Box::new(Join { record: NodeRecord { region: "far".into(), ..node(id) }, ..join(id, 1) })));
    world.set_node_state(id, Active).unwrap();
}

#[test]
fn a_region_that_never_reports_holds_up_no_other() {
    let mut world = World::with_join_token();
    activate_far(&mut world, 50);
    for id in 2..=20 {
        world.activate(id);
        assert!(!world.cluster().map.is_region_settled("local"));
        let epoch = epochs(&world)[0];
        (1..=id).for_each(|node| drop(world.placed(node, epoch).unwrap()));
        let map = world.cluster().map;
        assert!(map.is_region_settled("local") && !map.is_region_settled("far"));
        assert_eq!(epochs(&world), [epoch, 1], "only the far region's change may remain");
    }
    let epoch = epochs(&world)[0];
    world.placed(50, epoch).unwrap();
    assert_eq!(epochs(&world), [epoch]);
}

#[test]
fn unsettled_epochs_are_bounded_without_refusing_a_change() {
    let mut world = World::with_join_token();
    (50..70).for_each(|id| activate_far(&mut world, id));
    world.activate(2);
    world.set_node_state(2, Draining).unwrap();
    assert_eq!(epochs(&world), [23, 8, 7, 6, 5, 4, 3, 2, 1]);
}

#[test]
fn a_drain_needs_all_regions_or_the_confirmation_of_the_draining_node() {
    for last in [2, 50] {
        let mut world = World::with_join_token();
        activate_far(&mut world, 50);
        world.activate(2);
        world.set_node_state(2, Draining).unwrap();
        let epoch = epochs(&world)[0];
        let is_drained = |world: &World| world.cluster().has_handed_over(&world.cluster().nodes[&NodeId(2)]);
        world.placed(1, epoch).unwrap();
        assert!(!is_drained(&world), "the far region may need a copy that only the draining node has");
        world.placed(last, epoch).unwrap();
        assert!(is_drained(&world));
    }
}
