//! The Raft state machine: the only writer of the replicated state, and the only publisher of the view.
//!
//! Each group of entries is written to the store in one batch, together with the id of its last entry. The store is not
//! synced, because the log is. After a power loss the log is replayed from the store's last applied entry. The log is
//! only purged up to a snapshot on disk, so a lost store can be rebuilt (see `recover`).

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flotilla_base::{
    LogIndex, codec,
    codec::CodecError,
    store::{Store, StoreError},
};
use flotilla_runtime::{Blocking, Disk, Publisher, write_file};
use flotilla_state::{ApplyError, CommandBatch, Overlay, Tables, View, apply_speaking};
use openraft::{EntryPayload, OptionalSend, storage::RaftStateMachine};

use crate::{
    SnapshotError,
    applied_mark::AppliedMark,
    builder::Builder,
    halt::Halt,
    hashes::{EVERY, Hashes},
    home::{Generation, Home},
    marks::{Mark, Marks, caught},
    record::Record,
    snapshot::{self, Folder},
    types::{
        Entry, LogId, Members, Replies, Snapshot, SnapshotFile, SnapshotMeta, StorageError, StorageIoError, TypeConfig,
    },
};

pub(crate) const POINTER_FORMAT: u8 = 1;
/// Maximum bytes of log entries applied in one store batch. This bounds the memory of the overlay.
const RUN_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct StateMachine(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub blocking: Blocking,
    pub disk: Arc<dyn Disk>,
    pub halt: Halt,
    pub home: Arc<dyn Home>,
    /// The path of the file that names the current generation.
    pub pointer: PathBuf,
    pub marks: Marks,
    pub applied_mark: AppliedMark,
    pub snapshots: Folder,
    pub publisher: Publisher<View>,
    /// The applied state. The lock is held across disk I/O only on the blocking pool.
    pub applied: Mutex<Applied>,
    pub hashes: Hashes,
    pub builder: crate::builder::Control,
    /// The highest cluster level that this build can apply.
    pub speaks: u16,
}

pub(crate) struct Applied {
    pub generation: Arc<Generation>,
    pub view: View,
    pub record: Record,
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

impl Inner {
    // Ignoring poisoning is safe: only a panic in the store can leave this inconsistent, and the next batch then starts
    // from the store's own record.
    pub(crate) fn applied(&self) -> MutexGuard<'_, Applied> {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Syncs the state to disk and marks it as cleanly closed. Blocks. Nothing may be applied afterwards.
    pub(crate) fn close(&self) -> Result<(), StoreError> {
        let applied = self.applied();
        applied.generation.durable()?;
        let operation = "mark the state as cleanly closed";
        let fingerprint = self.home.fingerprint(applied.generation.number());
        let marked = fingerprint.and_then(|fingerprint| self.marks.set(Mark::Clean, &fingerprint));
        marked.map_err(|source| StoreError::Io { operation, source })
    }

    /// Records the last of `entries` as applied, before any client can see their effect.
    fn mark_applied(&self, entries: &[Entry]) -> Result<(), StoreError> {
        let Some(last) = entries.last() else { return Ok(()) };
        // Syncing for every entry would double the cost of a change. Sync only for entries that revoke something, such
        // as a block or a moved tag. A single node never syncs here, because it replays its whole log anyway.
        let is_alone = self.applied().record.members.membership().nodes().count() <= 1;
        let sync = !is_alone && entries.iter().any(is_obeyed_at_once);
        let operation = "record how far the log is applied";
        self.applied_mark.write(last.log_id, sync).map_err(|source| StoreError::Io { operation, source })
    }

    fn install(&self, meta: &SnapshotMeta, file: &SnapshotFile) -> Result<(), SnapshotError> {
        let mut applied = self.applied();
        let generation = restore(&self.home, applied.generation.number().saturating_add(1), file, Some(meta))?;
        // Refuse a newer state, because this build would apply later entries differently from the other nodes
        // (invariant 18).
        let state = Tables::of(&*generation).meta()?.cluster_version;
        if state > self.speaks {
            return Err(SnapshotError::Newer { state, program: self.speaks });
        }
        // Store the snapshot before switching the pointer. A state without its snapshot would look like a lost log at
        // the next start.
        self.snapshots.keep(meta, &*file.0)?;
        point(&*self.disk, &self.pointer, generation.number())?;
        let view = View::load(generation.clone())?;
        let record = Record { applied: meta.last_log_id, members: meta.last_membership.clone() };
        if let Some(end) = meta.last_log_id {
            self.hashes.push(LogIndex(end.index), &view.tables().hash()?);
        }
        applied.generation.supersede();
        *applied = Applied { generation, view: view.clone(), record };
        self.publisher.publish(view);
        Ok(())
    }
}

fn is_obeyed_at_once(entry: &Entry) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else { return false };
    let batch = CommandBatch::decode(&proposal.0);
    batch.is_ok_and(|batch| batch.commands.iter().any(|command| command.op.properties().is_obeyed_at_once))
}

