use flotilla_base::{ByteLen, LogIndex, NodeId, store::StoreError};
use flotilla_state::MAX_LEVEL;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;

use super::fixtures::{Machine, NODE, create, has_rule, state_hash};
use crate::{
    Consensus, ConsensusParts, StartError, log_store::applied_mark::AppliedMark, state_machine::StateMachine,
    types::Vote,
};

async fn compacted(machine: &Machine) -> std::sync::Arc<Consensus> {
    let consensus = machine.founded().await;
    let wait = consensus.raft.wait(None);
    let mut n = 0;
    // Create rules until the log has been purged at least once.
    while consensus.raft.metrics().borrow_watched().purged.is_none() {
        create(&consensus, &format!("r{n}")).await.unwrap();
        n += 1;
        assert!(n < 50, "the log was never compacted");
        tokio::task::yield_now().await;
    }
    wait.metrics(|now| now.snapshot.is_some(), "snapshot").await.unwrap();
    consensus
}

fn machine_with_small_log() -> Machine {
    let mut machine = Machine::new(NODE);
    machine.config.compact_after = ByteLen::kib(2);
    machine
}

#[tokio::test(start_paused = true)]
async fn the_state_is_restored_from_the_snapshot_and_the_compacted_log() {
    let machine = machine_with_small_log();
    let consensus = compacted(&machine).await;
    create(&consensus, "last").await.unwrap();
    let rules: Vec<_> = consensus.view().load().rules.iter().cloned().collect();
    assert!(consensus.log.purged().unwrap().index > 0);
    // The state store was never synced, so only the snapshot and the log after it survive the crash.
    let after = machine.crash(None);
    drop(consensus);
    let again = after.start().await.unwrap();
    assert_eq!(again.view().load().rules.iter().cloned().collect::<Vec<_>>(), rules);
    create(&again, "more").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_damaged_state_is_rebuilt_unless_the_snapshot_is_damaged_too() {
    let machine = machine_with_small_log();
    let consensus = compacted(&machine).await;
    create(&consensus, "last").await.unwrap();
    consensus.stop().await;
    machine.stores.damage();
    let again = machine.start().await.unwrap();
    assert!(has_rule(&again, "last"));
    again.stop().await;

    for path in flotilla_runtime::Disk::list(&machine.disk, &Machine::dir().join("snapshot")).unwrap() {
        machine.disk.corrupt(&path, 200);
    }
    machine.stores.damage();
    let lost = machine.start().await.map(drop).unwrap_err();
    assert!(matches!(lost, StartError::StateLost { .. }), "{lost}");
}

#[tokio::test(start_paused = true)]
async fn a_log_that_has_lost_its_end_is_refused_although_the_state_lags() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    let earlier = machine.crash(None);
    create(&consensus, "acknowledged").await.unwrap();
    let mark = |machine: &Machine| AppliedMark::open(&machine.disk, &Machine::dir().join("raft")).unwrap();
    mark(&earlier).write(mark(&machine).read().unwrap(), true).unwrap();
    let lost = earlier.start().await.map(drop).unwrap_err();
    assert!(matches!(lost, StartError::LogEndLost { .. }), "{lost}");
    flotilla_runtime::Disk::remove(&earlier.disk, &Machine::dir().join("raft/applied")).unwrap();
    assert!(!has_rule(&earlier.start().await.unwrap(), "acknowledged"));
}

#[tokio::test(start_paused = true)]
async fn a_lost_log_is_not_treated_as_an_empty_log() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    consensus.stop().await;
    let without_log = Machine { disk: flotilla_runtime::MemoryDisk::default(), ..machine };
    let lost = without_log.start().await.map(drop).unwrap_err();
    assert!(matches!(lost, StartError::LogLost { .. }), "{lost}");
}

#[tokio::test(start_paused = true)]
async fn an_installed_snapshot_gives_the_same_state() {
    let leader = machine_with_small_log();
    let consensus = compacted(&leader).await;
    let built = built(&consensus).await;
    let end = built.meta.last_log_id.unwrap();
    let hash = state_hash(&consensus);
    assert_eq!(LogIndex(end.index), consensus.view().load().applied);

    let other = Machine::new(NodeId(8));
    let learner = other.start().await.unwrap();
    let before = learner.view();
    let old = before.load();
    let vote = Vote::new_committed(consensus.status().term, NODE);
    learner.raft.install_full_snapshot(vote, built).await.unwrap();
    let mut view = learner.view();
    view.wait_until(|view| view.applied == LogIndex(end.index)).await.unwrap();
    assert_eq!(state_hash(&learner), hash);
    assert!(has_rule(&learner, "r0"));
    // The learner knows its leader but has no network to reach it.
    assert_eq!(learner.status().leader, Some(NODE));
    assert!(matches!(create(&learner, "forwarded").await, Err(crate::ProposeError::Unavailable(_))));
    assert!(learner.read_barrier().await.is_err());
    assert_eq!(old.tables().repository_count().unwrap(), 0, "an old view reads its own state");
    assert_eq!(other.stores.count(), 2);
    drop(old);
    assert_eq!(other.stores.count(), 1, "a replaced state must be deleted when its last reader ends");

    learner.stop().await;
    let again = other.crash(None).start().await.unwrap();
    assert_eq!(state_hash(&again), hash);
    assert!(!again.status().is_leader);
}

