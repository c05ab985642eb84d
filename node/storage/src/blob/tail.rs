//! Caches the most recently written bytes of a partial blob, so that readers close behind the writer need not read the
//! disk. All tails share one memory budget, which bounds their total size however many fills are running.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;

use super::buffers::{Buffers, Loan, SMALL_BYTES};

/// Maximum cached bytes per blob. It equals the size of the writer's queue, which is as far as a reader that keeps up
/// can lag.
const TAIL_BYTES: usize = 2 << 20;

#[derive(Default)]
pub(super) struct Tail(Mutex<VecDeque<Kept>>);

struct Kept {
    from: u64,
    bytes: Bytes,
    _loan: Loan,
}

impl Tail {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Kept>> {
        // Ignoring poisoning is safe: each chunk is valid on its own, and a missing chunk is read from the disk.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches the bytes written at offset `from`, dropping the oldest chunks if necessary. Small chunks are skipped,
    /// because they may keep a large network buffer alive.
    pub(super) fn push(&self, from: u64, bytes: &Bytes, buffers: &Buffers) {
        if (bytes.len() as u64) < SMALL_BYTES {
            return;
        }
        let mut kept = self.lock();
        let mut sum = bytes.len() + kept.iter().map(|part| part.bytes.len()).sum::<usize>();
        while sum > TAIL_BYTES
            && let Some(oldest) = kept.pop_front()
        {
            sum -= oldest.bytes.len();
        }
        if let Some(loan) = buffers.lend_tail(bytes.len()) {
            kept.push_back(Kept { from, bytes: bytes.clone(), _loan: loan });
        }
    }

    /// Returns the range `from..upto` if a single cached chunk contains it. A reader that is further behind is better
    /// served by one large disk read than by many small chunks.
    pub(super) fn get(&self, from: u64, upto: u64) -> Option<Bytes> {
        let kept = self.lock();
        let has_all = |part: &&Kept| part.from <= from && upto <= part.from + part.bytes.len() as u64;
        let part = kept.iter().rev().find(has_all)?;
        let at = |offset: u64| usize::try_from(offset - part.from).unwrap_or(usize::MAX);
        (from < upto).then(|| part.bytes.slice(at(from)..at(upto)))
    }

    pub(super) fn clear(&self) {
        self.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_written_last_is_here_and_what_is_older_makes_room() {
        let (tail, buffers) = (Tail::default(), Buffers::default());
        let part = |byte: u8| Bytes::from(vec![byte; 1 << 20]);
        for n in 0..3u8 {
            tail.push(u64::from(n) << 20, &part(n), &buffers);
        }
        assert_eq!(tail.get(0, 10), None);
        assert_eq!(tail.get((1 << 20) + 5, (1 << 20) + 8).unwrap(), [1; 3].as_slice());
        assert_eq!(tail.get((3 << 20) - 4, 3 << 20).unwrap(), [2; 4].as_slice());
        assert_eq!(tail.get((2 << 20) - 4, (2 << 20) + 4), None, "in two parts");
        assert_eq!(tail.get(3 << 20, 4 << 20), None);
        tail.clear();
        assert_eq!(tail.get(2 << 20, 3 << 20), None);
    }

    #[test]
    fn many_blobs_share_a_budget() {
        let buffers = Buffers::default();
        let tails: Vec<Tail> = (0..100).map(|_| Tail::default()).collect();
        let part = Bytes::from(vec![0; 1 << 20]);
        tails.iter().for_each(|tail| tail.push(0, &part, &buffers));
        let kept = |tails: &[Tail]| tails.iter().filter(|tail| tail.get(0, 1).is_some()).count();
        assert!((1..100).contains(&kept(&tails)));
        tails[0].clear();
        tails[99].push(0, &part, &buffers);
        assert!(tails[99].get(0, 1).is_some(), "what one gives back another may have");
    }
}
