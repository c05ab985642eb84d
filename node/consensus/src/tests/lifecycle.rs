use flotilla_base::LogIndex;
use flotilla_registry::Refusal;
use flotilla_runtime::Host;
use openraft::{EmptyNode, async_runtime::WatchReceiver};
use prometheus_client::registry::Registry;

use super::fixtures::{Machine, NODE, create, founding, has_rule, state_hash};
use crate::{Consensus, ConsensusConfig, ConsensusHealth, ConsensusParts, ProposeError, StartError};

#[tokio::test(start_paused = true)]
async fn a_founded_node_keeps_its_state_across_a_restart() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    assert!(consensus.view().load().is_founded());
    create(&consensus, "hub").await.unwrap();
    let hash = state_hash(&consensus);
    consensus.stop().await;
    assert_eq!(create(&consensus, "late").await, Err(ProposeError::Stopped));

    let again = machine.start().await.unwrap();
    assert!(has_rule(&again, "hub"));
    assert!(again.status().is_leader);
    assert_eq!(again.status().health, ConsensusHealth::Healthy);
    // The tick proposed at startup changes the state hash, although the rules are the same.
    assert_ne!(state_hash(&again), hash);
    create(&again, "quay").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn acknowledged_changes_survive_a_crash() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    create(&consensus, "hub").await.unwrap();
    let after = machine.crash(None);
    drop(consensus);
    let again = after.start().await.unwrap();
    assert!(has_rule(&again, "hub"));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_founding_can_be_finished_and_a_second_one_is_refused() {
    let machine = Machine::new(NODE);
    let consensus = machine.start().await.unwrap();
    assert!(!consensus.status().is_leader);
    // Simulate a crash after the Raft group was initialised but before its first command.
    consensus.raft.initialize(std::collections::BTreeMap::from([(NODE, EmptyNode {})])).await.unwrap();
    consensus.raft.shutdown().await.unwrap();
    let machine = machine.crash(None);
    let consensus = machine.start().await.unwrap();
    assert!(!consensus.view().load().is_founded());
    consensus.found(founding(NODE)).await.unwrap();
    assert!(consensus.view().load().is_founded());
    let second = consensus.found(founding(NODE)).await;
    assert_eq!(second, Err(ProposeError::Refused(Refusal::AlreadyFounded)));
}

#[tokio::test(start_paused = true)]
async fn two_foundings_at_once_make_one_cluster() {
    let consensus = Machine::new(NODE).start().await.unwrap();
    let (one, two) = tokio::join!(consensus.found(founding(NODE)), consensus.found(founding(NODE)));
    let refused = Err(ProposeError::Refused(Refusal::AlreadyFounded));
    assert!([(Ok(()), refused.clone()), (refused, Ok(()))].contains(&(one, two)));
}

#[tokio::test(start_paused = true)]
async fn each_start_gets_a_new_boot_number() {
    let machine = Machine::new(NODE);
    let dir = Machine::dir();
    let boots: Vec<u64> = (0..3).map(|_| crate::boot::next_boot(&machine.host(), &dir).unwrap().0).collect();
    assert!(boots.is_sorted_by(|earlier, later| earlier < later), "{boots:?}");
}

#[tokio::test(start_paused = true)]
async fn a_read_barrier_covers_acknowledged_changes_and_fails_without_a_leader() {
    let machine = Machine::new(NODE);
    let consensus = machine.start().await.unwrap();
    assert!(consensus.read_barrier().await.is_err(), "a barrier must fail without a leader");
    consensus.found(founding(NODE)).await.unwrap();
    create(&consensus, "hub").await.unwrap();
    let last = consensus.status().last_log.unwrap();
    let mut all = tokio::task::JoinSet::new();
    for _ in 0..1000 {
        let consensus = consensus.clone();
        all.spawn(async move { consensus.read_barrier().await });
    }
    while let Some(done) = all.join_next().await {
        assert!(done.unwrap().unwrap() >= last);
    }
    assert!(last > LogIndex(0));
    consensus.stop().await;
    assert!(consensus.read_barrier().await.is_err());
}