async fn built(consensus: &Consensus) -> crate::types::Snapshot {
    let mut machine = StateMachine(consensus.state.clone());
    openraft::RaftSnapshotBuilder::build_snapshot(&mut machine.get_snapshot_builder().await).await.unwrap()
}

/// Copies `sent` into a receive file of `member`, as a transfer would. With `damaged`, flips one bit.
async fn received(member: &Consensus, sent: &crate::types::Snapshot, damaged: bool) -> crate::types::Snapshot {
    let mut bytes = vec![0; usize::try_from(sent.snapshot.0.len().unwrap()).unwrap()];
    assert_eq!(sent.snapshot.0.read_at(0, &mut bytes).unwrap(), bytes.len());
    if damaged {
        bytes[200] ^= 1;
    }
    let file = member.state.snapshots.create_receive_file().unwrap();
    file.0.write_at(0, &bytes).unwrap();
    crate::types::Snapshot { meta: sent.meta.clone(), snapshot: file }
}

#[tokio::test(start_paused = true)]
async fn concurrent_snapshot_transfers_use_separate_files() {
    let consensus = compacted(&machine_with_small_log()).await;
    let sent = built(&consensus).await;
    let other = Machine::new(NodeId(8));
    let learner = other.start().await.unwrap();
    let vote = Vote::new_committed(consensus.status().term, NODE);
    let first = received(&learner, &sent, false).await;
    let second = received(&learner, &sent, true).await;
    learner.raft.install_full_snapshot(vote, first).await.unwrap();
    assert_eq!(state_hash(&learner), state_hash(&consensus));
    drop(second);
    let files = flotilla_runtime::Disk::list(&other.disk, &Machine::dir().join("snapshot")).unwrap();
    assert_eq!(files.len(), 1, "{files:?}");
}

