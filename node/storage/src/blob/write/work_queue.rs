//! A bounded queue of bytes with a single worker, which runs in the blocking pool while the queue is not empty.
//!
//! A blob writer feeds the same bytes into two queues: one writes them and one hashes them. Writing and hashing thus
//! run in parallel, and the caller waits only when a queue is full.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
};

use flotilla_runtime::{Blocking, Host};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::blob::{StorageError, integrity::pieces::BlobChunk};

/// Maximum bytes in a queue. A writer waits while the queue is full, and is woken when it is half empty.
///
/// This is also the memory limit per writer, so 32 concurrent fills take 64 MiB. Each writer has two queues, for
/// writing and for hashing, but both refer to the same buffers.
const MAX_QUEUED_BYTES: usize = 2 << 20;
/// Maximum number of chunks in a queue. Limiting the bytes is not enough, because a tiny chunk may keep a large network
/// buffer allocated.
const MAX_QUEUED_CHUNKS: usize = 256;
/// Maximum length of one queued chunk. Callers split longer input, because one huge chunk could exceed the queue's size
/// limit by itself.
pub(in crate::blob) const MAX_CHUNK_BYTES: usize = 256 << 10;
/// [`WorkQueue::push_batched`] starts the worker at this many chunks, even if they are small.
const BATCH_CHUNKS: usize = 16;

pub(in crate::blob) trait Worker: Send + 'static {
    /// Processes one chunk.
    ///
    /// # Errors
    /// Fails if the chunk cannot be processed, for example on a disk error. The queue then accepts no more chunks.
    fn process(&mut self, part: &BlobChunk) -> Result<(), StorageError>;
}

pub(in crate::blob) struct WorkQueue<W> {
    shared: Arc<Shared<W>>,
    host: Host,
}

struct Shared<W> {
    state: Mutex<State<W>>,
    /// Wakes the task that feeds the queue. That task is the only waiter, so no other task can take its notification.
    progress: Notify,
    panic_error: StorageError,
}

/// Fails the queue if it is dropped during a panic, so that the writer does not wait forever for a dead worker.
struct PanicGuard<W>(Arc<Shared<W>>);

impl<W> Drop for PanicGuard<W> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.lock().failed = Some(self.0.panic_error.clone());
            self.0.progress.notify_one();
        }
    }
}

struct State<W> {
    queue: VecDeque<BlobChunk>,
    /// Bytes that are queued or being processed.
    bytes: usize,
    /// The idle worker, or `None` while it is running.
    worker: Option<W>,
    failed: Option<StorageError>,
    /// Whether the writer has closed the queue, so that remaining chunks are discarded.
    closed: bool,
}

impl<W> Shared<W> {
    fn lock(&self) -> MutexGuard<'_, State<W>> {
        self.state.lock()
    }
}

impl<W: Worker> WorkQueue<W> {
    /// Creates an empty queue. It fails with `panic_error` if the worker panics.
    pub(in crate::blob) fn new(host: Host, worker: W, panic_error: StorageError) -> Self {
        let state = State { queue: VecDeque::new(), bytes: 0, worker: Some(worker), failed: None, closed: false };
        Self { shared: Arc::new(Shared { state: Mutex::new(state), progress: Notify::new(), panic_error }), host }
    }

    /// Waits until the queue has room for one chunk. Cancel safe.
    ///
    /// # Errors
    /// Returns the worker's error if it has failed.
    pub(in crate::blob) async fn wait_for_room(&self) -> Result<(), StorageError> {
        loop {
            {
                let state = self.shared.lock();
                if let Some(error) = &state.failed {
                    return Err(error.clone());
                }
                let fits = state.bytes + MAX_CHUNK_BYTES <= MAX_QUEUED_BYTES && state.queue.len() < MAX_QUEUED_CHUNKS;
                if fits || state.bytes == 0 {
                    return Ok(());
                }
            }
            self.shared.progress.notified().await;
        }
    }

    /// Queues a chunk of at most `MAX_CHUNK_BYTES`, and starts the worker if it is idle. Call
    /// [`WorkQueue::wait_for_room`] first.
    pub(in crate::blob) fn push(&self, part: BlobChunk) {
        self.push_batched(part);
        self.start();
    }

    /// Like [`WorkQueue::push`], but leaves an idle worker alone until a batch is queued or the caller waits for it.
    /// Waking a thread costs more than hashing a small chunk.
    pub(in crate::blob) fn push_batched(&self, part: BlobChunk) {
        let is_batch = {
            let mut state = self.shared.lock();
            state.bytes += part.bytes().len();
            state.queue.push_back(part);
            state.bytes >= MAX_CHUNK_BYTES || state.queue.len() >= BATCH_CHUNKS
        };
        if is_batch {
            self.start();
        }
    }

    /// Starts the worker if it is idle and chunks are queued.
    fn start(&self) {
        let worker = {
            let mut state = self.shared.lock();
            if state.queue.is_empty() { None } else { state.worker.take() }
        };
        let Some(mut worker) = worker else { return };
        let (shared, blocking) = (self.shared.clone(), self.host.blocking);
        let work = blocking.run(move || {
            let panic_guard = PanicGuard(shared.clone());
            if drain(&panic_guard.0, &mut worker) {
                shared.park(worker);
            }
        });
        if matches!(blocking, Blocking::Pool) {
            // The first poll hands the work to the pool, where it finishes on its own. A task that awaited it would
            // cost two more wake-ups, and on a slow link the worker starts once for every chunk.
            let _ = pin!(work).poll(&mut Context::from_waker(Waker::noop()));
        } else {
            // A simulation does the work in a task, so that it can freeze or kill the node in between.
            self.host.tasks.spawn_for_request("blob lane", work);
        }
    }

