//! The blobs that may need new copies because of recent log entries, such as pushes. The repair job reads this list
//! instead of scanning all blob records. It is kept in memory only, and is not part of the replicated state.

use std::{collections::VecDeque, sync::Arc};

use flotilla_base::LogIndex;
use flotilla_oci::Digest;

/// Maximum number of batches of log entries that are remembered.
const MAX_BATCHES: usize = 256;
/// Maximum number of digests that are remembered, over all batches.
const MAX_DIGESTS: usize = 16_384;

#[derive(Clone)]
pub struct RecentBlobs {
    /// The log index after which `batches` has no gaps. Blobs from this entry and earlier ones are not remembered.
    complete_after: LogIndex,
    /// Each batch's last log index and its blobs, oldest first.
    batches: VecDeque<(LogIndex, Arc<[Digest]>)>,
}

impl RecentBlobs {
    pub(crate) fn new(applied: LogIndex) -> Self {
        Self { complete_after: applied, batches: VecDeque::new() }
    }

    pub(crate) fn with(&self, applied: LogIndex, blobs: Vec<Digest>) -> Self {
        let mut next = self.clone();
        next.batches.push_back((applied, blobs.into()));
        let mut digests: usize = next.batches.iter().map(|(_, blobs)| blobs.len()).sum();
        while (next.batches.len() > MAX_BATCHES || digests > MAX_DIGESTS)
            && let Some((index, oldest)) = next.batches.pop_front()
        {
            digests -= oldest.len();
            next.complete_after = index;
        }
        next
    }

    /// Returns whether any blobs may need more copies because of the log entries after `index`. Use
    /// [`RecentBlobs::after`] to list them.
    pub fn has_any_after(&self, index: LogIndex) -> bool {
        self.batches.back().map_or(self.complete_after, |(last, _)| *last) > index
    }

    /// Returns the blobs that may have to be copied to more nodes, as a result of the log entries after `index`.
    ///
    /// Returns `None` if this list does not reach back to `index`, for example after a snapshot was installed.
    pub fn after(&self, index: LogIndex) -> Option<Vec<Digest>> {
        let newer = self.batches.iter().filter(|(last, _)| *last > index);
        (index >= self.complete_after).then(|| newer.flat_map(|(_, blobs)| blobs.iter().copied()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_every_blob_after_its_position_or_is_told_that_it_missed_some() {
        let digest = |n: u64| Digest::Sha256([n as u8; 32]);
        let mut recent = RecentBlobs::new(LogIndex(10));
        assert!(recent.has_any_after(LogIndex(9)) && recent.after(LogIndex(9)).is_none());
        assert!(!recent.has_any_after(LogIndex(10)));
        for index in 11..=11 + MAX_BATCHES as u64 {
            recent = recent.with(LogIndex(index), vec![digest(index)]);
        }
        assert_eq!(recent.after(LogIndex(10)), None);
        assert_eq!(recent.after(LogIndex(11)).map(|blobs| blobs.len()), Some(MAX_BATCHES));
        assert_eq!(recent.after(LogIndex(265)), Some(vec![digest(266), digest(267)]));
        let flooded = recent.with(LogIndex(300), vec![digest(0); MAX_DIGESTS + 1]);
        assert!(flooded.has_any_after(LogIndex(299)) && flooded.after(LogIndex(299)).is_none());
    }
}
