//! The Raft state machine. It is the only writer of the replicated state, and publishes a new read-only `View` of it
//! after each change.
//!
//! The changes of several log entries are written to the store in one batch, together with the id of the last of these
//! entries. The store is not synced to disk. That is safe because the Raft log is synced: after a power loss, the node
//! applies the missing entries again.
//!
//! Even a completely lost store can be rebuilt (see `recover`), because log entries are purged only after a snapshot on
//! disk covers them.

pub(crate) mod applied_record;
pub(crate) mod hash_history;
pub(crate) mod marker_files;
pub(crate) mod pointer;
pub(crate) mod state_hash_check;
pub(crate) mod store_factory;

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use flotilla_base::{
    LogIndex,
    codec::CodecError,
    store::{Store, StoreError},
};
use flotilla_runtime::{Blocking, Disk, Publisher};
use flotilla_state::{ApplyError, CommandBatch, Overlay, Tables, View, WaitsFor, apply_at_level};
use futures_util::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, OptionalSend,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    SnapshotError,
    disk_watch::watched,
    halt::Halt,
    log_check::history::LogHistory,
    log_store::applied_mark::AppliedMark,
    snapshot::{
        self, SnapshotFolder,
        builder::{SnapshotBuilder, SnapshotBuilderContext},
    },
    state_machine::{
        applied_record::AppliedRecord,
        hash_history::{HASH_INTERVAL, HashHistory},
        marker_files::{Marker, MarkerFiles, catch_store_panic},
        pointer::set_current_generation,
        store_factory::{Generation, StoreFactory},
    },
    types::{Entry, LogId, Replies, Snapshot, SnapshotFile, SnapshotMeta, StoredMembers, TypeConfig},
};

/// Maximum bytes of log entries applied in one store batch. This bounds the memory for the changes that are collected
/// until the batch is written.
const MAX_BATCH_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct StateMachine(pub(crate) Arc<StateMachineInner>);

pub(crate) struct StateMachineInner {
    pub blocking: Blocking,
    pub disk: Arc<dyn Disk>,
    pub halt: Halt,
    pub store_factory: Arc<dyn StoreFactory>,
    /// The path of the file that says which copy (generation) of the state store is current.
    pub pointer: PathBuf,
    pub markers: MarkerFiles,
    /// Whether the check of the rows after a crash is still due.
    pub is_unchecked: AtomicBool,
    pub applied_mark: AppliedMark,
    pub snapshots: SnapshotFolder,
    pub publisher: Publisher<View>,
    /// The state that results from the log entries applied so far. Async code may take this lock, but must do no disk
    /// I/O while holding it. Code on the blocking pool may do both.
    pub applied: Mutex<AppliedState>,
    pub hashes: HashHistory,
    pub history: LogHistory,
    pub builder_context: SnapshotBuilderContext,
    /// The highest level that this build supports.
    pub max_level: u16,
}

