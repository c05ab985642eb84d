//! Applies random commands to a small state, and checks that the result does not depend on how they are batched.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_base::{ByteLen, LogIndex, NodeId, OpId, Timestamp, codec, store::InMemoryStore};
use proptest::prelude::*;

use super::{
    actions::{Action, TAGS, any_action, first_ops, images, ops, remote_ops},
    recount,
};
use crate::{
    Command, CommandBatch, IdempotencyKey, Op, Overlay, Reply, UsageReport, apply, command::COMMAND_VERSION,
    tests::support::*,
};

/// For each applied command: the log entry that contained only this command, the command, its time, and its reply.
type History = Vec<(Bytes, Command, Timestamp, Reply)>;

/// Applies the actions one at a time, and checks the tag invariants after each command. Every second command carries an
/// idempotency key.
fn apply_actions(actions: &[(Action, u64)]) -> (World, History) {
    let mut world = World::unfounded();
    let mut history: History = Vec::new();
    let mut highest_version = 0;
    let mut step = |world: &mut World, history: &mut History, command: Command| {
        let tags = recount::all_tags(&world.replica);
        let frozen = frozen(world, &tags);
        let facts = recount::content_rows(&world.replica);
        let reply = world.send(command.clone());
        if reply.is_err() {
            assert_eq!(
                recount::content_rows(&world.replica),
                facts,
                "a refused command changed the state: {command:?}"
            );
        }
        // One command may set several tags, so compare each with the highest version from before the command.
        let highest_before = highest_version;
        for (key, record) in recount::all_tags(&world.replica) {
            let before = tags.get(&key);
            if before.is_none_or(|before| before.version != record.version) {
                assert!(record.version > highest_before, "a new tag version must exceed all earlier ones");
                highest_version = highest_version.max(record.version);
                assert!(!frozen.contains_key(&key), "a frozen tag moved: {command:?}");
            } else {
                assert_eq!(
                    before.map(|before| before.digest),
                    Some(record.digest),
                    "a tag moved without getting a new version"
                );
            }
        }
        history.push((world.last.clone().unwrap(), command, world.now, reply));
    };
    for op in first_ops() {
        let command = world.command(op);
        step(&mut world, &mut history, command);
    }
    for op in remote_ops(&world) {
        let command = world.command(op);
        step(&mut world, &mut history, command);
    }
    for (action, minutes) in actions {
        world.now = Timestamp(world.now.0 + minutes * MINUTE);
        if let Action::Repeat { earlier } = action {
            let command = history[earlier % history.len()].1.clone();
            step(&mut world, &mut history, command);
        }
        for op in ops(&world, action) {
            let mut command = world.command(op);
            if command.id.seq.is_multiple_of(2) {
                // Derive the idempotency key from the action, so that some keys repeat.
                let invocation = format!("{:?}", action);
                command.idempotency = Some(IdempotencyKey { invocation, operation: "x".into(), body: [0; 32] });
            }
            command.acked_below = command.id.seq.saturating_sub(20);
            step(&mut world, &mut history, command);
        }
    }
    (world, history)
}

/// Returns the keys of the immutable tags, which must not move.
fn frozen(world: &World, tags: &BTreeMap<Vec<u8>, crate::TagRecord>) -> BTreeMap<Vec<u8>, ()> {
    let mut frozen = BTreeMap::new();
    for repository in world.tables().repositories(None, 10).unwrap() {
        for text in TAGS {
            let key = crate::format::tag_key(&repository.name, &tag(text));
            if tags.contains_key(&key) && repository.settings.mutability.is_immutable(&tag(text)) {
                frozen.insert(key, ());
            }
        }
    }
    frozen
}