#[tokio::test(start_paused = true)]
async fn a_damaged_snapshot_stops_the_node_but_leaves_its_state_intact() {
    let consensus = compacted(&machine_with_small_log()).await;
    let first = built(&consensus).await;
    create(&consensus, "more").await.unwrap();
    let second = built(&consensus).await;
    let other = Machine::new(NodeId(8));
    let learner = other.start().await.unwrap();
    let vote = Vote::new_committed(consensus.status().term, NODE);
    learner.raft.install_full_snapshot(vote, first).await.unwrap();
    let hash = state_hash(&learner);
    let damaged = received(&learner, &second, true).await;
    learner.raft.install_full_snapshot(vote, damaged).await.unwrap_err();
    let crate::ConsensusHealth::Stopped(reason) = learner.status().health else { panic!("the node must stop") };
    assert!(reason.contains("snapshot"), "{reason}");
    learner.stop().await;

    let again = other.start().await.unwrap();
    assert_eq!(state_hash(&again), hash);
    let intact = received(&again, &second, false).await;
    again.raft.install_full_snapshot(vote, intact).await.unwrap();
    assert!(has_rule(&again, "more"));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_a_higher_level_stops_an_older_release() {
    let consensus = compacted(&machine_with_small_log()).await;
    let sent = built(&consensus).await;
    let machine = Machine::new(NodeId(8));
    let alone = ConsensusParts::alone(machine.node, machine.host(), Machine::dir(), machine.config.clone());
    let old = machine.start_with(ConsensusParts { max_level: MAX_LEVEL - 1, ..alone }).await.unwrap();
    let vote = Vote::new_committed(consensus.status().term, NODE);
    let snapshot = received(&old, &sent, false).await;
    old.raft.install_full_snapshot(vote, snapshot).await.unwrap_err();
    let crate::ConsensusHealth::Stopped(reason) = old.status().health else { panic!("the node must stop") };
    assert!(reason.contains("run a newer flotilla"), "{reason}");
    assert!(!old.view().load().is_founded(), "the node must not publish a state of a higher level");
    old.stop().await;

    let new = machine.start().await.unwrap();
    let snapshot = received(&new, &sent, false).await;
    new.raft.install_full_snapshot(vote, snapshot).await.unwrap();
    assert_eq!(state_hash(&new), state_hash(&consensus));
}

#[tokio::test(start_paused = true)]
async fn a_slow_builder_does_not_replace_a_newer_snapshot() {
    let consensus = compacted(&machine_with_small_log()).await;
    let first = built(&consensus).await;
    create(&consensus, "more").await.unwrap();
    let second = built(&consensus).await;
    let end = second.meta.last_log_id;
    assert!(first.meta.last_log_id < end);

    let other = Machine::new(NodeId(8));
    let learner = other.start().await.unwrap();
    let vote = Vote::new_committed(consensus.status().term, NODE);
    learner.raft.install_full_snapshot(vote, first).await.unwrap();
    let mut slow = StateMachine(learner.state.clone()).get_snapshot_builder().await;
    learner.raft.install_full_snapshot(vote, second).await.unwrap();
    let returned = openraft::RaftSnapshotBuilder::build_snapshot(&mut slow).await.unwrap();
    assert_eq!(returned.meta.last_log_id, end);
    let files = flotilla_runtime::Disk::list(&other.disk, &Machine::dir().join("snapshot")).unwrap();
    assert_eq!(files.len(), 1, "{files:?}");
    assert_eq!(learner.state.snapshots.current().unwrap().unwrap().0.last_log_id, end);

    learner.stop().await;
    let without_state = Machine { stores: super::fixtures::Stores::default(), ..other };
    let again = without_state.start().await.unwrap();
    assert!(has_rule(&again, "more"));
}

/// Founds and stops a node, then applies `change` to the one stored row whose value ends with the bytes that `chosen`
/// returns.
async fn machine_with_changed_row(
    chosen: impl Fn(&Consensus) -> bytes::Bytes,
    change: impl Fn(&mut Vec<u8>),
) -> Machine {
    use flotilla_base::store::{Batch, Table};
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    consensus.stop().await;
    let store = crate::state_machine::store_factory::StoreFactory::open(&machine.stores, 0).unwrap();
    let chosen = chosen(&consensus);
    let mut found = 0;
    for table in 0..=u8::MAX {
        for (key, value) in store.page(Table(table), &[], 1000).unwrap() {
            if value.ends_with(&chosen) {
                let (mut batch, mut value) = (Batch::default(), value.to_vec());
                change(&mut value);
                batch.put(Table(table), key, value);
                store.write(batch).unwrap();
                found += 1;
            }
        }
    }
    assert_eq!(found, 1);
    machine
}

fn encoded_applied_record(consensus: &Consensus) -> bytes::Bytes {
    consensus.state.applied().record.encode().unwrap()
}

fn encoded_meta(consensus: &Consensus) -> bytes::Bytes {
    flotilla_base::codec::encode(1, &consensus.view().load().meta).unwrap().into()
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_applied_record_causes_a_rebuild() {
    let machine = machine_with_changed_row(encoded_applied_record, |row| row.truncate(3)).await;
    // The log is still complete, so the state is rebuilt from it.
    let again = machine.start().await.unwrap();
    assert!(again.view().load().is_founded());
}

#[tokio::test(start_paused = true)]
async fn a_state_written_by_a_newer_release_is_not_treated_as_damaged() {
    let unknown = |error: &StartError| matches!(error, StartError::State(StoreError::UnknownVersion { .. }));
    let is_downgrade = |error: &StartError| matches!(error, StartError::Downgrade { .. });
    // Set an unknown format version on the metadata row, and on the applied record inside its row.
    let row = machine_with_changed_row(encoded_meta, |row| row[0] = 9).await;
    let own = machine_with_changed_row(encoded_applied_record, |row| row[1] = 9).await;
    // A cluster level that is too high must be reported even if another row is unreadable.
    let level = machine_with_changed_row(encoded_meta, |row| {
        let mut newer: flotilla_state::Meta = flotilla_base::codec::decode(ByteLen::kib(1), row).unwrap().1;
        newer.level += 1;
        *row = flotilla_base::codec::encode(1, &newer).unwrap();
    })
    .await;
    let store = crate::state_machine::store_factory::StoreFactory::open(&level.stores, 0).unwrap();
    let mut batch = flotilla_base::store::Batch::default();
    batch.put(flotilla_state::TABLES[2], *b"settings", "unreadable");
    store.write(batch).unwrap();
    for (machine, expected) in
        [(row, &unknown as &dyn Fn(&StartError) -> bool), (own, &unknown), (level, &is_downgrade)]
    {
        let rows = |machine: &Machine| {
            let store = crate::state_machine::store_factory::StoreFactory::open(&machine.stores, 0).unwrap();
            flotilla_state::TABLES.map(|table| store.page(table, &[], 1000).unwrap())
        };
        let before = rows(&machine);
        let error = machine.start().await.map(drop).unwrap_err();
        assert!(expected(&error), "{error:?}");
        assert_eq!(rows(&machine), before, "the state is left as it was");
        assert_eq!(machine.stores.count(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_end_that_a_promise_reports_includes_a_snapshot_that_is_being_installed() {
    let consensus = compacted(&machine_with_small_log()).await;
    let sent = built(&consensus).await;
    let machine = Machine::new(NodeId(8));
    let host = flotilla_runtime::Host { blocking: flotilla_runtime::Host::system().blocking, ..machine.host() };
    let parts = ConsensusParts::alone(machine.node, host, Machine::dir(), machine.config.clone());
    let learner = machine.start_with(parts).await.unwrap();
    let vote = Vote::new_committed(consensus.status().term, NODE);
    let install = learner.raft.install_full_snapshot(vote, received(&learner, &sent, false).await);
    // This lock holds up the install, which runs on another thread.
    let state = learner.state.applied();
    let ends = async {
        let ends = (learner.accepted_log_end().await.unwrap(), learner.log.last());
        drop(state);
        ends
    };
    let (installed, ends) = tokio::join!(biased; install, ends);
    installed.unwrap();
    assert_eq!(ends, (sent.meta.last_log_id, None), "the disk must still lack the snapshot");
}