pub(crate) struct AppliedState {
    pub generation: Arc<Generation>,
    pub view: View,
    pub record: AppliedRecord,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyFailure {
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("the state store failed")]
    Store(#[from] StoreError),
    #[error("failed to encode the record of the last applied entry")]
    Record(#[from] CodecError),
}

impl StateMachineInner {
    pub(crate) fn applied(&self) -> MutexGuard<'_, AppliedState> {
        self.applied.lock()
    }

    /// Syncs the state to disk and marks it as cleanly closed. Nothing may be applied afterwards. Does blocking I/O.
    pub(crate) fn close(&self) -> Result<(), StoreError> {
        if self.history.is_unsaved() {
            self.history.save();
        }
        let applied = self.applied();
        applied.generation.make_durable()?;
        // After a disk error, the next start must check the state.
        if self.halt.is_disk_error() {
            let _ = self.markers.remove(Marker::Opened);
            return Ok(());
        }
        if self.is_unchecked.load(Ordering::Relaxed) {
            return Ok(());
        }
        let operation = "mark the state as cleanly closed";
        let fingerprint = self.store_factory.fingerprint(applied.generation.number());
        let marked = fingerprint.and_then(|fingerprint| self.markers.set(Marker::Clean, &fingerprint));
        marked.map_err(|source| StoreError::Io { operation, source })
    }

    /// Records in the `applied_mark` file that the log has been applied up to the end of `entries`. This keeps the node
    /// from serving an older state after a restart. Call it before clients can see the effect of the entries.
    fn mark_applied(&self, entries: &[Entry]) -> Result<(), StoreError> {
        let Some(last) = entries.last() else { return Ok(()) };
        // Sync the file to disk only if an entry revokes something, for example by blocking an image or moving a tag. A
        // power loss must not undo such a change. Syncing every time would double the cost of each change.
        //
        // A cluster of one node never needs the sync, because it replays its whole log at startup.
        let is_alone = self.applied().record.members.membership().nodes().count() <= 1;
        let sync = !is_alone && entries.iter().any(is_obeyed_at_once);
        let operation = "record how far the log is applied";
        self.applied_mark.write(last.log_id, sync).map_err(|source| StoreError::Io { operation, source })
    }

    fn install(&self, meta: &SnapshotMeta, file: &SnapshotFile) -> Result<(), SnapshotError> {
        let mut applied = self.applied();
        let generation = restore(&self.store_factory, applied.generation.number().saturating_add(1), file, Some(meta))?;
        // Refuse a state with a higher level, because this build would apply later entries differently from the other
        // nodes.
        let state = Tables::of(&*generation).meta()?.level;
        if state > self.max_level {
            return Err(SnapshotError::Newer { state, program: self.max_level });
        }
        // Save the snapshot first, and only then switch to the new state. The new state includes entries that are not
        // in this node's log. If the node crashed after the switch without a saved snapshot, the next start would
        // conclude that those entries were lost.
        self.snapshots.store_copy(meta, &*file.0)?;
        set_current_generation(&*self.disk, &self.pointer, &generation)?;
        let view = View::load(generation.clone())?;
        let record = AppliedRecord { applied: meta.last_log_id, members: meta.last_membership.clone() };
        if let Some(end) = meta.last_log_id {
            self.hashes.push(LogIndex(end.index), &view.tables().hash()?);
            self.history.record_snapshot(end);
        }
        applied.generation.supersede();
        *applied = AppliedState { generation, view: view.clone(), record };
        self.publisher.publish(view);
        Ok(())
    }
}

fn is_obeyed_at_once(entry: &Entry) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else { return false };
    let batch = CommandBatch::decode(&proposal.0);
    batch
        .is_ok_and(|batch| batch.commands.iter().any(|command| command.op.properties().waits_for == WaitsFor::AllNodes))
}

/// Loads a snapshot into a new state store, and syncs that store to disk. `number` identifies the new store. The node
/// does not switch to it yet.
pub(crate) fn restore(
    store_factory: &Arc<dyn StoreFactory>,
    number: u64,
    file: &SnapshotFile,
    expected: Option<&SnapshotMeta>,
) -> Result<Arc<Generation>, SnapshotError> {
    clear_generation(store_factory, number)?;
    let generation = Generation::open(store_factory.clone(), number)?;
    let meta = snapshot::load(&*file.0, &*generation).inspect_err(|_| generation.supersede())?;
    if expected.is_some_and(|expected| *expected != meta) {
        return Err(SnapshotError::Damaged("it is not the one that was announced"));
    }
    Ok(generation)
}

/// Deletes the state store that is identified by `number`, if it exists. It may be left over from an interrupted
/// attempt to create it.
pub(crate) fn clear_generation(store_factory: &Arc<dyn StoreFactory>, number: u64) -> Result<(), SnapshotError> {
    let io = |source| SnapshotError::Io { operation: "clear the folder for", path: PathBuf::from("the state"), source };
    if store_factory.generations().map_err(io)?.contains(&number) {
        store_factory.discard(number).map_err(io)?;
    }
    Ok(())
}

