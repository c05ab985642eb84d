//! The leader's part of garbage collection: it deletes the records of unreferenced blobs.
//!
//! The record of a cached blob is deleted immediately, because the upstream still has the blob.
//!
//! A pushed or replicated (*durable*) blob takes three steps:
//! 1. The leader marks it as *condemned*, so that nothing new can reference it.
//! 2. The nodes delete their copies.
//! 3. The leader deletes the record.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_state::{BlobRecord, Op, View};

use super::{Collection, PAGE_PAUSE, PAGE_SIZE};
use crate::run_error::RunError;

/// The next step for the record of an unreferenced blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordAction {
    Condemn,
    Delete,
    DeleteOnceOffDisk,
}

/// Returns the next step in deleting a blob's record. Returns `None` until the blob has been unreferenced for at least
/// `grace`.
///
/// `now` must be the time from the replicated state, not from the local clock. That time does not advance while the
/// nodes' clocks are unreliable, so a wrong clock cannot end the grace period early.
fn next_action(record: &BlobRecord, now: Timestamp, grace: Duration) -> Option<RecordAction> {
    record.unreferenced_since.filter(|since| now.since(*since) >= grace)?;
    Some(match (record.is_durable(), record.condemned) {
        (false, _) => RecordAction::Delete,
        (true, false) => RecordAction::Condemn,
        (true, true) => RecordAction::DeleteOnceOffDisk,
    })
}

/// Returns whether the blob was pushed, but no image references it.
fn is_orphaned_push(blob: &BlobRecord) -> bool {
    !blob.homes.is_empty() && blob.cached_references == 0 && blob.pushed_references == 0
}

/// The foreign layers of the repository that was examined last. Below level 11 they look unreferenced.
#[derive(Default)]
struct UncountedLayers(Option<(Name, BTreeSet<Digest>)>);

impl UncountedLayers {
    fn contains(&mut self, view: &View, (repository, digest): &(Name, Digest)) -> Result<bool, StoreError> {
        if view.meta.counts_foreign_layers() {
            return Ok(false);
        }
        if self.0.as_ref().is_none_or(|(name, _)| name != repository) {
            self.0 = Some((repository.clone(), view.tables().foreign_layers(repository)?));
        }
        Ok(self.0.as_ref().is_some_and(|(_, layers)| layers.contains(digest)))
    }
}

impl Collection {
    /// Cleans up after unfinished pushes. A pushed blob's link is removed if it is older than the grace period and no
    /// manifest references the blob.
    ///
    /// Blobs that were only pulled from an upstream are not affected.
    pub(super) async fn unlink_orphaned_blobs(&self) -> Result<(), RunError> {
        let older_than = self.grace();
        let (mut after, mut ended, mut uncounted) = (None, 0, UncountedLayers::default());
        loop {
            let view = self.view.load();
            let page = view.tables().links_page(after.as_ref(), PAGE_SIZE)?;
            let mut links = Vec::new();
            for (link, record) in &page {
                if view.meta.time.since(record.linked_at) >= older_than
                    && view.tables().blob(&link.1)?.as_ref().is_some_and(is_orphaned_push)
                    && !uncounted.contains(&view, link)?
                {
                    links.push(link.clone());
                }
            }
            ended += links.len();
            if !links.is_empty() {
                self.group.propose(Op::UnlinkBlobs { links, older_than }).await?;
            }
            after = page.last().map(|(link, _)| link.clone()).filter(|_| page.len() == PAGE_SIZE);
            if after.is_none() {
                break;
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
        if ended > 0 {
            tracing::info!(ended, "unlinked pushed blobs that no manifest references");
        }
        Ok(())
    }

    pub(super) async fn delete_unreferenced_records(&self) -> Result<(), RunError> {
        let (mut after, mut condemned, mut forgotten) = (None, 0, 0);
        loop {
            let view = self.view.load();
            let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let digests_for = |action| {
                let of = |(_, record): &&(Digest, BlobRecord)| {
                    next_action(record, view.meta.time, self.grace()) == Some(action)
                };
                page.iter().filter(of).map(|(digest, _)| *digest).collect::<Vec<_>>()
            };
            let condemn = digests_for(RecordAction::Condemn);
            let mut forget = digests_for(RecordAction::Delete);
            forget.extend(self.absent_everywhere(digests_for(RecordAction::DeleteOnceOffDisk)).await?);
            condemned += condemn.len();
            forgotten += forget.len();
            for (digests, op) in [(condemn, Op::Condemn as fn(_) -> _), (forget, Op::ForgetCached)] {
                if !digests.is_empty() {
                    self.group.propose(op(digests)).await?;
                }
            }
            after = page.last().map(|(digest, _)| *digest).filter(|_| page.len() == PAGE_SIZE);
            if after.is_none() {
                break;
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
        if condemned + forgotten > 0 {
            tracing::info!(condemned, forgotten, "removed records of blobs that no image refers to");
        }
        Ok(())
    }

    /// Returns the digests of the blobs that no node stores any more. The result is empty while a node is unreachable,
    /// because that node might have them.
    ///
    /// Nodes that were declared lost are not asked. If such a node returns, it finds that the blob's record is gone and
    /// deletes its copy.
    async fn absent_everywhere(&self, mut digests: Vec<Digest>) -> Result<Vec<Digest>, RunError> {
        if digests.is_empty() {
            return Ok(digests);
        }
        let mut surveyed = self.transfer.survey_all_nodes(&digests).await.into_iter();
        digests.retain(|_| surveyed.next().is_some_and(|found| found.is_complete && found.holders.is_empty()));
        let mut gone = Vec::new();
        for digest in digests {
            if !self.transfer.holds(&digest).await? {
                gone.push(digest);
            }
        }
        Ok(gone)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_base::ByteLen;
    use flotilla_state::Placement;

    use super::*;

    #[test]
    fn after_the_grace_period_cached_records_are_dropped_and_durable_ones_condemned_first() {
        let cached = BlobRecord {
            size: Some(ByteLen(1)),
            links: 0,
            cached_references: 0,
            pushed_references: 0,
            homes: Vec::new(),
            unreferenced_since: Some(Timestamp(5_000)),
            condemned: false,
            placement: Placement::Cached,
        };
        let grace = Duration::from_secs(60);
        let action = |record: &BlobRecord| next_action(record, Timestamp(65_000), grace);
        assert_eq!(next_action(&cached, Timestamp(64_999), grace), None);
        assert_eq!(action(&cached), Some(RecordAction::Delete));
        assert_eq!(action(&BlobRecord { unreferenced_since: None, links: 1, ..cached.clone() }), None);
        let promised = BlobRecord { placement: Placement::Placed, ..cached };
        assert_eq!(action(&promised), Some(RecordAction::Condemn));
        assert_eq!(action(&BlobRecord { condemned: true, ..promised }), Some(RecordAction::DeleteOnceOffDisk));
    }
}
