//! Tests which lost nodes may return under their ids, and which the operator still counts on.

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::{Member, NodeRecord, NodeState::*, Refusal};

use crate::{Join, MAX_LEVEL, Op, tests::support::*};

const LOST: NodeId = NodeId(2);

fn with_lost_node(mut world: World) -> World {
    world.activate(2);
    world.activate(3);
    world.set_node_state(2, Lost).unwrap();
    world
}

fn missing(world: &World) -> Vec<u64> {
    world.cluster().missing().map(|node| node.id().0).collect()
}

#[track_caller]
fn assert_stays_lost(world: &mut World) {
    assert!(!world.cluster().admits(LOST));
    let refused = Refusal::NodeTransition { node: LOST, from: Lost, to: Joining };
    assert_eq!(world.set_node_state(2, Joining), Err(refused));
}

#[test]
fn a_node_that_was_only_silent_resumes_with_a_new_address_and_certificate() {
    let mut world = with_lost_node(World::with_join_token());
    assert!(world.cluster().admits(LOST) && missing(&world) == [2]);
    let peer_addresses = vec!["elsewhere:5100".to_owned()];
    world.ok(Op::Announce { node: LOST, peer_addresses, http_addresses: vec![], max_level: MAX_LEVEL });
    world.ok(Op::PutCertificate { node: LOST, spki: [2; 32], authority: 1, serial: 5, not_after: START });
    assert_eq!(world.run(Op::SetWeight { node: LOST, weight: 2 }), Err(Refusal::NodeGone(LOST)));
    assert!(world.cluster().may_resume(LOST), "the node must stay lost until it answers");
    world.set_node_state(2, Joining).unwrap();
    world.set_node_state(2, Active).unwrap();
    let cluster = world.cluster();
    assert!(!cluster.may_resume(LOST) && cluster.map.share(LOST) > 0.0 && missing(&world).is_empty());
}

#[test]
fn a_promotion_ends_the_right_to_resume_but_not_the_warning() {
    let mut world = with_lost_node(World::with_join_token());
    world.ok(Op::Promote(Box::new(promotion(2, 3))));
    assert_stays_lost(&mut world);
    assert_eq!(missing(&world), [1, 2]);
}

#[test]
fn a_removal_or_a_replacement_ends_both() {
    let mut removed = with_lost_node(World::with_join_token());
    removed.set_node_state(2, Removed).unwrap();
    assert!(!removed.cluster().admits(LOST) && missing(&removed).is_empty());

    let mut replaced = with_lost_node(World::with_join_token());
    replaced.now = Timestamp(START.0 + MINUTE);
    replaced.ok(Op::Join(Box::new(Join { record: NodeRecord { name: "n2".into(), ..node(4) }, ..join(4, 1) })));
    assert_stays_lost(&mut replaced);
    replaced.set_node_state(4, Removed).unwrap();
    assert!(missing(&replaced).is_empty(), "removing the replacement must not bring the warning back");
}

#[test]
fn a_node_that_was_lost_below_level_17_never_resumes() {
    let mut world = with_lost_node(World::with_join_token_at(16));
    world.ok(Op::RaiseClusterVersion { to: MAX_LEVEL });
    assert_stays_lost(&mut world);
}

#[test]
fn a_replacement_counts_as_a_departure_once_from_level_25_on() {
    for (level, expected) in [(24, None), (25, Some(Timestamp(START.0 + MINUTE)))] {
        let mut world = with_lost_node(World::with_join_token_at(level));
        assert!(world.cluster().departures.is_empty());
        world.now = Timestamp(START.0 + MINUTE);
        world.ok(Op::Join(Box::new(Join { record: NodeRecord { name: "n2".into(), ..node(4) }, ..join(4, 1) })));
        world.now = Timestamp(START.0 + 2 * MINUTE);
        world.set_node_state(2, Removed).unwrap();
        assert_eq!(world.cluster().departures.get(&LOST).copied(), expected);
    }
}

fn with_lost_draining_node(level: u16) -> World {
    let mut world = World::with_join_token_at(level);
    world.activate(2);
    world.activate(3);
    world.set_node_state(2, Draining).unwrap();
    world.set_node_state(2, Lost).unwrap();
    world
}

#[test]
fn a_drain_goes_on_when_its_node_resumes_from_level_26_on() {
    for (level, expected) in [(25, Active), (26, Draining)] {
        let mut world = with_lost_draining_node(level);
        let epoch = world.cluster().map.epoch();
        world.set_node_state(2, Joining).unwrap();
        world.set_node_state(2, Active).unwrap();
        assert_eq!(world.cluster().nodes[&LOST].record.state, expected);
        assert!(world.cluster().map.epoch() > epoch, "the other nodes must look for the node's blobs again");
    }
}

#[test]
fn a_drain_goes_on_under_a_new_id() {
    let mut world = with_lost_draining_node(MAX_LEVEL);
    world.ok(Op::Promote(Box::new(promotion(2, 3))));
    rejoin(&mut world, 2, 12);
    world.set_node_state(12, Active).unwrap();
    assert_eq!(world.cluster().nodes[&NodeId(12)].record.state, Draining);
}

fn rejoin(world: &mut World, old: u64, new: u64) {
    let (record, member) = (NodeRecord { name: "n2".into(), ..node(new) }, Member { spki: [2; 32], ..member(new) });
    world.ok(Op::Rejoin { old: NodeId(old), record: Box::new(record), member: Box::new(member) });
}

fn for_recovery(world: &World) -> Vec<u64> {
    world.cluster().for_recovery().map(|node| node.id().0).collect()
}

fn with_recovery_node(level: u16) -> World {
    let mut world = World::with_join_token_at(level);
    world.ok(Op::Join(Box::new(Join { member: Member { dr: true, ..member(2) }, ..join(2, 1) })));
    assert!(for_recovery(&world).is_empty(), "a new node must not count before it has caught up");
    world.set_node_state(2, Active).unwrap();
    world
}

#[test]
fn a_recovery_node_counts_while_it_rejoins_from_level_34_on() {
    for (level, expected) in [(33, &[][..]), (34, &[22])] {
        let mut world = with_recovery_node(level);
        rejoin(&mut world, 2, 12);
        rejoin(&mut world, 12, 22);
        assert_eq!(for_recovery(&world), expected);
    }
}

#[test]
fn a_rejoining_recovery_node_stops_counting_as_an_active_one_does() {
    let state = |state| Op::SetNodeState { node: NodeId(12), state };
    for end in [state(Lost), state(Removed), Op::Promote(Box::new(promotion(2, 1)))] {
        let mut world = with_recovery_node(MAX_LEVEL);
        rejoin(&mut world, 2, 12);
        world.ok(end);
        assert!(for_recovery(&world).is_empty());
    }
    let mut world = with_recovery_node(MAX_LEVEL);
    world.set_node_state(2, Lost).unwrap();
    rejoin(&mut world, 2, 12);
    assert!(for_recovery(&world).is_empty(), "a lost node must not count before it has caught up");
}