async fn start_on_disk(dir: &std::path::Path) -> Result<std::sync::Arc<Consensus>, StartError> {
    let parts = ConsensusParts::alone(NODE, Host::system(), dir.to_owned(), ConsensusConfig::default());
    Consensus::start(parts, &mut Registry::default()).await
}

/// Creates the rule, retrying as needed: on a busy disk a proposal may time out with an unknown outcome.
async fn create_on_disk(consensus: &Consensus, prefix: &str) {
    while !has_rule(consensus, prefix) {
        if let Err(error) = create(consensus, prefix).await {
            assert!(matches!(error, ProposeError::Unavailable(_) | ProposeError::Refused(_)), "{error}");
        }
    }
}

#[tokio::test]
async fn state_survives_a_restart_on_a_real_disk_with_sled() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = start_on_disk(dir.path()).await.unwrap();
    consensus.found(founding(NODE)).await.unwrap();
    create_on_disk(&consensus, "hub").await;
    assert!(
        matches!(start_on_disk(dir.path()).await, Err(StartError::InUse(_))),
        "a second node must not open the same folder"
    );
    consensus.stop().await;
    drop(consensus);
    let again = start_on_disk(dir.path()).await.unwrap();
    assert!(has_rule(&again, "hub"));
    create_on_disk(&again, "quay").await;
}

#[tokio::test]
async fn a_damaged_sled_is_set_aside_and_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = start_on_disk(dir.path()).await.unwrap();
    consensus.found(founding(NODE)).await.unwrap();
    create_on_disk(&consensus, "hub").await;
    consensus.stop().await;
    drop(consensus);
    // Opening the state takes its lock, which ensures that the previous sled instance has closed.
    drop(start_on_disk(dir.path()).await.unwrap());
    let state = dir.path().join("state");
    let own = state.clone();
    Host::system()
        .blocking
        .run(move || crate::state_machine::store_factory::SledStoreFactory::open(&own).map(drop))
        .await
        .unwrap();
    for file in ["conf", "db"] {
        std::fs::write(state.join("0/tree-0").join(file), vec![0x5a; 4096]).unwrap();
    }
    let again = start_on_disk(dir.path()).await.unwrap();
    assert!(has_rule(&again, "hub"));
    assert!(state.join("damaged/tree-0/db").exists());
    assert!(!state.join("0").exists());
}

#[tokio::test]
async fn a_locked_state_is_not_treated_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = start_on_disk(dir.path()).await.unwrap();
    consensus.found(founding(NODE)).await.unwrap();
    consensus.stop().await;
    drop(consensus);
    let state = dir.path().join("state");
    let held = std::fs::File::open(state.join("0/tree-0").join("db")).unwrap();
    let held = Host::system().blocking.run(move || held.lock().map(|()| held)).await.unwrap();
    let refused = start_on_disk(dir.path()).await.map(drop).unwrap_err();
    assert!(matches!(refused, StartError::State(_)), "{refused:?}");
    drop(held);
    assert!(start_on_disk(dir.path()).await.unwrap().view().load().is_founded());
    assert!(state.join("0").exists() && !state.join("damaged").exists());
}

#[tokio::test(start_paused = true)]
async fn raft_metrics_are_exported_under_their_names() {
    let machine = Machine::new(NODE);
    let mut registry = Registry::default();
    let parts = ConsensusParts::alone(NODE, machine.host(), Machine::dir(), machine.config.clone());
    let consensus = crate::start::start(parts, std::sync::Arc::new(machine.stores), &mut registry).await.unwrap();
    consensus.found(founding(NODE)).await.unwrap();
    let mut view = consensus.raft.metrics();
    // The maintenance task updates the metrics asynchronously. Keep making changes until it has noticed the leader.
    while !text(&registry).contains("flotilla_raft_has_leader 1") {
        create(&consensus, "hub").await.ok();
        view.changed().await.unwrap();
    }
    let text = text(&registry);
    for name in ["flotilla_raft_apply_lag_entries", "flotilla_raft_log_bytes", "flotilla_raft_stopped 0"] {
        assert!(text.contains(name), "{name} is missing from {text}");
    }
}

fn text(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
    text
}
