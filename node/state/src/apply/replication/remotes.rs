//! Queues images for remotes.
//!
//! Unlike a region, a remote has tags of its own. So an image is sent again whenever it gets a tag that travels.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::document::Destination;

use super::TargetRegion;
use crate::{Arrival, ReplicationRecord, apply::Applier, tables::remotes::Route};

/// The least change of `wanted_at`. Any change voids the report of a running attempt.
const NUDGE: Duration = Duration::from_millis(1);

impl Applier<'_, '_> {
    /// Queues an image that has been pushed, imported or received, for the remotes that lack it or its new tag. Must be
    /// called after the tag has moved. `arrival` belongs to this operation, so a user's push has none.
    pub(in crate::apply) fn send_to_remotes(
        &mut self,
        name: &Name,
        digest: &Digest,
        new_tag: Option<&Tag>,
        arrival: Option<&Arrival>,
    ) -> Result<(), StoreError> {
        self.cancel_deletions(name, digest)?;
        for route in self.tables().routes(name)? {
            let is_news = new_tag.is_some_and(|tag| route.lets_through(tag, &self.meta))
                || self.tables().valid_replication(name, digest, &route.queue)?.is_none();
            if is_news && route.passes_on(arrival) {
                self.send(&route, name, digest)?;
            }
        }
        Ok(())
    }

    /// Queues an image that is back from the archive or from the deleted images. Must be called after it got its tags.
    pub(in crate::apply) fn send_restored(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        self.cancel_deletions(name, digest)?;
        for route in self.tables().routes(name)? {
            if self.tables().starts_here(&route, name, digest)? {
                self.send(&route, name, digest)?;
            }
        }
        Ok(())
    }

    /// Queues an image that has gained a layer, for the remotes that it was queued for before.
    pub(super) fn send_gained_layer(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        for route in self.tables().routes(name)? {
            if self.tables().valid_replication(name, digest, &route.queue)?.is_some() {
                self.send(&route, name, digest)?;
            }
        }
        Ok(())
    }

    /// Queues an image for a backfill, and returns whether it did. An image that was sent before is queued too,
    /// because the remote may have lost it.
    pub(super) fn send_in_backfill(
        &mut self,
        destination: &Destination,
        name: &Name,
        digest: &Digest,
        backfill: u64,
    ) -> Result<bool, StoreError> {
        let tables = self.tables();
        let Some(route) = tables.route(destination, name)? else { return Ok(false) };
        let is_waiting = tables.replication(name, digest, &route.queue)?.is_some_and(|record| record.is_waiting());
        if is_waiting || !tables.starts_here(&route, name, digest)? || !tables.is_selected(&route, name, digest)? {
            return Ok(false);
        }
        self.enqueue_again(&route, name, digest, Some(backfill))?;
        Ok(true)
    }

    fn send(&mut self, route: &Route, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        if self.is_by_other_account()? || !self.tables().is_selected(route, name, digest)? {
            return Ok(());
        }
        self.enqueue_again(route, name, digest, None)?;
        let Some(image) = self.tables().image(name, digest)? else { return Ok(()) };
        let manifest = self.stored_manifest(&image)?;
        self.enqueue_children(&queue_of(route), name, &manifest)
    }

    /// Queues an image so that no earlier attempt can complete it. A waiting image keeps its place and its failure, so
    /// that frequent tagging hides neither the lag nor its cause.
    fn enqueue_again(
        &mut self,
        route: &Route,
        name: &Name,
        digest: &Digest,
        backfill: Option<u64>,
    ) -> Result<(), StoreError> {
        let stored = self.tables().replication(name, digest, &route.queue)?;
        if let Some(waiting) = stored.clone().filter(ReplicationRecord::is_waiting) {
            // Stopping a backfill drops its images, and must not drop one that has been pushed since.
            self.leave_backfill(&waiting)?;
            let (wanted_at, retry_at) = (waiting.wanted_at.plus(NUDGE), self.meta.time);
            let record = ReplicationRecord { wanted_at, retry_at, backfill, ..waiting };
            return self.put_replication(name, digest, &route.queue, Some(&record));
        }
        let Some(image) = self.tables().image(name, digest)? else { return Ok(()) };
        let manifest = self.stored_manifest(&image)?;
        self.enqueue(&queue_of(route), name, &image, &manifest, backfill)?;
        let (Some(before), Some(record)) = (stored, self.tables().replication(name, digest, &route.queue)?) else {
            return Ok(());
        };
        let wanted_at = record.wanted_at.max(before.wanted_at.plus(NUDGE));
        self.put_replication(name, digest, &route.queue, Some(&ReplicationRecord { wanted_at, ..record }))
    }
}

fn queue_of(route: &Route) -> TargetRegion {
    TargetRegion { name: route.queue.clone(), has_nodes: false }
}
