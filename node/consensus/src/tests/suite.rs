//! Runs openraft's storage test suite against the log store and the state machine.

use std::{path::Path, sync::Arc};

use flotilla_base::NodeId;
use flotilla_runtime::Host;
use flotilla_state::MAX_LEVEL;
use flotilla_storage::SegmentLogConfig;
use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use prometheus_client::registry::Registry;
use tempfile::TempDir;
use tokio::sync::watch;

use super::fixtures::Machine;
use crate::{
    ConsensusConfig,
    halt::Halt,
    log_store::LogStore,
    metrics::Metrics,
    recover::recover,
    snapshot::builder::SnapshotBuilderContext,
    state_machine::{
        StateMachine,
        store_factory::{SledStoreFactory, StoreFactory},
    },
    types::{TypeConfig, log_id},
};

fn control() -> SnapshotBuilderContext {
    SnapshotBuilderContext { stopping: watch::channel(false).1, metrics: Metrics::register(&mut Registry::default()) }
}

/// Reopens the log as if a snapshot covered every entry, because the suite purges entries without taking a snapshot.
fn reopen_purgeable(host: &Host, dir: &Path, original: LogStore) -> LogStore {
    drop(original);
    let everything = log_id(u64::MAX, NodeId(u64::MAX), u64::MAX);
    let end = watch::channel(Some(everything)).1;
    let (dir, config) = (dir.join("raft"), SegmentLogConfig::default());
    LogStore::open(host.disk.clone(), host.blocking, &dir, config, Halt::default(), end).unwrap()
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, ()> for InMemory {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<TypeConfig>> {
        let machine = Machine::new(NodeId(0));
        let home: Arc<dyn StoreFactory> = Arc::new(machine.stores.clone());
        let found = recover(&machine.host(), &Machine::dir(), &machine.config, home, control(), MAX_LEVEL).unwrap();
        let log = reopen_purgeable(&machine.host(), &Machine::dir(), found.log);
        Ok(((), log, found.state))
    }
}

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let home: Arc<dyn StoreFactory> = Arc::new(SledStoreFactory::open(&dir.path().join("state")).unwrap());
        let (host, config) = (Host::system(), ConsensusConfig::default());
        let found = recover(&host, dir.path(), &config, home, control(), MAX_LEVEL).unwrap();
        let log = reopen_purgeable(&host, dir.path(), found.log);
        Ok((dir, log, found.state))
    }
}

#[tokio::test]
async fn log_and_state_machine_pass_the_suite_in_memory() {
    Suite::test_all(InMemory).await.unwrap();
}

#[tokio::test]
async fn log_and_state_machine_pass_the_suite_on_disk() {
    Suite::test_all(OnDisk).await.unwrap();
}