/// Re-encodes the history into entries of up to `sizes` commands. Only commands with the same time share an entry.
fn rebatched(history: &History, sizes: &[usize]) -> Vec<Bytes> {
    let mut entries = Vec::new();
    let mut at = 0;
    let mut sizes = sizes.iter().cycle();
    while at < history.len() {
        let time = history[at].2;
        let same = history[at..].iter().take_while(|(_, _, t, _)| *t == time);
        let commands: Vec<Command> =
            same.take(*sizes.next().unwrap()).map(|(_, command, _, _)| command.clone()).collect();
        at += commands.len();
        entries.push(CommandBatch { at: time, commands }.encode().unwrap());
    }
    entries
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn counts_are_exact_and_batching_changes_nothing(
        actions in prop::collection::vec((any_action(), 0u64..12), 1..60),
        sizes in prop::collection::vec(1usize..5, 1..6),
    ) {
        let (world, history) = apply_actions(&actions);
        recount::check(&world.replica);
        let replies: Vec<&Reply> = history.iter().map(|(_, _, _, reply)| reply).collect();
        let hash = world.tables().hash().unwrap();
        let singles: Vec<Bytes> = history.iter().map(|(entry, ..)| entry.clone()).collect();
        for entries in [singles, rebatched(&history, &sizes)] {
            let mut other = Replica::default();
            let mut got = Vec::new();
            let mut rest = entries.as_slice();
            for size in sizes.iter().cycle() {
                if rest.is_empty() {
                    break;
                }
                let (run, later) = rest.split_at((*size).min(rest.len()));
                got.extend(other.apply(run).into_iter().flatten());
                rest = later;
            }
            prop_assert_eq!(got.iter().collect::<Vec<_>>(), replies.clone());
            prop_assert_eq!(other.tables().hash().unwrap(), hash.clone());
        }
    }

    #[test]
    fn hostile_entries_never_panic(bytes: Vec<u8>, flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..8)) {
        let store = InMemoryStore::default();
        let attempt = |entry: &[u8]| {
            let mut overlay = Overlay::over(&store).unwrap();
            let _ = apply(&mut overlay, entry);
            let _ = overlay.finish(LogIndex(1), None);
        };
        attempt(&bytes);
        let versioned = [&[COMMAND_VERSION], bytes.as_slice()].concat();
        attempt(&versioned);
        let (_, history) = apply_actions(&[(Action::Import { repository: 0, tag: Some(0), image: 3, staged: true, stale: false }, 1)]);
        for (entry, ..) in history {
            let mut entry = entry.to_vec();
            for (index, byte) in &flips {
                let at = index.index(entry.len());
                entry[at] = *byte;
            }
            attempt(&entry);
        }
    }
}

#[test]
fn extreme_numbers_never_panic() {
    let mut world = World::new();
    let mut import = world.import("hub/a", Some("latest"), &images()[0]);
    import.len = ByteLen(u64::MAX);
    import.expect_rule_version = u64::MAX;
    let use_ =
        UsageReport { validated: vec![(name("hub/a"), tag("v1"), u64::MAX, Timestamp(u64::MAX))], pulled: vec![] };
    let ops = [Op::ImportImage(Box::new(import)), Op::RecordUse(use_), Op::RaiseClusterVersion { to: 0 }];
    for (n, op) in ops.into_iter().enumerate() {
        let mut command = world.command(op);
        command.id = OpId { seq: u64::MAX - n as u64, ..command.id };
        command.acked_below = u64::MAX;
        let _ = world.send(command);
    }
    let at = Timestamp(u64::MAX);
    let _ = world.run(Op::AdvanceTime { to: at, clocks: vec![(NodeId(1), at)] });
    world.now = at;
    let _ = world.run(Op::Tick);
    recount::check(&world.replica);
}

#[test]
fn an_entry_that_is_too_long_is_not_made() {
    let mut world = World::new();
    let bytes = vec![0; 65 * 1024].into();
    let command = world.command(Op::PutManifestPart { digest: blob(1), index: 0, bytes });
    let batch = CommandBatch { at: START, commands: vec![command] };
    assert!(matches!(batch.encode(), Err(codec::CodecError::TooLong { .. })));
    let bytes = vec![0; crate::PART_LIMIT.0 as usize].into();
    let command = world.command(Op::PutManifestPart { digest: blob(1), index: 0, bytes });
    assert!(
        CommandBatch { at: START, commands: vec![command] }.encode().is_ok(),
        "an entry with one manifest part must fit the limit"
    );
}