/// Creates and syncs a new generation with the rows of a snapshot. It does not make that generation current.
pub(crate) fn restore(
    home: &Arc<dyn Home>,
    number: u64,
    file: &SnapshotFile,
    expected: Option<&SnapshotMeta>,
) -> Result<Arc<Generation>, SnapshotError> {
    vacate(home, number)?;
    let generation = Generation::open(home.clone(), number)?;
    let meta = snapshot::load(&*file.0, &*generation)?;
    if expected.is_some_and(|expected| *expected != meta) {
        return Err(SnapshotError::Damaged("it is not the one that was announced"));
    }
    Ok(generation)
}

/// Removes anything that an earlier attempt left of this generation.
pub(crate) fn vacate(home: &Arc<dyn Home>, number: u64) -> Result<(), SnapshotError> {
    let io = |source| SnapshotError::Io { operation: "clear the folder for", path: PathBuf::from("the state"), source };
    if home.generations().map_err(io)?.contains(&number) {
        home.discard(number).map_err(io)?;
    }
    Ok(())
}

/// Makes `number` the current generation.
pub(crate) fn point(disk: &dyn Disk, pointer: &std::path::Path, number: u64) -> Result<(), SnapshotError> {
    let content = codec::encode(POINTER_FORMAT, &number)?;
    let io = |source| SnapshotError::Io { operation: "write", path: pointer.to_owned(), source };
    write_file(disk, pointer, &content).map_err(io)
}

impl Applied {
    fn run(
        &mut self,
        entries: Vec<Entry>,
        publisher: &Publisher<View>,
        hashes: &Hashes,
        speaks: u16,
    ) -> Result<Vec<Replies>, ApplyFailure> {
        let mut replies = Vec::with_capacity(entries.len());
        let mut entries = entries.into_iter().peekable();
        while entries.peek().is_some() {
            let mut run = Vec::new();
            let mut run_bytes = 0;
            while run_bytes < RUN_BYTES
                && let Some(entry) = entries.next()
            {
                run_bytes += match &entry.payload {
                    EntryPayload::Normal(proposal) => proposal.0.len(),
                    _ => 0,
                };
                let ends_here = entry.log_id.index.is_multiple_of(EVERY);
                run.push(entry);
                if ends_here {
                    break;
                }
            }
            replies.extend(self.batch(run, hashes, speaks)?);
            publisher.publish(self.view.clone());
        }
        Ok(replies)
    }

    /// Applies `entries` atomically, in one store batch.
    fn batch(&mut self, entries: Vec<Entry>, hashes: &Hashes, speaks: u16) -> Result<Vec<Replies>, ApplyFailure> {
        let mut replies = Vec::with_capacity(entries.len());
        let mut record = self.record.clone();
        let mut overlay = Overlay::over(&*self.generation)?;
        for entry in entries {
            record.applied = Some(entry.log_id);
            replies.push(match entry.payload {
                EntryPayload::Blank => Replies::default(),
                EntryPayload::Normal(proposal) => Replies(apply_speaking(&mut overlay, &proposal.0, speaks)?),
                EntryPayload::Membership(members) => {
                    record.members = Members::new(Some(entry.log_id), members);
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
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Members), StorageError> {
        let applied = self.0.applied();
        Ok((applied.record.applied, applied.record.members.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Replies>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let inner = self.0.clone();
        let last = entries.last().map(|entry| entry.log_id).unwrap_or_default();
        let done = self.0.blocking.run(move || {
            inner.mark_applied(&entries)?;
            let done = caught(|| inner.applied().run(entries, &inner.publisher, &inner.hashes, inner.speaks));
            if let Err(ApplyFailure::Store(error) | ApplyFailure::Apply(ApplyError::Store(error))) = &done {
                inner.marks.note(error);
            }
            done
        });
        done.await.map_err(|failure| {
            self.0.halt.set(&failure);
            StorageIoError::apply(last, &failure).into()
        })
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let inner = self.0.clone();
        // Freeze the state here, not when the snapshot is built, because openraft relies on the order of applies and
        // snapshots.
        let frozen = self.0.blocking.run(move || inner.applied().generation.freeze()).await;
        Builder::new(self.0.clone(), frozen)
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        let inner = self.0.clone();
        let file = self.0.blocking.run(move || inner.snapshots.receive()).await;
        file.map(Box::new).map_err(|error| StorageIoError::write_snapshot(None, &error).into())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Box<SnapshotFile>) -> Result<(), StorageError> {
        let (inner, own) = (self.0.clone(), meta.clone());
        let done = self.0.blocking.run(move || caught(|| inner.install(&own, &snapshot))).await;
        done.map_err(|error| {
            self.0.halt.set(&error);
            StorageIoError::write_snapshot(Some(meta.signature()), &error).into()
        })
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let inner = self.0.clone();
        let current = self.0.blocking.run(move || inner.snapshots.current()).await;
        match current {
            Ok(current) => Ok(current.map(|(meta, file)| Snapshot { meta, snapshot: Box::new(file) })),
            Err(error) => {
                self.0.halt.set(&error);
                Err(StorageIoError::read_snapshot(None, &error).into())
            }
        }
    }
}
