use std::time::Duration;

use flotilla_base::{
    ByteLen,
    store::{Batch, Store, Table},
};
use flotilla_runtime::{Disk, read_file};
use openraft::async_runtime::WatchReceiver;

use super::fixtures::{Machine, NODE, create, has_rule};
use crate::{Consensus, StateRows, state_machine::store_factory::StoreFactory};

fn lose_rule(store: &dyn Store, prefix: &str) {
    let (mut batch, rules) = (Batch::default(), Table(3));
    assert!(store.get(rules, prefix.as_bytes()).unwrap().is_some());
    batch.remove(rules, prefix);
    store.write(batch).unwrap();
}

/// Returns a stopped node with a large state that has lost a rule, and without the given marker files.
async fn damaged_machine(markers: &[&str]) -> Machine {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    create(&consensus, "hub").await.unwrap();
    consensus.stop().await;
    markers.iter().for_each(|name| machine.disk.remove(&Machine::dir().join("state").join(name)).unwrap());
    machine.stores.set_size(ByteLen::mib(1000));
    lose_rule(&*machine.stores.open(0).unwrap(), "hub");
    machine
}

#[tokio::test(start_paused = true)]
async fn a_killed_node_checks_its_large_state_after_the_start() {
    let machine = damaged_machine(&["clean"]).await;
    let consensus = machine.start().await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), consensus.halt.wait()).await.expect("the check must find the damage");
    assert!(consensus.state.snapshots.current().unwrap().is_none(), "damaged rows must not become a snapshot");
    consensus.stop().await;
    assert!(has_rule(&machine.start().await.unwrap(), "hub"));
}

#[tokio::test(start_paused = true)]
async fn a_large_state_is_checked_before_the_start_unless_its_machine_kept_running() {
    let machine = damaged_machine(&["clean", "opened"]).await;
    assert!(has_rule(&machine.start().await.unwrap(), "hub"));
}

#[tokio::test(start_paused = true)]
async fn a_state_that_has_lost_a_row_is_not_exported() {
    let consensus = damaged_machine(&[]).await.start().await.unwrap();
    assert!(consensus.export().await.is_err());
    assert!(consensus.halt.reason().unwrap().contains("does not match its rows"));
}

async fn changes_until_a_snapshot(size: ByteLen) -> usize {
    let mut machine = Machine::new(NODE);
    machine.config.compact_after = ByteLen::kib(2);
    let consensus = machine.founded().await;
    machine.stores.set_size(size);
    for changes in 0..1000 {
        if consensus.raft.metrics().borrow_watched().snapshot.is_some() {
            return changes;
        }
        // A refused change takes as much log as another one.
        let _ = create(&consensus, "hub").await;
    }
    panic!("the log was never compacted");
}

#[tokio::test(start_paused = true)]
async fn a_larger_state_has_fewer_snapshots() {
    assert!(changes_until_a_snapshot(ByteLen::mib(1000)).await > 3 * changes_until_a_snapshot(ByteLen(0)).await);
}

async fn exports_compressed_rows(consensus: &Consensus) -> bool {
    let exported = consensus.export().await.unwrap();
    let rows = StateRows::over(&*exported.file).unwrap().page().unwrap().unwrap();
    rows.iter().map(|(_, key, value)| (key.len() + value.len()) as u64).sum::<u64>() > exported.len.0
}

#[tokio::test(start_paused = true)]
async fn older_releases_can_read_the_snapshot_and_the_pointer_until_level_21() {
    for level in [20, 21] {
        let machine = Machine::new(NODE);
        let (consensus, mut founding) = (machine.start().await.unwrap(), super::fixtures::founding(NODE));
        founding.node.max_level = level;
        consensus.found(founding).await.unwrap();
        for n in 0..20 {
            create(&consensus, &format!("r{n}")).await.unwrap();
        }
        let pointer = read_file(&machine.disk, &Machine::dir().join("state/current"), 64).unwrap().unwrap();
        assert_eq!((exports_compressed_rows(&consensus).await, pointer[0] > 1), (level == 21, level == 21));
    }
}