    /// Waits until all queued chunks are processed. Cancel safe.
    ///
    /// # Errors
    /// Returns the worker's error if it has failed.
    pub(in crate::blob) async fn wait_idle(&self) -> Result<(), StorageError> {
        self.start();
        loop {
            {
                let state = self.shared.lock();
                if let Some(error) = &state.failed {
                    return Err(error.clone());
                }
                if state.queue.is_empty() && state.worker.is_some() {
                    return Ok(());
                }
            }
            self.shared.progress.notified().await;
        }
    }

    /// Waits until all queued chunks are processed, then takes the worker out of the queue. Does not yield if the
    /// worker is already idle.
    ///
    /// # Errors
    /// Same as [`WorkQueue::wait_idle`].
    pub(in crate::blob) async fn finish(&self) -> Result<W, StorageError> {
        loop {
            self.wait_idle().await?;
            if let Some(worker) = self.shared.lock().worker.take() {
                return Ok(worker);
            }
        }
    }

    /// Discards the queued chunks. A running worker stops after its current chunk.
    pub(in crate::blob) fn close(&self) {
        let idle = {
            let mut state = self.shared.lock();
            state.closed = true;
            state.queue.clear();
            state.worker.take()
        };
        // Drop the worker only after releasing the lock. Its destructor may take other locks, for example to release
        // reserved disk space.
        drop(idle);
    }
}

impl<W: Worker> Shared<W> {
    /// Hands the worker back to the queue, where it waits for more work. If chunks have arrived in the meantime, the
    /// worker processes them first.
    fn park(&self, worker: W) {
        let mut worker = Some(worker);
        loop {
            {
                let mut state = self.lock();
                if state.closed {
                    break;
                }
                if state.queue.is_empty() {
                    state.worker = worker.take();
                    break;
                }
            }
            let Some(again) = worker.as_mut() else { break };
            if !drain(self, again) {
                break;
            }
        }
        self.progress.notify_one();
    }
}

/// Processes chunks until the queue is empty. Returns `false` if the worker failed.
fn drain<W: Worker>(shared: &Shared<W>, worker: &mut W) -> bool {
    loop {
        // Pop in a separate statement, so that the lock is released before the chunk is processed.
        let part = shared.lock().queue.pop_front();
        let Some(part) = part else { return true };
        let outcome = worker.process(&part);
        let mut state = shared.lock();
        state.bytes -= part.bytes().len().min(state.bytes);
        // Wake the task that fills the queue only once the queue is half empty. Waking it after every chunk would be
        // wasteful, because a thread switch costs as much as hashing several kilobytes.
        let wake = state.bytes <= MAX_QUEUED_BYTES / 2;
        if let Err(error) = outcome {
            state.queue.clear();
            state.failed = Some(error);
        }
        let failed = state.failed.is_some();
        drop(state);
        if wake || failed {
            shared.progress.notify_one();
        }
        if failed {
            return false;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;

    use super::*;

    struct Gated(mpsc::Receiver<()>, Vec<u8>);

    impl Worker for Gated {
        fn process(&mut self, part: &BlobChunk) -> Result<(), StorageError> {
            self.0.recv().unwrap();
            self.1.extend_from_slice(part.bytes());
            Ok(())
        }
    }

    fn panic_error() -> StorageError {
        StorageError::Abandoned { digest: flotilla_oci::Digest::Sha256([0; 32]) }
    }

    #[tokio::test]
    async fn a_worker_that_panics_fails_the_queue() {
        let (gate, gated) = mpsc::channel();
        let lane = WorkQueue::new(Host::system(), Gated(gated, Vec::new()), panic_error());
        drop(gate);
        lane.push(Bytes::from("x").into());
        assert!(lane.finish().await.is_err());
        assert!(lane.wait_for_room().await.is_err());
    }

    #[tokio::test]
    async fn small_chunks_start_the_worker_only_as_a_batch_or_at_the_end() {
        for chunks in [BATCH_CHUNKS - 1, BATCH_CHUNKS] {
            let (gate, gated) = mpsc::channel();
            let lane = WorkQueue::new(Host::system(), Gated(gated, Vec::new()), panic_error());
            (0..chunks).for_each(|_| lane.push_batched(Bytes::from("x").into()));
            assert_eq!(lane.shared.lock().worker.is_none(), chunks == BATCH_CHUNKS);
            (0..chunks).for_each(|_| gate.send(()).unwrap());
            assert_eq!(lane.finish().await.unwrap().1.len(), chunks);
        }
    }

    #[tokio::test]
    async fn the_queue_is_bounded_and_keeps_its_order() {
        let (gate, gated) = mpsc::channel();
        let lane = WorkQueue::new(Host::system(), Gated(gated, Vec::new()), panic_error());
        let mut sent = 0u8;
        while tokio::select! { biased; wait_for_room = lane.wait_for_room() => wait_for_room.is_ok(), () = std::future::ready(()) => false }
        {
            lane.push(Bytes::from(vec![sent; MAX_CHUNK_BYTES]).into());
            sent += 1;
        }
        assert_eq!(
            usize::from(sent) * MAX_CHUNK_BYTES,
            MAX_QUEUED_BYTES,
            "the queue must accept exactly its limit while the worker is blocked"
        );
        for _ in 0..sent {
            gate.send(()).unwrap();
        }
        let worker = lane.finish().await.unwrap();
        assert!(worker.1.is_sorted() && worker.1.len() == MAX_QUEUED_BYTES);
    }
}
