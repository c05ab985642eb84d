//! An in-memory history of the state hash at recent log entries. Nodes compare these hashes to detect diverged states.

use std::{collections::VecDeque, sync::Arc};

use flotilla_base::{LogIndex, codec};
use flotilla_state::StateHash;
use parking_lot::Mutex;

/// Maximum number of recent state hashes that a node keeps. Two nodes can compare their states only at a log index for
/// which both have a hash. So a node that lags further behind than this is not checked until it catches up.
const MAX_HISTORY: usize = 4_096;
/// Every node hashes its state at each log index that is a multiple of this. Nodes can therefore compare their hashes
/// at the same indexes.
///
/// Nodes also hash their state after each batch of entries. That alone would not be enough, because batches end at
/// different indexes on different nodes.
pub(crate) const HASH_INTERVAL: u64 = 64;
/// Maximum number of hashes sent to another node at once.
pub(crate) const MAX_REPORTED: usize = 64;

pub(crate) type HashPoint = (LogIndex, [u8; 32]);

/// The state hashes at recent log indexes. Clones share the same data.
#[derive(Clone, Default)]
pub(crate) struct HashHistory(Arc<Mutex<VecDeque<HashPoint>>>);

impl HashHistory {
    pub(crate) fn push(&self, index: LogIndex, hash: &StateHash) {
        let Ok(bytes) = codec::encode(1, hash) else { return };
        let mut points = self.0.lock();
        // Installing a snapshot can move the index backwards. Hashes at or after the new index are then obsolete.
        while points.back().is_some_and(|(last, _)| *last >= index) {
            points.pop_back();
        }
        points.push_back((index, blake3::hash(&bytes).into()));
        if points.len() > MAX_HISTORY {
            points.pop_front();
        }
    }

    pub(crate) fn at(&self, index: LogIndex) -> Option<[u8; 32]> {
        let points = self.0.lock();
        let at = points.binary_search_by_key(&index, |(index, _)| *index).ok()?;
        points.get(at).map(|(_, hash)| *hash)
    }

    pub(crate) fn newest(&self) -> Option<HashPoint> {
        self.0.lock().back().copied()
    }

    /// Returns the state hashes to send to another node for comparison.
    ///
    /// The first is the newest hash. It is followed by recent hashes whose log index is a multiple of
    /// [`HASH_INTERVAL`]. Every node records those, so the other node is likely to have some of them too.
    pub(crate) fn points_to_report(&self) -> Vec<HashPoint> {
        let points = self.0.lock();
        let newest = points.back().copied();
        let common = points.iter().rev().filter(|(index, _)| index.0.is_multiple_of(HASH_INTERVAL)).copied();
        newest.into_iter().chain(common).take(MAX_REPORTED).collect()
    }

    /// Returns the first of the `remote` hashes that differs from this node's hash at the same index. Returns `None` if
    /// all match or no index is shared.
    pub(crate) fn first_mismatch(&self, remote: &[HashPoint]) -> Option<HashPoint> {
        remote.iter().copied().find(|(index, hash)| self.at(*index).is_some_and(|own| own != *hash))
    }
}
