//! Caches the most recently written bytes of a partial blob (its *tail*), so that readers close behind the writer need
//! not read the disk. All tails share one memory budget, which bounds their total size however many fills are running.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use super::buffers::{BufferPool, Reservation, SMALL_BYTES};

/// Maximum number of recently written bytes that are cached per blob. It equals the size of the writer's queue, so a
/// reader that keeps up with the writer finds all its bytes in the cache.
const MAX_TAIL_BYTES: usize = 2 << 20;

#[derive(Default)]
pub(in crate::blob) struct Tail(Mutex<VecDeque<CachedChunk>>);

struct CachedChunk {
    from: u64,
    bytes: Bytes,
    _reservation: Reservation,
}

impl Tail {
    /// Caches the bytes written at offset `from`, dropping the oldest chunks if necessary.
    ///
    /// Small chunks are not cached. A small chunk may be a slice of a large network buffer, and would keep that whole
    /// buffer in memory.
    pub(in crate::blob) fn push(&self, from: u64, bytes: &Bytes, buffers: &BufferPool) {
        if (bytes.len() as u64) < SMALL_BYTES {
            return;
        }
        let mut chunks = self.0.lock();
        let mut sum = bytes.len() + chunks.iter().map(|part| part.bytes.len()).sum::<usize>();
        while sum > MAX_TAIL_BYTES
            && let Some(oldest) = chunks.pop_front()
        {
            sum -= oldest.bytes.len();
        }
        if let Some(reservation) = buffers.reserve_tail(bytes.len()) {
            chunks.push_back(CachedChunk { from, bytes: bytes.clone(), _reservation: reservation });
        }
    }

    /// Returns the bytes from `from` to `upto` or to the end of their cached chunk, whichever comes first.
    pub(in crate::blob) fn get(&self, from: u64, upto: u64) -> Option<Bytes> {
        let chunks = self.0.lock();
        let part = chunks.iter().rev().find(|part| part.from <= from)?;
        let upto = upto.min(part.from + part.bytes.len() as u64);
        let at = |offset: u64| usize::try_from(offset - part.from).unwrap_or(usize::MAX);
        (from < upto).then(|| part.bytes.slice(at(from)..at(upto)))
    }

    pub(in crate::blob) fn clear(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_chunks_are_cached_and_older_ones_are_dropped() {
        let (tail, buffers) = (Tail::default(), BufferPool::default());
        let part = |byte: u8| Bytes::from(vec![byte; 1 << 20]);
        for n in 0..3u8 {
            tail.push(u64::from(n) << 20, &part(n), &buffers);
        }
        assert_eq!(tail.get(0, 10), None);
        assert_eq!(tail.get((1 << 20) + 5, (1 << 20) + 8).unwrap(), [1; 3].as_slice());
        assert_eq!(tail.get((3 << 20) - 4, 3 << 20).unwrap(), [2; 4].as_slice());
        assert_eq!(
            tail.get((2 << 20) - 4, (2 << 20) + 4).unwrap(),
            [1; 4].as_slice(),
            "a read must stop at the chunk's end"
        );
        assert_eq!(tail.get(3 << 20, 4 << 20), None);
        tail.clear();
        assert_eq!(tail.get(2 << 20, 3 << 20), None);
    }

    #[test]
    fn many_blobs_share_a_budget() {
        let buffers = BufferPool::default();
        let tails: Vec<Tail> = (0..100).map(|_| Tail::default()).collect();
        let part = Bytes::from(vec![0; 1 << 20]);
        tails.iter().for_each(|tail| tail.push(0, &part, &buffers));
        let chunks = |tails: &[Tail]| tails.iter().filter(|tail| tail.get(0, 1).is_some()).count();
        assert!((1..100).contains(&chunks(&tails)));
        tails[0].clear();
        tails[99].push(0, &part, &buffers);
        assert!(tails[99].get(0, 1).is_some(), "memory that one tail frees must be available to another");
    }
}