impl AppliedState {
    fn apply_entries(
        &mut self,
        entries: Vec<Entry>,
        publisher: &Publisher<View>,
        hashes: &HashHistory,
        max_level: u16,
    ) -> Result<Vec<Replies>, ApplyFailure> {
        let mut replies = Vec::with_capacity(entries.len());
        let mut entries = entries.into_iter().peekable();
        while entries.peek().is_some() {
            let mut run = Vec::new();
            let mut run_bytes = 0;
            while run_bytes < MAX_BATCH_BYTES
                && let Some(entry) = entries.next()
            {
                run_bytes += match &entry.payload {
                    EntryPayload::Normal(proposal) => proposal.0.len(),
                    _ => 0,
                };
                let ends_here = entry.log_id.index.is_multiple_of(HASH_INTERVAL);
                run.push(entry);
                if ends_here {
                    break;
                }
            }
            replies.extend(self.apply_batch(run, hashes, max_level)?);
            publisher.publish(self.view.clone());
        }
        Ok(replies)
    }

    /// Applies `entries` atomically, in one store batch.
    fn apply_batch(
        &mut self,
        entries: Vec<Entry>,
        hashes: &HashHistory,
        max_level: u16,
    ) -> Result<Vec<Replies>, ApplyFailure> {
        let mut replies = Vec::with_capacity(entries.len());
        let mut record = self.record.clone();
        let mut overlay = Overlay::over(&*self.generation)?;
        for entry in entries {
            record.applied = Some(entry.log_id);
            replies.push(match entry.payload {
                EntryPayload::Blank => Replies::default(),
                EntryPayload::Normal(proposal) => Replies(apply_at_level(&mut overlay, &proposal.0, max_level)?),
                EntryPayload::Membership(members) => {
                    record.members = StoredMembers::new(Some(entry.log_id), members);
                    Replies::default()
                }
            });
        }
        let index = LogIndex(record.applied.map_or(0, |id| id.index));
        let (batch, changes, hash) = overlay.finish(index, Some(record.encode()?));
        self.generation.write(batch)?;
        self.view = self.view.after(index, changes)?;
        self.record = record;
        hashes.push(index, &hash);
        Ok(replies)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;
    type SnapshotData = SnapshotFile;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembers)> {
        let applied = self.0.applied();
        Ok((applied.record.applied, applied.record.members.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<Entry>, Vec<_>) = entries.try_collect().await?;
        let inner = self.0.clone();
        let done = watched(self.0.blocking, &self.0.halt, move || {
            inner.mark_applied(&entries)?;
            inner.history.record(&entries);
            let done = catch_store_panic(|| {
                let mut applied = inner.applied();
                let level = applied.view.meta.level;
                let replies = applied.apply_entries(entries, &inner.publisher, &inner.hashes, inner.max_level)?;
                if applied.view.meta.level != level {
                    set_current_generation(&*inner.disk, &inner.pointer, &applied.generation)?;
                }
                Ok(replies)
            });
            if let Err(ApplyFailure::Store(error) | ApplyFailure::Apply(ApplyError::Store(error))) = &done {
                inner.markers.mark_if_damaged(error);
            }
            done
        });
        let replies = done.await.inspect_err(|failure| self.0.halt.set(failure)).map_err(io::Error::other)?;
        for (responder, replies) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let inner = self.0.clone();
        // Take the read-only view of the state now. openraft expects the snapshot to hold exactly the entries applied
        // before this call, and it may apply more before the snapshot is built.
        let frozen = self.0.blocking.run(move || inner.applied().generation.freeze()).await;
        SnapshotBuilder::new(self.0.clone(), frozen)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let (inner, own) = (self.0.clone(), meta.clone());
        let done = self.0.blocking.run(move || catch_store_panic(|| inner.install(&own, &snapshot))).await;
        done.inspect_err(|error| self.0.halt.set(error)).map_err(io::Error::other)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let inner = self.0.clone();
        let current = self.0.blocking.run(move || inner.snapshots.for_sending()).await;
        Ok(current.map(|(meta, file)| Snapshot { meta, snapshot: file }))
    }
}
