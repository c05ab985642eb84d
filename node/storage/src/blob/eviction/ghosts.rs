//! The LRU's *ghost list*: blobs that were requested recently but are not stored, because they were evicted or did not
//! fit.
//!
//! A new request for such a blob shows that it is in demand. The store may then evict even frequently used blobs to
//! make room for it.

use std::collections::{HashMap, VecDeque};

use flotilla_oci::Digest;

/// Maximum number of blobs that the list remembers. That is about a day's worth of evictions for a cache of a few
/// terabytes, and takes less than 1 MiB.
const CAPACITY: usize = 16_384;

/// Remembers blobs that were requested recently but are not stored, so that a repeated request can be recognised.
///
/// For an evicted blob, it stores the time of the last use. For any other blob, it stores the time of the first
/// request.
///
/// The key is only the first eight bytes of the digest. A collision is harmless: at worst, a first request is mistaken
/// for a repeated one.
#[derive(Default)]
pub(in crate::blob) struct GhostList {
    requested_s: HashMap<u64, u32>,
    /// The keys of `requested_s`, oldest first. When the list is full, the oldest key is dropped from both.
    ///
    /// `remove` leaves the key in this queue. That does little harm: at worst, a blob is forgotten a bit early.
    order: VecDeque<u64>,
}

fn key(digest: &Digest) -> u64 {
    let mut head = [0; 8];
    head.copy_from_slice(&digest.hash()[..8]);
    u64::from_le_bytes(head)
}

impl GhostList {
    pub(in crate::blob) fn requested_s(&self, digest: &Digest) -> Option<u32> {
        self.requested_s.get(&key(digest)).copied()
    }

    /// Records that a blob was requested at `requested_s`.
    ///
    /// If the blob is already listed, the time of its first request is kept. That time is needed to tell whether a
    /// later request shows lasting demand, or is just part of the same burst.
    pub(in crate::blob) fn add(&mut self, digest: &Digest, requested_s: u32) {
        let key = key(digest);
        if self.requested_s.contains_key(&key) {
            return;
        }
        self.requested_s.insert(key, requested_s);
        self.order.push_back(key);
        while self.order.len() > CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.requested_s.remove(&oldest);
        }
    }

    pub(in crate::blob) fn remove(&mut self, digest: &Digest) {
        self.requested_s.remove(&key(digest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(n: u32) -> Digest {
        let mut hash = [0; 32];
        hash[..4].copy_from_slice(&n.to_le_bytes());
        Digest::Sha256(hash)
    }

    #[test]
    fn the_first_request_time_is_kept_and_the_oldest_entry_is_dropped() {
        let mut ghosts = GhostList::default();
        ghosts.add(&digest(0), 7);
        ghosts.add(&digest(0), 9);
        assert_eq!(ghosts.requested_s(&digest(0)), Some(7));
        for n in 1..=CAPACITY as u32 {
            ghosts.add(&digest(n), 10);
        }
        assert_eq!(ghosts.requested_s(&digest(0)), None);
        assert_eq!(ghosts.requested_s(&digest(1)), Some(10));
        for n in 0..3 * CAPACITY as u32 {
            ghosts.add(&digest(n), 11);
            ghosts.remove(&digest(n));
        }
        assert!(ghosts.order.len() <= CAPACITY && ghosts.requested_s.len() <= CAPACITY);
    }
}
