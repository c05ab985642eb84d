//! Tracks the replication of images to other regions, and to remotes.
//!
//! When an image is recorded, it gets one replication record for each region that must have it. The nodes of each
//! region then report their progress. A remote has the same records and queue, under its destination's queue name.
//!
//! Invariant: an image is in a region's queue exactly as long as its record for that region waits.

mod backfills;
mod comparisons;
mod deletions;
mod remotes;
mod reports;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name, Tag, Walk};
use flotilla_registry::{
    document::Destination,
    image::{ImageRecord, Provenance},
};

use super::{Applier, OpError, collection::check_batch_size};
use crate::{
    ClusterNode, ListedImages, MAX_REPLICATIONS, Outcome, ReplicationRecord, ReplicationState, WaitingImage,
    cluster::nodes_for_replication,
    format::{FORMER_REPLICATIONS, REPLICATION_QUEUE, REPLICATIONS, UNSENT_TAGS, replication_key, waiting_key},
    payloads::replication::wanted_regions,
};

/// Delay before the first retry. It doubles with each attempt.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A region to which an image is replicated, or the queue of a remote.
struct TargetRegion {
    name: String,
    /// Whether the region has an active node that can keep blobs permanently.
    has_nodes: bool,
    /// Whether it is wanted only as a recovery region whose nodes are all lost. Cached images do not wait for it,
    /// because they may be evicted meanwhile.
    is_lost: bool,
}

fn has_storage_nodes(region: &str, nodes: &BTreeMap<NodeId, ClusterNode>) -> bool {
    nodes.values().any(|node| node.record.region == region && node.weight() > 0)
}

impl Applier<'_, '_> {
    /// Queues a new or restored image for every region that should have it. If the image is a manifest list, its
    /// children are queued too.
    pub(super) fn replicate(&mut self, name: &Name, digest: &Digest, manifest: &Manifest) -> Result<(), StoreError> {
        self.replicate_to(self.target_regions(name)?, name, digest, manifest)
    }

    /// Queues a stored image for replication after it got a new tag. Tagging counts as a push.
    ///
    /// An image that is already waiting in a region's queue keeps its place. Otherwise frequent tagging could keep
    /// moving it to the back.
    pub(super) fn replicate_tagged(
        &mut self,
        name: &Name,
        digest: &Digest,
        manifest: &Manifest,
    ) -> Result<(), StoreError> {
        if !self.meta.replicates_new_tags() || self.is_archived(name, digest)? {
            return Ok(());
        }
        let records = self.tables().replications(name, digest)?;
        let mut regions = self.target_regions(name)?;
        regions.retain(|region| {
            !records.iter().any(|(of, record)| *of == region.name && record.state == ReplicationState::Waiting)
        });
        self.replicate_to(regions, name, digest, manifest)
    }

    /// Queues an image that has gained a layer, for the regions that it was queued for before and that still want it.
    pub(super) fn replicate_again(&mut self, name: &Name, image: &ImageRecord) -> Result<(), StoreError> {
        for (region, before) in self.queued_regions(name, &image.digest)? {
            let manifest = self.stored_manifest(image)?;
            self.enqueue(&region, name, image, &manifest, None)?;
            // A running copy does not include the layer. Its report is ignored only if `wanted_at` has changed.
            let Some(record) = self.tables().replication(name, &image.digest, &region.name)? else { continue };
            let wanted_at = record.wanted_at.max(before.wanted_at.plus(Duration::from_millis(1)));
            self.put_replication(name, &image.digest, &region.name, Some(&ReplicationRecord { wanted_at, ..record }))?;
        }
        self.send_gained_layer(name, &image.digest)
    }

