//! Tests founding a new cluster from the exported state of another.

use std::sync::Arc;

use flotilla_base::{ClusterId, NodeId};
use flotilla_registry::NodeRecord;
use flotilla_runtime::{Disk, Fault, File, MemoryDisk};
use flotilla_state::{BackupRow, Refounding};

use super::fixtures::{Machine, NODE, create, founding, has_rule, state_hash};
use crate::{
    Consensus, ExportedState, RefoundError, SnapshotError, StateRows, refound::refound_in,
    state_machine::store_factory::StoreFactory,
};

const RESTORED_NODE: NodeId = NodeId(8);

fn refounding() -> Refounding {
    let node = NodeRecord { name: "n8".into(), ..founding(RESTORED_NODE).node };
    Refounding {
        cluster: ClusterId(10),
        node,
        root_key: None,
        new_keys: None,
        locked_objects: [].into(),
        bucket: None,
        missing_objects: [].into(),
        taken_at: Default::default(),
    }
}

fn restore(machine: &Machine, from: &dyn File) -> Result<(), RefoundError> {
    let home: Arc<dyn StoreFactory> = Arc::new(machine.stores.clone());
    refound_in(&machine.host(), &Machine::dir(), &home, from, &refounding())
}

/// Returns a state that was exported after the rule `hub` was created and before the rule `later`.
async fn exported() -> ExportedState {
    let consensus = Machine::new(NODE).founded().await;
    create(&consensus, "hub").await.unwrap();
    let exported = consensus.export().await.unwrap();
    create(&consensus, "later").await.unwrap();
    exported
}

fn assert_restored(consensus: &Consensus) {
    let view = consensus.view().load();
    assert!(has_rule(consensus, "hub") && !has_rule(consensus, "later"));
    assert_eq!(view.meta.cluster, Some(ClusterId(10)));
    assert_eq!(view.cluster.nodes.keys().copied().collect::<Vec<_>>(), [RESTORED_NODE]);
}

#[tokio::test(start_paused = true)]
async fn an_export_records_its_log_index_and_metadata() {
    let exported = exported().await;
    let mut rows = StateRows::over(&*exported.file).unwrap();
    assert_eq!(rows.applied(), exported.applied);
    let mut found = None;
    while let Some(page) = rows.page().unwrap() {
        for (table, key, row) in page {
            if let BackupRow::Meta(meta) = BackupRow::read(table, &key, &row).unwrap() {
                found = Some(meta);
            }
        }
    }
    assert_eq!(found, Some(exported.meta));
    assert_eq!(exported.len.0, exported.file.len().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_restored_export_is_a_new_cluster_that_accepts_writes_and_survives_restarts() {
    let exported = exported().await;
    let machine = Machine::new(RESTORED_NODE);
    restore(&machine, &*exported.file).unwrap();
    // Crash before the restored node has ever started.
    let machine = machine.crash(None);
    let consensus = machine.start().await.unwrap();
    assert_restored(&consensus);
    assert!(consensus.view().load().applied > exported.applied, "the new log must continue after the exported index");
    create(&consensus, "more").await.unwrap();
    consensus.stop().await;

    // The log does not contain the exported history, so a damaged state has to be rebuilt from the snapshot.
    machine.stores.damage();
    let again = machine.start().await.unwrap();
    assert_restored(&again);
    assert!(has_rule(&again, "more"));
    assert_eq!(again.view().load().tables().compute_hash().unwrap(), state_hash(&again));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_truncated_or_too_new_export_is_refused() {
    let exported = exported().await;
    let mut intact = vec![0; usize::try_from(exported.len.0).unwrap()];
    assert_eq!(exported.file.read_at(0, &mut intact).unwrap(), intact.len());
    let disk = MemoryDisk::default();
    disk.create_dir("/backup".as_ref()).unwrap();
    let file = |bytes: &[u8]| {
        let file = disk.create("/backup/state".as_ref()).unwrap();
        file.write_at(0, bytes).unwrap();
        file
    };
    for at in (0..intact.len()).step_by(97) {
        let mut damaged = intact.clone();
        damaged[at] ^= 1;
        for bytes in [&damaged[..], &intact[..at]] {
            let machine = Machine::new(RESTORED_NODE);
            let refused = restore(&machine, &*file(bytes)).unwrap_err();
            assert!(matches!(refused, RefoundError::State(_)), "byte {at}: {refused}");
            if at % (97 * 16) == 0 {
                assert!(!machine.start().await.unwrap().view().load().is_founded(), "byte {at}");
            }
        }
    }
    let mut newer = refounding();
    newer.node.max_level = 5;
    let machine = Machine::new(RESTORED_NODE);
    let home: Arc<dyn StoreFactory> = Arc::new(machine.stores.clone());
    let refused = refound_in(&machine.host(), &Machine::dir(), &home, &*exported.file, &newer).unwrap_err();
    assert!(matches!(refused, RefoundError::State(SnapshotError::Newer { program: 5, .. })), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn power_loss_during_a_restore_leaves_no_cluster_or_a_complete_one() {
    let exported = exported().await;
    for step in 1.. {
        let machine = Machine::new(RESTORED_NODE);
        machine.disk.fail(Some(Fault::cut(step)));
        let done = restore(&machine, &*exported.file);
        let after = machine.crash(Some(step));
        match after.start().await {
            Ok(consensus) if consensus.view().load().is_founded() => assert_restored(&consensus),
            started => assert!(done.is_err(), "step {step}: {:?}", started.err()),
        }
        if done.is_ok() {
            assert!(step > 5, "the restore must take more than five disk steps, but took {step}");
            break;
        }
    }
}
