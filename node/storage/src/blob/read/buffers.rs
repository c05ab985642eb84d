//! Manages the memory of the chunks that blob readers return.
//!
//! Buffers of 256 KiB and 1 MiB are reused. A new one would have to be cleared and would cause page faults, which takes
//! longer than reading the data.
//!
//! The total size of large chunks is limited by a budget that all readers share. Otherwise stalled clients, which never
//! release their chunks, could use up the memory.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::blob::integrity::pieces::PIECE_BYTES;

/// Chunks up to this size do not count against the shared memory budget. Every reader can therefore continue with small
/// chunks when the budget is used up.
pub(in crate::blob) const SMALL_BYTES: u64 = 32 << 10;
/// Maximum total size of the large chunks that all readers have in memory. It is enough for about sixty clients at full
/// speed. Further clients get small chunks. That costs them little, because the network is the bottleneck by then.
const BUDGET_BYTES: usize = 128 << 20;
/// Total memory for caching the last bytes written to each partial blob, so that followers need no disk read.
const TAILS_BYTES: usize = 32 << 20;
/// Maximum number of idle buffers of each size. Sending a blob to another node may free this many at once.
const IDLE_BUFFERS: usize = 24;
/// Reads of this length use a pooled buffer, and longer ones use a pooled buffer for a whole piece. Shorter reads
/// allocate a buffer of their own length.
const MEDIUM_BYTES: usize = 256 << 10;

#[derive(Clone)]
pub(in crate::blob) struct BufferPool(Arc<Shared>);

struct Shared {
    idle_medium: Mutex<Vec<Vec<u8>>>,
    idle_pieces: Mutex<Vec<Vec<u8>>>,
    /// Each reader that has been fast holds a clone.
    fast_readers: Arc<()>,
    chunks: Budget,
    tails: Budget,
}

/// A shared count of the bytes that can still be reserved.
#[derive(Clone)]
struct Budget(Arc<AtomicUsize>);

impl Budget {
    fn of(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let taken = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes));
        taken.is_ok().then(|| Reservation { bytes, budget: self.clone() })
    }
}

impl BufferPool {
    pub(in crate::blob) fn free_idle(&self) {
        self.0.idle_medium.lock().clear();
        self.0.idle_pieces.lock().clear();
    }
}

impl Default for BufferPool {
    fn default() -> Self {
        let (chunks, tails) = (Budget::of(BUDGET_BYTES), Budget::of(TAILS_BYTES));
        let (idle_medium, idle_pieces) = (Mutex::default(), Mutex::default());
        Self(Arc::new(Shared { idle_medium, idle_pieces, fast_readers: Arc::default(), chunks, tails }))
    }
}

/// Bytes reserved from a [`Budget`]. Dropping the reservation returns them.
pub(in crate::blob) struct Reservation {
    bytes: usize,
    budget: Budget,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

/// Counts the chunks that one reader currently has in memory. This includes the chunks that are waiting to be sent, and
/// the chunk that was read ahead.
#[derive(Default)]
pub(in crate::blob) struct ChunkCounter(Arc<AtomicUsize>);

impl ChunkCounter {
    pub(in crate::blob) fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(in crate::blob) fn track(&self, reservation: Option<Reservation>) -> ChunkGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        ChunkGuard { live_chunks: self.0.clone(), _reservation: reservation }
    }
}

/// Accounts for one chunk while a client holds it. The guard is dropped together with the chunk. It then lowers the
/// reader's count of live chunks, and returns the chunk's memory to the shared budget.
pub(in crate::blob) struct ChunkGuard {
    live_chunks: Arc<AtomicUsize>,
    _reservation: Option<Reservation>,
}

