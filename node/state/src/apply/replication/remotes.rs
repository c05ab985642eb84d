//! Queues images for remotes.
//!
//! Unlike a region, a remote has tags of its own. So an image is sent again whenever it gets a tag that travels.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::document::Destination;

use super::TargetRegion;
use crate::{
    Arrival, ReplicationRecord, ReplicationState,
    apply::Applier,
    format::{UNSENT_TAGS, replication_key},
    tables::remotes::Route,
};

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
                self.mark_unsent(&route, name, digest, new_tag.cloned())?;
            }
        }
        Ok(())
    }

    /// Queues an image that is back from the archive or from the deleted images. Must be called after it got its tags.
    pub(in crate::apply) fn send_restored(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        self.cancel_deletions(name, digest)?;
        for route in self.tables().routes(name)? {
            if self.tables().starts_here(&route, name, digest)? {
                let was_queued = self
                    .tables()
                    .valid_replication(name, digest, &route.queue)?
                    .is_some_and(|it| it.state != ReplicationState::MISSING);
                self.send(&route, name, digest)?;
                if !was_queued {
                    self.mark_unsent(&route, name, digest, self.tables().tags_of(name, digest)?)?;
                }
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
        let relays = self.meta.compares_remotes() && route.relays(tables.arrival(name, digest)?.as_ref());
        if !(relays || tables.starts_here(&route, name, digest)?) || !tables.is_selected(&route, name, digest)? {
            return Ok(false);
        }
        if !is_waiting {
            self.enqueue_again(&route, name, digest, Some(backfill))?;
        }
        self.remove(UNSENT_TAGS, replication_key(name, digest, &route.queue))?;
        Ok(!is_waiting)
    }

    /// Records that the remote which has returned an image has it, so that its deletion follows again.
    pub(in crate::apply) fn mark_returned(
        &mut self,
        name: &Name,
        digest: &Digest,
        from: &Arrival,
    ) -> Result<(), StoreError> {
        let now = self.meta.time;
        let record = ReplicationRecord {
            state: ReplicationState::Complete,
            wanted_at: now,
            attempts: 0,
            retry_at: now,
            backfill: None,
        };
        for route in self.tables().routes(name)?.iter().filter(|route| route.returns(Some(from))) {
            if self.tables().replication(name, digest, &route.queue)?.is_none() {
                self.put_replication(name, digest, &route.queue, Some(&record))?;
            }
        }
        Ok(())
    }

    /// Adds to the unsent tags of an image, if it waits.
    fn mark_unsent(
        &mut self,
        route: &Route,
        name: &Name,
        digest: &Digest,
        tags: impl IntoIterator<Item = Tag>,
    ) -> Result<(), StoreError> {
        let key = replication_key(name, digest, &route.queue);
        let Some(mut unsent) = self.tables().row::<BTreeSet<Tag>>(UNSENT_TAGS, &key)? else { return Ok(()) };
        unsent.extend(tags);
        self.put(UNSENT_TAGS, key, &(&unsent & &BTreeSet::from_iter(self.tables().tags_of(name, digest)?)))
    }

    /// Takes a tag out of its image's unsent ones, unless it has been set again since `set_at`.
    pub(super) fn mark_sent(
        &mut self,
        queue: &str,
        name: &Name,
        tag: &Tag,
        set_at: Timestamp,
    ) -> Result<(), StoreError> {
        let Some(stored) = self.tables().tag(name, tag)?.filter(|it| it.moved_at == set_at) else { return Ok(()) };
        let all = BTreeSet::from_iter(self.tables().tags_of(name, &stored.digest)?);
        let mut unsent = self.tables().unsent_tags(name, &stored.digest, queue)?.unwrap_or(all);
        if unsent.remove(tag) {
            self.put(UNSENT_TAGS, replication_key(name, &stored.digest, queue), &unsent)
        } else {
            Ok(())
        }
    }

    /// Queues the image that has a tag here, after the tag's former value has been deleted at the remote. If tags are
    /// immutable there, the image could not get it before.
    pub(super) fn send_freed_tag(&mut self, to: &Destination, name: &Name, tag: &Tag) -> Result<(), StoreError> {
        if let (Some(route), Some(stored)) = (self.tables().route(to, name)?, self.tables().tag(name, tag)?)
            && self.tables().valid_replication(name, &stored.digest, &route.queue)?.is_some()
        {
            self.enqueue_again(&route, name, &stored.digest, None)?;
        }
        Ok(())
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
    pub(super) fn enqueue_again(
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
    TargetRegion { name: route.queue.clone(), has_nodes: false, is_lost: false }
}