    /// Queues an image's attachments for the regions that the image was queued for. The nodes there queue the rest.
    pub(super) fn replicate_attachments(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        for attachment in self.tables().attachments(name, digest)? {
            for (region, _) in self.queued_regions(name, digest)? {
                if self.tables().is_unqueued(name, &attachment, &region.name)? {
                    self.enqueue_if_new(&region, name, &attachment, None)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the regions that want the repository's images and have a record of this one.
    fn queued_regions(
        &self,
        name: &Name,
        digest: &Digest,
    ) -> Result<Vec<(TargetRegion, ReplicationRecord)>, StoreError> {
        let mut records: BTreeMap<_, _> = self.tables().replications(name, digest)?.into_iter().collect();
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let regions = self.target_regions(name)?.into_iter();
        Ok(regions.filter_map(|region| records.remove(&region.name).map(|record| (region, record))).collect())
    }

    fn replicate_to(
        &mut self,
        regions: Vec<TargetRegion>,
        name: &Name,
        digest: &Digest,
        manifest: &Manifest,
    ) -> Result<(), StoreError> {
        let Some(image) = self.tables().image(name, digest)? else { return Ok(()) };
        for region in regions.into_iter().filter(|it| !it.is_lost || image.provenance != Provenance::Cached) {
            self.enqueue(&region, name, &image, manifest, None)?;
            self.enqueue_children(&region, name, manifest)?;
        }
        Ok(())
    }

    /// Queues a limited number of an image's children, because each one costs a manifest read. A region's nodes later
    /// ask for the rest to be queued (see `replicate_listed`). A remote gets them with their index.
    fn enqueue_children(&mut self, region: &TargetRegion, name: &Name, manifest: &Manifest) -> Result<(), StoreError> {
        let (mut children, mut left) = (Walk::new(manifest.child_digests()), MAX_REPLICATIONS);
        while left > 0
            && let Some(child) = children.next()
        {
            if let Some(manifest) = self.enqueue_if_new(region, name, &child, None)? {
                children.follow(manifest.child_digests());
                left -= 1;
            }
        }
        Ok(())
    }

    /// Adds children or attachments of an image to a region's replication queue. Does nothing if the image itself is no
    /// longer in that queue.
    pub(super) fn replicate_listed(&mut self, listed: ListedImages) -> Result<Outcome, OpError> {
        let ListedImages { region, list, incarnation, images } = listed;
        check_batch_size("images", images.len(), MAX_REPLICATIONS)?;
        if self.waiting_record(&region, &list, incarnation)?.is_none() {
            return Ok(Outcome::Done);
        }
        let has_nodes = has_storage_nodes(&region, &self.tables().cluster_nodes()?);
        let region = TargetRegion { name: region, has_nodes, is_lost: false };
        for digest in images {
            self.enqueue_if_new(&region, &list.repository, &digest, None)?;
        }
        Ok(Outcome::Done)
    }

    fn target_regions(&self, name: &Name) -> Result<Vec<TargetRegion>, StoreError> {
        let tables = self.tables();
        let replication = tables.replication_rules()?;
        let (account_id, nodes) = (tables.settings()?.account_id, tables.cluster_nodes()?);
        let counted = nodes_for_replication(&nodes, &self.meta);
        let wanted = wanted_regions(Some(name), &account_id, Some(&replication), counted);
        let present = nodes.values().filter(|node| !node.record.state.is_gone());
        let without_lost = wanted_regions(Some(name), &account_id, Some(&replication), present);
        let describe = |name: String| TargetRegion {
            has_nodes: has_storage_nodes(&name, &nodes),
            is_lost: !without_lost.contains(&name),
            name,
        };
        Ok(wanted.into_iter().map(describe).collect())
    }

    /// Queues an image for replication to a region. Returns its manifest, so that the caller can queue the image's
    /// children.
    ///
    /// Returns `None` if there is nothing to do: the image does not exist, or was queued before. Whoever queued it
    /// before is also responsible for queueing its children.
    fn enqueue_if_new(
        &mut self,
        region: &TargetRegion,
        name: &Name,
        digest: &Digest,
        backfill: Option<u64>,
    ) -> Result<Option<Manifest>, StoreError> {
        if self.tables().valid_replication(name, digest, &region.name)?.is_some() {
            return Ok(None);
        }
        let Some(image) = self.tables().image(name, digest)? else { return Ok(None) };
        let manifest = self.stored_manifest(&image)?;
        self.enqueue(region, name, &image, &manifest, backfill)?;
        Ok(Some(manifest))
    }

    fn enqueue(
        &mut self,
        region: &TargetRegion,
        name: &Name,
        image: &ImageRecord,
        manifest: &Manifest,
        backfill: Option<u64>,
    ) -> Result<(), StoreError> {
        let now = self.meta.time;
        let is_cached = image.provenance == Provenance::Cached;
        if region.has_nodes && !is_cached {
            self.add_home_region(name, manifest, &region.name)?;
        }
        if region.has_nodes {
            self.add_scan_home(&image.digest, &region.name)?;
        }
        let stored = self.tables().replication(name, &image.digest, &region.name)?;
        let record = ReplicationRecord {
            state: ReplicationState::Waiting,
            wanted_at: now,
            attempts: 0,
            // Delay the first attempt for a cached image, because its layers are still being pulled.
            retry_at: if is_cached { now.plus(INITIAL_RETRY_DELAY) } else { now },
            backfill: backfill.or(stored.and_then(|stored| stored.backfill)),
        };
        self.put_replication(name, &image.digest, &region.name, Some(&record))
    }

    /// Records that `region` must keep all blobs of the manifest. This stays in effect even if the replication rule is
    /// removed.
    fn add_home_region(&mut self, name: &Name, manifest: &Manifest, region: &str) -> Result<(), StoreError> {
        for blob in self.counted_blobs(name, manifest)? {
            self.change_blob(&blob, |blob| blob.add_home(region))?;
        }
        Ok(())
    }

    /// Writes or deletes a replication record. All writes must go through here, to keep the region's queue consistent.
    fn put_replication(
        &mut self,
        name: &Name,
        digest: &Digest,
        region: &str,
        record: Option<&ReplicationRecord>,
    ) -> Result<(), StoreError> {
        let queue_key = |record: &ReplicationRecord| {
            let image = WaitingImage { wanted_at: record.wanted_at, repository: name.clone(), digest: *digest };
            record.is_waiting().then(|| waiting_key(region, &image))
        };
        let stored = self.tables().replication(name, digest, region)?;
        let (before, after) = (stored.as_ref().and_then(queue_key), record.and_then(queue_key));
        if self.meta.compares_remotes() && Destination::from_queue_name(region).is_some() {
            let key = replication_key(name, digest, region);
            match (&before, &after) {
                (None, Some(_)) => {
                    if let Some(former) = stored.as_ref().filter(|_| self.meta.remembers_origins()) {
                        self.put(FORMER_REPLICATIONS, key.clone(), former)?;
                    }
                    self.put(UNSENT_TAGS, key, &BTreeSet::<Tag>::new())?;
                }
                (Some(_), None) => {
                    self.remove(FORMER_REPLICATIONS, key.clone())?;
                    self.remove(UNSENT_TAGS, key)?;
                }
                _ => {}
            }
        }
        if before != after {
            if let Some(key) = before {
                self.remove(REPLICATION_QUEUE, key)?;
            }
            if let Some(key) = after {
                let image = self.tables().image(name, digest)?.filter(|image| !image.media_type.is_index());
                let size = image.map_or(ByteLen(0), |image| image.size);
                self.put(REPLICATION_QUEUE, key, &size)?;
            }
        }
        let key = replication_key(name, digest, region);
        match record {
            Some(record) => self.put(REPLICATIONS, key, record),
            None => self.remove(REPLICATIONS, key),
        }
    }

    /// Deletes the replication records of an image that is being deleted.
    pub(super) fn forget_replications(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        for (region, record) in self.tables().replications(name, digest)? {
            self.put_replication(name, digest, &region, None)?;
            self.leave_backfill(&record)?;
        }
        Ok(())
    }
}
