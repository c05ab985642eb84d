//! Opens the log and the state at startup and makes them consistent.
//!
//! The log is authoritative and must be intact. The state may be behind after a crash, or damaged after a power loss. A
//! damaged state is set aside and rebuilt from the last snapshot and the log after it.

use std::{io, path::Path, sync::Arc};

use flotilla_base::{
    ByteLen, LogIndex, causes,
    store::{Store, StoreError},
};
use flotilla_runtime::{Host, Published, Publisher};
use flotilla_state::{BOOKKEEPING, Tables, View};
use flotilla_storage::SegmentLogConfig;

use crate::{
    ConsensusConfig, StartError,
    halt::Halt,
    log_check::{history::LogHistory, refuse_forked_log},
    log_store::{LogStore, applied_mark::AppliedMark},
    snapshot::{SnapshotFolder, builder::SnapshotBuilderContext},
    state_machine::{
        AppliedState, StateMachine, StateMachineInner,
        applied_record::AppliedRecord,
        clear_generation,
        hash_history::HashHistory,
        marker_files::{Marker, MarkerFiles, catch_store_panic, is_damage},
        pointer::{read_current_generation, set_current_generation},
        restore,
        store_factory::{Generation, StoreFactory},
    },
    types::{LogId, SnapshotFile, SnapshotMeta},
};

/// The size up to which a state is checked before every start that follows a crash. That takes under a second.
const QUICKLY_CHECKED: ByteLen = ByteLen::mib(16);
const LARGEST_SEGMENT: u64 = 8 << 20;

