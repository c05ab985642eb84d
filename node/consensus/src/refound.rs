//! Creates a new cluster's data folder from an exported state, such as a backup.
//!
//! The result looks like the folder of a member that has installed a snapshot: the state, its snapshot, and a log
//! purged up to that snapshot. Normal startup therefore needs no special case.
//!
//! Invariant: a crash never leaves a partial cluster that can be started. The restored state only takes effect once the
//! file `state/current` names it, or once both the snapshot and the log exist, from which startup can rebuild it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use flotilla_base::{
    LogIndex,
    store::{Batch, Store},
};
use flotilla_runtime::{File, Host};
use flotilla_state::{Refounding, Tables};
use openraft::{CommittedLeaderId, EmptyNode, Membership};

use crate::{
    RefoundError, SnapshotError, StartError, StateRows,
    log_store::LogStore,
    snapshot::SnapshotFolder,
    state_machine::{
        applied_record::AppliedRecord,
        clear_generation, set_current_generation,
        store_factory::{Generation, SledStoreFactory, StoreFactory},
    },
    types::{LogId, StoredMembers, Vote},
};

/// The number of the store that the restored state is written to. A node opens the store named in the file
/// `state/current`, or store 0 by default. That file is written last, so a half-restored store is never opened.
const GENERATION: u64 = 1;
/// The term assigned to the restored entries. The first start elects a leader in the next term.
const TERM: u64 = 1;

/// Creates a new cluster in the folder `dir` (see [`crate::ConsensusParts::dir`]) from the exported state in `from`.
/// Any existing state in `dir` may be overwritten.
///
/// `refounding` names the cluster's only member, and adapts the exported rows to the new cluster. The Raft log
/// continues at the index at which the state was exported.
///
/// Does blocking I/O: it writes the whole state twice and reads it once.
///
/// # Errors
/// Fails if the exported state is unreadable or too new for this program, or if `dir` cannot be written. No node can
/// start on the folder after an error.
pub fn refound(host: &Host, dir: &Path, from: &dyn File, refounding: &Refounding) -> Result<(), RefoundError> {
    let store_factory: Arc<dyn StoreFactory> = Arc::new(SledStoreFactory::open(&dir.join("state"))?);
    refound_in(host, dir, &store_factory, from, refounding)
}

pub(crate) fn refound_in(
    host: &Host,
    dir: &Path,
    store_factory: &Arc<dyn StoreFactory>,
    from: &dyn File,
    refounding: &Refounding,
) -> Result<(), RefoundError> {
    let end = write_state(host, dir, store_factory, from, refounding)?;
    let vote = Vote::new(TERM, refounding.node.id);
    LogStore::create_purged(host.disk.clone(), &dir.join("raft"), end, &vote)?;
    let state = dir.join("state");
    host.disk.create_dir(&state).map_err(|source| StartError::Io {
        operation: "create",
        path: state.clone(),
        source,
    })?;
    Ok(set_current_generation(&*host.disk, &state.join("current"), GENERATION)?)
}

/// Writes the state and its snapshot, and returns the id of their last entry.
fn write_state(
    host: &Host,
    dir: &Path,
    store_factory: &Arc<dyn StoreFactory>,
    from: &dyn File,
    refounding: &Refounding,
) -> Result<LogId, SnapshotError> {
    clear_generation(store_factory, GENERATION)?;
    let generation = Generation::open(store_factory.clone(), GENERATION)?;
    let mut rows = StateRows::over(from)?;
    while let Some(page) = rows.page()? {
        let mut batch = Batch::default();
        for (table, key, row) in page {
            if let Some(row) = refounding.row(table, &key, row)? {
                batch.put(table, key, row);
            }
        }
        generation.write(batch)?;
    }
    let (state, program) = (Tables::of(&*generation).meta()?.cluster_version, refounding.node.speaks);
    if state > program {
        return Err(SnapshotError::Newer { state, program });
    }
    let node = refounding.node.id;
    let end = LogId::new(CommittedLeaderId::new(TERM, node), rows.applied().0);
    let membership = Membership::new(vec![BTreeSet::from([node])], BTreeMap::from([(node, EmptyNode {})]));
    let record = AppliedRecord { applied: Some(end), members: StoredMembers::new(Some(end), membership) };
    refounding.finish(&*generation, LogIndex(end.index), &record.encode()?)?;
    generation.make_durable()?;
    let snapshots = SnapshotFolder::open(host.disk.clone(), dir.join("snapshot"))?;
    snapshots.write(&record.snapshot_meta(), &*generation)?;
    Ok(end)
}
