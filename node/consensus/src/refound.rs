//! Creates a new cluster's data folder from an exported state, such as a backup.
//!
//! The folder gets the state, a snapshot of it, and a Raft log that starts after that snapshot. This is how any
//! member's folder looks after it has installed a snapshot. Startup therefore needs no special case.
//!
//! Invariant: if a crash interrupts the restore, a node never starts with a half-restored state. Startup uses the
//! restored state only if one of these signs shows that it is complete:
//! - The file `state/current` points to it.
//! - Both the snapshot and the log exist, so the state can be rebuilt from them.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use flotilla_base::{
    LogIndex,
    store::{Batch, Store},
};
use flotilla_runtime::{File, Host};
use flotilla_state::{Refounding, Tables};
use openraft::{EmptyNode, Membership};

use crate::{
    RefoundError, SnapshotError, StartError, StateRows,
    log_store::LogStore,
    snapshot::SnapshotFolder,
    state_machine::{
        applied_record::AppliedRecord,
        clear_generation,
        pointer::set_current_generation,
        store_factory::{Generation, SledStoreFactory, StoreFactory},
    },
    types::{LogId, StoredMembers, Vote, log_id},
};

/// The number of the store that receives the restored state.
///
/// It is not 0, because a node opens store 0 by default, and could find it half restored. Any other store is opened
/// only if the file `state/current` names it. The restore writes that file last.
const GENERATION: u64 = 1;
/// The Raft term with which the restored cluster's log begins. At its first start, the node elects itself in the next
/// term.
const TERM: u64 = 1;

/// Creates a new single-node cluster from the exported state in `from`. Writes it to the folder `dir` (see
/// [`crate::ConsensusParts::dir`]), and may overwrite any state there.
///
/// `refounding` describes the node of the new cluster. It also rewrites the exported rows to fit the new cluster. The
/// new Raft log starts after the last entry that the export includes.
///
/// Does blocking I/O: it writes the whole state twice and reads it once.
///
/// # Errors
/// Fails if the exported state is unreadable or too new for this program, or if `dir` cannot be written. After an
/// error, no node can start from `dir`.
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
    let (generation, end) = write_state(host, dir, store_factory, from, refounding)?;
    let vote = Vote::new(TERM, refounding.node.id);
    LogStore::create_purged(host.disk.clone(), &dir.join("raft"), end, &vote)?;
    let state = dir.join("state");
    host.disk.create_dir(&state).map_err(|source| StartError::Io {
        operation: "create",
        path: state.clone(),
        source,
    })?;
    Ok(set_current_generation(&*host.disk, &state.join("current"), &generation).map_err(SnapshotError::Store)?)
}

/// Writes the restored state and a snapshot of it. Returns the state, and the id of its last log entry.
fn write_state(
    host: &Host,
    dir: &Path,
    store_factory: &Arc<dyn StoreFactory>,
    from: &dyn File,
    refounding: &Refounding,
) -> Result<(Arc<Generation>, LogId), SnapshotError> {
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
    let (state, program) = (Tables::of(&*generation).meta()?.level, refounding.node.max_level);
    if state > program {
        return Err(SnapshotError::Newer { state, program });
    }
    let node = refounding.node.id;
    let end = log_id(TERM, node, rows.applied().0);
    let membership = Membership::from(BTreeMap::from([(node, EmptyNode {})]));
    let record = AppliedRecord { applied: Some(end), members: StoredMembers::new(Some(end), membership) };
    refounding.finish(&*generation, LogIndex(end.index), &record.encode()?)?;
    generation.make_durable()?;
    let snapshots = SnapshotFolder::open(host.disk.clone(), dir.join("snapshot"))?;
    snapshots.write(&record.snapshot_meta(), &*generation)?;
    Ok((generation, end))
}