pub(crate) struct Recovered {
    pub log: LogStore,
    pub state: StateMachine,
    pub view: Published<View>,
    pub halt: Halt,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LastStop {
    Clean,
    /// The process ended abruptly, but its machine kept running, and so has lost no write.
    Killed,
    Unknown,
}

impl LastStop {
    /// Returns whether the rows are checked after the start, by writing a snapshot, so that clients need not wait.
    fn defers_check(self, store: &Generation) -> bool {
        self == Self::Killed && store.size() > QUICKLY_CHECKED
    }
}

/// Opens the log, the snapshots and the state in `dir`, rebuilding the state if necessary. Does blocking I/O.
pub(crate) fn recover(
    host: &Host,
    dir: &Path,
    config: &ConsensusConfig,
    store_factory: Arc<dyn StoreFactory>,
    builder_context: SnapshotBuilderContext,
    max_level: u16,
) -> Result<Recovered, StartError> {
    let halt = Halt::default();
    let (log_dir, state_dir) = (dir.join("raft"), dir.join("state"));
    for dir in [&log_dir, &state_dir] {
        let io = |source| StartError::Io { operation: "create", path: dir.clone(), source };
        host.disk.create_dir(dir).map_err(io)?;
    }
    // The log is stored in segment files, and compaction can only delete whole files. Keep the files small, so that a
    // compaction frees most of the log.
    let segments = SegmentLogConfig { segment_bytes: (config.compact_after.0 / 8).clamp(4096, LARGEST_SEGMENT) };
    refuse_forked_log(&*host.disk, &log_dir)?;
    let snapshots = SnapshotFolder::open(host.disk.clone(), dir.join("snapshot")).map_err(StartError::Snapshot)?;
    let snapshot = snapshots.current().map_err(StartError::Snapshot)?;
    let snapshot_end = snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
    let log = LogStore::open(host.disk.clone(), host.blocking, &log_dir, segments, halt.clone(), snapshots.end())?;

    let markers = MarkerFiles::new(host.disk.clone(), &state_dir);
    let pointer = state_dir.join("current");
    let number = read_current_generation(&*host.disk, &pointer)?;
    // The stored state is usable only if it includes all log entries up to `min_applied`, because those will not be
    // applied again:
    // - Purged entries are no longer in the log.
    // - If the snapshot is newer than the whole log, openraft assumes that the state already includes it.
    let min_applied = log.purged().max(snapshot_end.filter(|end| Some(*end) > log.last()));
    let mark_error =
        |source| StartError::Io { operation: "read or remove a marker file in", path: state_dir.clone(), source };
    let is_marked = markers.is_set(Marker::Damaged).map_err(mark_error)?;
    let boot = store_factory.machine_boot();
    let is_same_boot = boot.is_some() && markers.content(Marker::Opened) == boot;
    let last_stop = match (markers.content(Marker::Clean), store_factory.fingerprint(number)) {
        (Some(then), Ok(now)) if now == then => LastStop::Clean,
        (None, Ok(_)) if is_same_boot => LastStop::Killed,
        _ => LastStop::Unknown,
    };
    // A check that is interrupted must be repeated.
    if last_stop == LastStop::Unknown {
        markers.remove(Marker::Opened).map_err(mark_error)?;
    }
    // Remove the clean-shutdown marker before anything is applied, so that a crash in this run is detected.
    markers.remove(Marker::Clean).map_err(mark_error)?;
    let opened = if is_marked { None } else { open_state(&store_factory, number, min_applied, last_stop, max_level)? };
    let (generation, view, record) = match opened {
        Some(opened) => opened,
        None => read_state(
            rebuild(host, &store_factory, &pointer, number, dir, log.purged(), snapshot.as_ref())?,
            max_level,
        )?,
    };
    // openraft would install a snapshot that is ahead of the state, even a damaged one, instead of using a whole log.
    if record.applied < snapshot_end && log.purged().is_none() {
        snapshots.withhold();
    }
    markers.remove(Marker::Damaged).map_err(mark_error)?;
    if let Some(boot) = boot {
        // Without the marker, the start after a crash only takes longer.
        let _ = markers.set(Marker::Opened, &boot);
    }
    let is_unchecked = last_stop.defers_check(&generation);
    if is_unchecked {
        log.request_compaction();
    }
    // Refuse to start if the Raft log was lost. A lost log shows as a state that has applied more entries than the log
    // contains.
    //
    // That can also happen harmlessly, when a snapshot was installed. So start anyway if the snapshot is at least as
    // new as the state, and the log still holds this node's Raft vote.
    if let Some(applied) = record.applied
        && record.applied > log.last()
        && (snapshot_end < record.applied || log.vote().is_none())
    {
        let last = log.last().map(|id| LogIndex(id.index));
        return Err(StartError::LogLost { dir: log_dir, last, applied: LogIndex(applied.index) });
    }
    let history = LogHistory::open(host.disk.clone(), &log_dir, record.applied);
    let hashes = HashHistory::default();
    if let Some(applied) = record.applied {
        hashes.push(LogIndex(applied.index), &view.tables().hash()?);
    }
    let applied_mark = AppliedMark::open(&*host.disk, &log_dir);
    let applied_mark = applied_mark.map_err(|source| StartError::Io {
        operation: "open the applied mark in",
        path: log_dir.clone(),
        source,
    })?;
    // After a crash the state lags by its write buffer, so only the mark shows that the log's end is missing.
    let held = log.last().max(snapshot_end).map_or(0, |id| id.index);
    if let Some(marked) = applied_mark.read().filter(|marked| marked.index > held) {
        return Err(StartError::LogEndLost { dir: log_dir, held, applied: marked.index });
    }
    // Tell the log which entries are known to be committed, so that openraft applies them during startup. These are the
    // entries in the snapshot, and those that this node applied before the restart.
    for committed in snapshot_end.into_iter().chain(applied_mark.read()) {
        log.raise_committed(committed);
    }
    discard_old_generations(&*store_factory, generation.number());

    let (publisher, published_view) = Publisher::new(view.clone());
    let inner = Arc::new(StateMachineInner {
        blocking: host.blocking,
        disk: host.disk.clone(),
        halt: halt.clone(),
        store_factory,
        pointer,
        markers,
        is_unchecked: is_unchecked.into(),
        applied_mark,
        snapshots,
        publisher,
        applied: AppliedState { generation, view, record }.into(),
        hashes,
        history,
        builder_context,
        max_level,
    });
    // If old log entries were deleted, Raft needs a snapshot in their place. Write one now if it is missing. openraft
    // would write it too, but would treat a failed write as fatal.
    if log.purged().is_some() && snapshot.is_none() {
        let frozen = inner.applied().generation.freeze()?;
        inner.write_snapshot(&*frozen).map_err(StartError::Snapshot)?;
    }
    Ok(Recovered { log, state: StateMachine(inner), view: published_view, halt })
}

type OpenedState = (Arc<Generation>, View, AppliedRecord);

/// Opens the state. Returns `None` if it must be rebuilt, which happens in two cases:
/// - The state is damaged.
/// - The state has not applied the log up to `min_applied`. It cannot catch up, because the log no longer has those
///   entries.
fn open_state(
    store_factory: &Arc<dyn StoreFactory>,
    number: u64,
    min_applied: Option<LogId>,
    last_stop: LastStop,
    max_level: u16,
) -> Result<Option<OpenedState>, StartError> {
    let opened = catch_store_panic(|| {
        let opened = read_state(Generation::open(store_factory.clone(), number)?, max_level)?;
        if last_stop != LastStop::Clean && !last_stop.defers_check(&opened.0) {
            verify_hash(&opened.1.tables())?;
        }
        Ok::<_, StartError>(opened)
    });
    match opened {
        Ok((_, _, record)) if record.applied < min_applied => {
            tracing::warn!(applied = ?record.applied, floor = ?min_applied, "the state is older than the log");
            Ok(None)
        }
        Ok(opened) => Ok(Some(opened)),
        Err(StartError::State(error)) if is_damage(&error) => {
            tracing::error!(error = causes(&error), generation = number, "the state is damaged");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Detects lost data in a store that was not closed cleanly. Computes the hash of all rows, and compares it with the
/// stored hash.
fn verify_hash(tables: &Tables<'_>) -> Result<(), StoreError> {
    if tables.compute_hash()? != tables.hash()? {
        let reason = "its stored hash does not match its rows".to_owned();
        return Err(StoreError::Corrupt { table: BOOKKEEPING, reason });
    }
    Ok(())
}

fn read_state(generation: Arc<Generation>, max_level: u16) -> Result<OpenedState, StartError> {
    // Check the level first, because data from a newer build could look like damage.
    let state = Tables::of(&*generation).meta()?.level;
    if state > max_level {
        return Err(StartError::Downgrade { state, program: max_level });
    }
    let view = View::load(generation.clone())?;
    let record = AppliedRecord::load(&*generation)?;
    Ok((generation, view, record))
}

fn rebuild(
    host: &Host,
    store_factory: &Arc<dyn StoreFactory>,
    pointer: &Path,
    number: u64,
    dir: &Path,
    purged: Option<LogId>,
    snapshot: Option<&(SnapshotMeta, SnapshotFile)>,
) -> Result<Arc<Generation>, StartError> {
    let snapshot = snapshot.filter(|(meta, _)| meta.last_log_id.is_some() && meta.last_log_id >= purged);
    let end = snapshot.and_then(|(meta, _)| meta.last_log_id);
    if let Some(purged) = purged.filter(|_| end.is_none()) {
        let lost = LogIndex(purged.index);
        return Err(StartError::StateLost { dir: dir.join("state"), snapshot: None, purged: lost });
    }
    let next = number.saturating_add(1);
    let restored = snapshot.map(|(_, file)| restore(store_factory, next, file, None));
    let generation = match (restored, purged) {
        (Some(Ok(generation)), _) => generation,
        (Some(Err(error)), Some(purged)) if error.is_damage() => {
            tracing::error!(error = causes(&error), "the snapshot is damaged too");
            let (dir, purged) = (dir.join("state"), LogIndex(purged.index));
            return Err(StartError::StateLost { dir, snapshot: end.map(|id| LogIndex(id.index)), purged });
        }
        (Some(Err(error)), _) if !error.is_damage() => return Err(StartError::Snapshot(error)),
        // The log has never been purged, so the state can be rebuilt without a snapshot.
        _ => {
            clear_generation(store_factory, next).map_err(StartError::Snapshot)?;
            Generation::open(store_factory.clone(), next)?
        }
    };
    set_current_generation(&*host.disk, pointer, &generation)?;
    match store_factory.set_aside(number) {
        Ok(aside) => tracing::warn!(aside = %aside.display(), "the unusable state was set aside"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(%error, "failed to set the unusable state aside"),
    }
    tracing::warn!(snapshot = ?end, "rebuilding the state from the last snapshot and the log");
    Ok(generation)
}

/// Deletes all copies (generations) of the state store except `current`. A failure only wastes disk space.
fn discard_old_generations(store_factory: &dyn StoreFactory, current: u64) {
    let others = store_factory.generations().unwrap_or_default().into_iter().filter(|number| *number != current);
    for number in others {
        if let Err(error) = store_factory.discard(number) {
            tracing::warn!(generation = number, %error, "failed to remove an old state");
        }
    }
}
