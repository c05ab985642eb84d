//! Tests rebuilding a state store whose damage is found only during use, or after an unclean stop.

use std::{path::PathBuf, sync::Arc, time::Duration};

use flotilla_base::{
    ByteLen,
    store::{Batch, Store},
};
use flotilla_runtime::Disk;
use tokio::time::{sleep, timeout};

use super::fixtures::{Machine, NODE, StoreFault, create, has_rule};
use crate::{Consensus, ConsensusHealth, state_machine::store_factory::StoreFactory};

#[tokio::test(start_paused = true)]
async fn damage_found_while_applying_an_entry_is_repaired_at_the_next_start() {
    for fault in [StoreFault::Damage, StoreFault::Panic] {
        let machine = Machine::new(NODE);
        let consensus = machine.founded().await;
        create(&consensus, "hub").await.unwrap();
        machine.stores.inject_fault(Some(fault));
        create(&consensus, "quay").await.unwrap_err();
        assert!(matches!(consensus.status().health, ConsensusHealth::Stopped(_)), "{fault:?}");
        consensus.stop().await;
        // The store can be opened and read again, so only the marker file shows that it was damaged.
        machine.stores.inject_fault(None);
        let again = machine.start().await.unwrap();
        assert_eq!(again.state.applied().generation.number(), 1, "{fault:?}");
        // The entry that hit the damage was already committed, so the rebuilt state includes it.
        assert!(has_rule(&again, "hub") && has_rule(&again, "quay"), "{fault:?}");
        again.stop().await;
        let third = machine.start().await.unwrap();
        assert_eq!(third.state.applied().generation.number(), 1, "the state must be rebuilt only once");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_does_not_cause_a_rebuild() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    machine.stores.inject_fault(Some(StoreFault::Full));
    create(&consensus, "quay").await.unwrap_err();
    consensus.stop().await;
    machine.stores.inject_fault(None);
    let again = machine.start().await.unwrap();
    assert_eq!(again.state.applied().generation.number(), 0);
    assert!(has_rule(&again, "quay"));
}

#[tokio::test(start_paused = true)]
async fn a_row_lost_in_a_crash_is_detected_and_the_state_is_rebuilt() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    create(&consensus, "hub").await.unwrap();
    consensus.state.applied().generation.make_durable().unwrap();
    let intact = machine.crash(None).start().await.unwrap();
    assert_eq!(intact.state.applied().generation.number(), 0);

    let machine = machine.crash(None);
    let store = machine.stores.open(0).unwrap();
    let rules = flotilla_state::TABLES[3];
    let (key, _) = store.page(rules, &[], 1).unwrap().remove(0);
    let mut batch = Batch::default();
    batch.remove(rules, key);
    store.write(batch).unwrap();
    let again = machine.start().await.unwrap();
    assert_eq!(again.state.applied().generation.number(), 1);
    assert!(has_rule(&again, "hub"));
}

/// Returns an idle node whose rule `hub` is no longer in its log, and the path of its snapshot.
async fn with_snapshot() -> (Machine, Arc<Consensus>, PathBuf) {
    let mut machine = Machine::new(NODE);
    machine.config.compact_after = ByteLen::kib(32);
    let consensus = machine.founded().await;
    create(&consensus, "hub").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    consensus.log.request_compaction();
    consensus.raft.wait(None).metrics(|now| now.purged.is_some(), "the log is purged").await.unwrap();
    let path = machine.disk.list(&Machine::dir().join("snapshot")).unwrap().remove(0);
    (machine, consensus, path)
}

async fn restarts_within(consensus: &Consensus, seconds: u64) -> bool {
    timeout(Duration::from_secs(seconds), consensus.restart_required()).await.is_ok()
}

async fn assert_rebuilds(machine: &Machine, consensus: &Consensus) {
    consensus.stop().await;
    let again = machine.start().await.unwrap();
    assert_eq!(again.state.applied().generation.number(), 1);
    assert!(has_rule(&again, "hub"));
}

#[tokio::test(start_paused = true)]
async fn damage_that_a_read_has_found_is_repaired_without_a_change() {
    let (machine, consensus, _) = with_snapshot().await;
    machine.stores.inject_fault(Some(StoreFault::FoundDamage));
    assert!(restarts_within(&consensus, 10).await);
    assert_rebuilds(&machine, &consensus).await;
}

#[tokio::test(start_paused = true)]
async fn a_state_that_stays_unreadable_is_rebuilt_unless_it_is_the_last_copy() {
    for is_last_copy in [false, true] {
        let (machine, consensus, path) = with_snapshot().await;
        machine.stores.inject_fault(Some(StoreFault::Unreadable));
        consensus.log.request_compaction();
        assert!(!restarts_within(&consensus, 40).await, "a brief fault is no damage");
        if is_last_copy {
            machine.disk.corrupt(&path, 200);
            assert!(!restarts_within(&consensus, 60).await);
            create(&consensus, "quay").await.unwrap();
        } else {
            assert!(restarts_within(&consensus, 60).await);
            assert_rebuilds(&machine, &consensus).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_node_restarts_only_once_its_snapshot_is_whole() {
    // The first offset is in the rows, and the second one in the header.
    for offset in [200, 3] {
        let (machine, consensus, path) = with_snapshot().await;
        machine.disk.corrupt(&path, offset);
        machine.stores.inject_fault(Some(StoreFault::FoundDamage));
        create(&consensus, "quay").await.unwrap_err();
        assert!(!restarts_within(&consensus, 30).await, "offset {offset}");
        machine.disk.corrupt(&path, offset);
        assert!(restarts_within(&consensus, 60).await);
        assert_rebuilds(&machine, &consensus).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_replaces_a_damaged_or_missing_snapshot() {
    for offset in (3..12).chain([200]).map(Some).chain([None]) {
        let (machine, consensus, path) = with_snapshot().await;
        match offset {
            Some(offset) => machine.disk.corrupt(&path, offset),
            None => machine.disk.remove(&path).unwrap(),
        }
        assert!(!restarts_within(&consensus, 70).await);
        machine.stores.damage();
        assert_rebuilds(&machine, &consensus).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_whole_log_rebuilds_the_state_although_the_snapshot_is_damaged_too() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    create(&consensus, "hub").await.unwrap();
    consensus.log.request_compaction();
    consensus.raft.wait(None).metrics(|now| now.snapshot.is_some(), "a snapshot is written").await.unwrap();
    assert_eq!(consensus.log.purged(), None);
    machine.disk.corrupt(&machine.disk.list(&Machine::dir().join("snapshot")).unwrap().remove(0), 200);
    consensus.state.markers.set(crate::state_machine::marker_files::Marker::Damaged, &[]).unwrap();
    assert_rebuilds(&machine, &consensus).await;
}