impl Drop for ChunkGuard {
    fn drop(&mut self) {
        self.live_chunks.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ChunkGuard {
    /// Returns `bytes` with this guard attached. The chunk then counts as in use until the returned bytes are dropped.
    pub(in crate::blob) fn attach_to(self, bytes: Bytes) -> Bytes {
        struct GuardedBytes(Bytes, #[expect(dead_code, reason = "only held to be dropped with the bytes")] ChunkGuard);
        impl AsRef<[u8]> for GuardedBytes {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(GuardedBytes(bytes, self))
    }
}

/// A read buffer. A buffer from the pool goes back to the pool when it is dropped. Converting it to `Bytes` delays that
/// until the last clone of the `Bytes` is dropped.
pub(in crate::blob) struct Buffer {
    bytes: Vec<u8>,
    part: Range<usize>,
    pool: BufferPool,
    guard: Option<ChunkGuard>,
}

impl BufferPool {
    /// Reserves memory for a chunk of `len` bytes, which must be more than [`SMALL_BYTES`]. Returns `None` if the
    /// memory budget for chunks is used up.
    pub(in crate::blob) fn reserve(&self, len: u64) -> Option<Reservation> {
        let bytes = usize::try_from(len).ok()?;
        let bytes = if bytes > MEDIUM_BYTES { PIECE_BYTES as usize } else { bytes };
        self.0.chunks.reserve(bytes)
    }

    /// Reserves memory for caching the last `len` bytes written to a partial blob. Returns `None` if the memory for
    /// such caching is used up.
    pub(in crate::blob) fn reserve_tail(&self, len: usize) -> Option<Reservation> {
        self.0.tails.reserve(len)
    }

    /// Returns a buffer of `len` bytes with arbitrary content. `len` must not exceed one piece.
    pub(in crate::blob) fn get(&self, len: usize) -> Buffer {
        let mut bytes = self.idle(len).and_then(|idle| idle.lock().pop()).unwrap_or_default();
        if bytes.len() < len {
            // `Vec::resize` would write one byte at a time, because this crate is optimised for size.
            bytes = vec![0; if len > MEDIUM_BYTES { len.max(PIECE_BYTES as usize) } else { len }];
        }
        Buffer { bytes, part: 0..len, pool: self.clone(), guard: None }
    }

    /// Returns the idle buffers for reads of `len` bytes, or `None` if such buffers are not reused.
    fn idle(&self, len: usize) -> Option<&Mutex<Vec<Vec<u8>>>> {
        match len {
            ..MEDIUM_BYTES => None,
            MEDIUM_BYTES => Some(&self.0.idle_medium),
            _ => Some(&self.0.idle_pieces),
        }
    }

    /// Counts a reader as fast for as long as it keeps `token`, and returns the number of fast readers.
    pub(in crate::blob) fn count_fast_reader(&self, token: &mut Option<Arc<()>>) -> usize {
        Arc::strong_count(token.get_or_insert_with(|| self.0.fast_readers.clone())) - 1
    }
}

impl Buffer {
    pub(in crate::blob) fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.part.clone()]
    }

    /// Converts the range `part` of this buffer into `Bytes`. `guard` is dropped only when the last clone of those
    /// `Bytes` is dropped.
    pub(in crate::blob) fn into_bytes(mut self, part: Range<usize>, guard: ChunkGuard) -> Bytes {
        if self.bytes.len() > MEDIUM_BYTES && part.len() <= MEDIUM_BYTES {
            // Copy a short range, so that it does not keep a piece-sized buffer alive.
            let mut short = self.pool.get(part.len());
            short.as_mut().copy_from_slice(&self.bytes[part.clone()]);
            return short.into_bytes(0..part.len(), guard);
        }
        self.part = part;
        self.guard = Some(guard);
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.part.clone()]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(idle) = self.pool.idle(self.bytes.len()) {
            let mut idle = idle.lock();
            if idle.len() < IDLE_BUFFERS {
                idle.push(std::mem::take(&mut self.bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(buffers: &BufferPool, len: usize, byte: u8) -> Bytes {
        let mut buffer = buffers.get(len);
        buffer.as_mut().fill(byte);
        buffer.into_bytes(0..len, ChunkCounter::default().track(None))
    }

    #[test]
    fn buffers_are_reused_and_idle_ones_are_bounded() {
        let buffers = BufferPool::default();
        let first = chunk(&buffers, 1 << 20, 1);
        let place = first.as_ptr();
        let part = first.slice(10..20);
        drop(first);
        assert!(buffers.0.idle_pieces.lock().is_empty(), "a buffer must not be reused while a slice of it exists");
        assert_eq!(part, [1; 10].as_slice());
        drop(part);
        let again = chunk(&buffers, 300 << 10, 2);
        assert_eq!((again.as_ptr(), again.len()), (place, 300 << 10));
        let many: Vec<_> = (0..2 * IDLE_BUFFERS).map(|_| chunk(&buffers, 1 << 20, 3)).collect();
        drop(many);
        assert_eq!(buffers.0.idle_pieces.lock().len(), IDLE_BUFFERS);
    }

    #[test]
    fn a_short_chunk_does_not_hold_a_whole_buffer() {
        let buffers = BufferPool::default();
        let mut buffer = buffers.get(1 << 20);
        buffer.as_mut()[7] = 9;
        let part = buffer.into_bytes(7..8, ChunkCounter::default().track(None));
        assert_eq!((part.as_ref(), buffers.0.idle_pieces.lock().len()), (&[9][..], 1));
    }

    #[test]
    fn reservations_count_against_the_budget_until_dropped() {
        let (buffers, out) = (BufferPool::default(), ChunkCounter::default());
        let all: Vec<_> =
            std::iter::from_fn(|| buffers.reserve(300 << 10)).map(|reservation| out.track(Some(reservation))).collect();
        assert_eq!((all.len(), out.count()), (BUDGET_BYTES >> 20, BUDGET_BYTES >> 20));
        assert!(buffers.reserve(SMALL_BYTES + 1).is_none());
        drop(all);
        assert_eq!(out.count(), 0);
        assert!(buffers.reserve(1 << 20).is_some());
    }
}
