use flotilla_base::{NodeId, Timestamp, store::InMemoryStore};
use flotilla_registry::{NodeRecord, NodeState, Refusal};

use crate::{
    ApplyError, CommandBatch, Founding, Meta, Op, Outcome, Overlay, apply, apply_at_level,
    format::{KEY_META, META},
    tests::support::*,
};

fn time(world: &World) -> Timestamp {
    world.tables().meta().unwrap().time
}

fn at(minutes: u64) -> Timestamp {
    Timestamp(START.0 + minutes * MINUTE)
}

#[test]
fn time_follows_the_leaders_timestamp_and_never_goes_back() {
    let mut world = World::new();
    for (stamp, expected) in [(1, 1), (0, 1), (61, 61), (30, 61)] {
        world.now = at(stamp);
        world.ok(Op::Tick);
        assert_eq!(time(&world), at(expected), "stamp {stamp}");
    }
}

#[test]
fn a_step_of_more_than_an_hour_refuses_the_whole_entry() {
    let mut world = World::new();
    let hash = world.tables().hash().unwrap();
    world.now = Timestamp(at(60).0 + 1);
    let ops = [Op::Tick, Op::CreateCacheRule(Box::new(rule("quay")))];
    let commands = ops.into_iter().map(|op| world.command(op)).collect();
    assert_eq!(world.entry(commands), vec![Err(Refusal::TimeStep), Err(Refusal::TimeStep)]);
    assert_eq!((time(&world), world.tables().hash().unwrap()), (START, hash));
    world.now = at(60);
    world.ok(Op::Tick);
}

#[test]
fn a_refused_step_can_be_proposed_again() {
    let mut world = World::new();
    world.now = at(90);
    let command = world.command(Op::CreateCacheRule(Box::new(rule("quay"))));
    assert_eq!(world.send(command.clone()), Err(Refusal::TimeStep));
    world.now = at(1);
    assert!(matches!(world.send(command), Ok(Outcome::Rule(_))));
}

#[test]
fn a_large_step_needs_clocks_that_confirm_it() {
    let to = at(600);
    let clock = |behind: u64| (NodeId(1), Timestamp(to.0 - behind));
    for (clocks, accepted) in [
        (vec![clock(0), clock(5_000)], true),
        (vec![clock(0), clock(5_001)], false),
        (vec![(NodeId(1), Timestamp(u64::MAX))], true),
        (vec![], false),
    ] {
        let mut world = World::new();
        let reply = world.run(Op::AdvanceTime { to, clocks: clocks.clone() });
        let expected = if accepted { (Ok(Outcome::Done), to) } else { (Err(Refusal::TimeStep), START) };
        assert_eq!((reply, time(&world)), expected, "{clocks:?}");
    }
}

#[test]
fn a_large_step_needs_the_clocks_of_more_than_half_of_the_nodes() {
    let states = [NodeState::Active, NodeState::Draining, NodeState::Active, NodeState::Joining, NodeState::Removed];
    for (clocks, accepted) in [
        (vec![1], false),
        (vec![1, 2], true),
        (vec![2, 3, 4], true),
        (vec![1, 1, 1], false),
        (vec![1, 4, 5], false),
        (vec![1, 9], false),
    ] {
        let mut world = World::new();
        for (id, state) in (1..).zip(states) {
            world.ok(Op::PutNode(Box::new(NodeRecord { state, ..node(id) })));
        }
        let step = clocks.iter().map(|id| (NodeId(*id), at(600))).collect();
        let reply = world.run(Op::AdvanceTime { to: at(600), clocks: step });
        assert_eq!(reply.is_ok(), accepted, "{clocks:?}: {reply:?}");
    }
}

#[test]
fn a_step_can_be_undone_from_level_11() {
    for (level, expected) in [(10, at(600)), (11, at(5))] {
        let mut world = World::unfounded();
        world.ok(Op::Found(Box::new(Founding { node: NodeRecord { max_level: level, ..node(1) }, ..founding() })));
        let step = |to| Op::AdvanceTime { to, clocks: vec![(NodeId(1), to)] };
        world.ok(step(at(600)));
        world.ok(step(at(599)));
        assert_eq!(time(&world), at(600), "the slower of two steps ahead must not set the time back");
        world.now = at(600);
        world.ok(step(at(5)));
        assert_eq!(time(&world), expected, "level {level}");
    }
}

#[test]
fn a_large_step_must_be_alone_in_its_entry() {
    let mut world = World::new();
    let step = Op::AdvanceTime { to: at(600), clocks: vec![(NodeId(1), at(600))] };
    let commands = [Op::Tick, step].into_iter().map(|op| world.command(op)).collect();
    assert_eq!(world.entry(commands), vec![Ok(Outcome::Done), Err(Refusal::TimeStep)]);
    assert_eq!(time(&world), START);
}

#[test]
fn an_undecodable_entry_or_one_of_an_unknown_version_stops_the_node() {
    let store = InMemoryStore::default();
    let mut overlay = Overlay::over(&store).unwrap();
    assert!(matches!(apply(&mut overlay, &[2, 0, 0]), Err(ApplyError::Unknown(2))));
    for bytes in [&[][..], &[1], &[1, 0, 0, 0], &[1; 70_000]] {
        assert!(matches!(apply(&mut overlay, bytes), Err(ApplyError::Undecodable(_))), "{} bytes", bytes.len());
    }
}

#[test]
fn an_unsupported_level_stops_the_node() {
    let mut world = World::new();
    let next = crate::MAX_LEVEL + 1;
    assert_eq!(world.run(Op::RaiseClusterVersion { to: next }), Err(Refusal::BadSetting("cluster_version".into())));
    let mut newer = node(1);
    newer.max_level = next;
    world.ok(Op::PutNode(Box::new(newer)));
    let command = world.command(Op::RaiseClusterVersion { to: next });
    let entry = CommandBatch { at: world.now, commands: vec![command] }.encode().unwrap();
    let mut overlay = Overlay::over(&world.replica.store).unwrap();
    assert!(matches!(apply(&mut overlay, &entry), Err(ApplyError::Unknown(version)) if u16::from(version) == next));
}

#[test]
fn a_level_below_that_of_the_first_release_stops_the_node() {
    let entry = |op| CommandBatch { at: START, commands: vec![World::unfounded().command(op)] }.encode().unwrap();
    let found = |max_level| Op::Found(Box::new(Founding { node: NodeRecord { max_level, ..node(1) }, ..founding() }));
    let store = InMemoryStore::default();
    let error = apply(&mut Overlay::over(&store).unwrap(), &entry(found(4))).unwrap_err();
    assert_eq!(error.to_string(), "the cluster is at level 4, which no release supports: the lowest level is 5");

    let mut overlay = Overlay::over(&store).unwrap();
    assert_eq!(apply(&mut overlay, &entry(found(5))).unwrap(), [Ok(Outcome::Done)]);
    let meta = Meta { level: 4, ..overlay.tables().meta().unwrap() };
    overlay.put(META, KEY_META.to_vec(), &meta).unwrap();
    let raised = apply(&mut overlay, &entry(Op::RaiseClusterVersion { to: 5 }));
    assert!(matches!(raised, Err(ApplyError::LevelTooLow(4))), "a stored state below level 5 must not be upgraded");
}

#[test]
fn an_operation_above_the_supported_level_stops_the_node() {
    let mut world = World::new();
    world.pull("hub/a", Some("latest"), &image(&[1], None));
    let delete = Op::DeleteTag { repository: name("hub/a"), tag: tag("latest") };
    let commands = [Op::Tick, delete].map(|op| world.command(op)).into();
    let entry = CommandBatch { at: world.now, commands }.encode().unwrap();
    let mut overlay = Overlay::over(&world.replica.store).unwrap();
    assert!(matches!(apply_at_level(&mut overlay, &entry, 5), Err(ApplyError::Unknown(6))));
    assert!(apply_at_level(&mut overlay, &entry, 6).unwrap().iter().all(Result::is_ok));
}
