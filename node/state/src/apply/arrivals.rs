//! Applies pushes that come from another registry, and remembers their origin.
//!
//! Invariants:
//! - An image has an [`Arrival`] only while it is in its repository or can be restored.
//! - A migration never moves a tag that a push here, or a migration from another host, has set.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::{
    event::EventKind,
    image::{ImageRecord, Provenance},
    replica::{History, ImageTimes},
};

use super::{Applier, OpError};
use crate::{
    ArchiveRecord, Arrival, Outcome, PushImage, TagRecord,
    arrivals::{TAG_MARK, TagOrigin, migrated_key},
    format::{
        ARCHIVED_IMAGES, ARRIVALS, IMAGES, MIGRATED, TAG_ARRIVALS, TAG_SOURCES, TAGS, decode_row, digest_key, read_tag,
        repository_prefix, tag_key,
    },
};

/// The number of a repository's rows in [`MIGRATED`] above which those of deleted tags and images are dropped.
const MAX_MIGRATED_ROWS: u64 = if cfg!(test) { 8 } else { 200_000 };

/// The number of rows that are examined for each row added above [`MAX_MIGRATED_ROWS`].
const PRUNED_ROWS: usize = 32;
/// How far a received tag's time may lie ahead. A wrong clock could otherwise fix the tag for years.
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(900);

impl Applier<'_, '_> {
    /// Stores an image from another registry. If its tag may not move, the image arrives without it, and the outcome
    /// has the tag version 0.
    pub(super) fn receive_image(
        &mut self,
        mut push: PushImage,
        arrival: &Arrival,
        history: &History,
        tag_source: Option<String>,
    ) -> Result<Outcome, OpError> {
        let (name, digest) = (push.repository.clone(), push.digest);
        let mutability = self.check_incarnation(&name, push.incarnation)?.settings.mutability;
        let stored = push.tag.as_ref().map(|tag| self.tables().tag(&name, tag)).transpose()?.flatten();
        let tagged_at = history.tagged_at.map(|at| at.min(self.meta.time.plus(MAX_CLOCK_LEAD)));
        if let Some(tag) = &push.tag
            && let Some(stored) = stored.as_ref().filter(|stored| stored.digest != digest)
        {
            let may_move = match arrival {
                Arrival::Migrated { host, .. } => {
                    self.tables().follows_source(&self.meta, &name, tag, &stored.digest, host)?
                }
                Arrival::Replica { .. } => tagged_at.is_none_or(|at| (at, digest) > (stored.moved_at, stored.digest)),
            };
            if !may_move || mutability.is_immutable(tag) {
                push.tag = None;
            }
        }
        let tag = push.tag.clone();
        let is_new = self.tables().image(&name, &digest)?.is_none_or(|image| image.provenance == Provenance::Cached);
        // The tags of a new image are cached ones. They stop following their upstream, so they must follow the source.
        let cached_tags = match arrival {
            Arrival::Migrated { host, .. } if is_new && self.tables().takes_cached_tags(&self.meta, &name, host)? => {
                self.tables().tags_of(&name, &digest)?
            }
            _ => Vec::new(),
        };
        let outcome = self.push_image(push, Some(arrival))?;
        self.adopt_times(&name, &digest, arrival, history.times, is_new)?;
        if is_new && history.image_returns {
            self.remove(ARRIVALS, digest_key(&name, &digest))?;
            self.mark_returned(&name, &digest, arrival)?;
        }
        if let Some(tag) = &tag
            && let Some(record) = self.tables().tag(&name, tag)?
        {
            let unmoved = stored.filter(|stored| stored.digest == digest);
            match unmoved {
                None => self.set_received_origin(&name, (tag, &digest), arrival, history.tag_returns, tag_source)?,
                // A client of the sender may have pushed the tag again, and an older sender has named no source.
                Some(_)
                    if self.tables().tag_arrival(&name, tag, &digest)?.is_some_and(|it| it.has_sender_of(arrival)) =>
                {
                    match tag_source {
                        Some(host) => self.put(TAG_SOURCES, tag_key(&name, tag), &host)?,
                        None => self.remove(TAG_SOURCES, tag_key(&name, tag))?,
                    }
                }
                Some(_) => {}
            }
            if let Some(moved_at) = tagged_at.filter(|at| unmoved.is_none_or(|stored| stored.moved_at < *at)) {
                self.put(TAGS, tag_key(&name, tag), &TagRecord { moved_at, ..record })?;
            }
        }
        match arrival {
            Arrival::Replica { .. } if matches!(outcome, Outcome::Pushed { known: true, .. }) => {}
            Arrival::Replica { account_id, region } => {
                let (account_id, region) = (account_id.clone(), region.clone());
                self.emit(EventKind::Received { repository: name, digest, tag, account_id, region })?;
            }
            Arrival::Migrated { .. } => {
                let tags = tag.into_iter().chain(cached_tags).map(Reference::Tag);
                for reference in [Reference::Digest(digest)].into_iter().chain(tags) {
                    self.remember_migrated(&name, &reference, &digest)?;
                }
            }
        }
        Ok(outcome)
    }

    /// Hands a tag that a pull has put on a migrated image to the migration, because it no longer follows its upstream.
    pub(super) fn let_cached_tag_follow_source(
        &mut self,
        name: &Name,
        tag: &Tag,
        digest: &Digest,
    ) -> Result<(), StoreError> {
        let arrival = self.tables().arrival(name, digest)?;
        if let Some(Arrival::Migrated { host, .. }) = &arrival
            && self.tables().takes_cached_tags(&self.meta, name, host)?
        {
            self.put_tag_origin(name, tag, digest, &TagOrigin::of(arrival))?;
            self.remember_migrated(name, &Reference::Tag(tag.clone()), digest)?;
        }
        Ok(())
    }

    /// Records the origin of a received tag. One that `returns` gets back the origin that it had when it was sent.
    fn set_received_origin(
        &mut self,
        name: &Name,
        (tag, digest): (&Tag, &Digest),
        arrival: &Arrival,
        returns: bool,
        source: Option<String>,
    ) -> Result<(), StoreError> {
        let origin = match (returns, source) {
            (false, remote_source) => TagOrigin { arrival: Some(arrival.clone()), remote_source },
            (true, None) => TagOrigin::OWN,
            (true, Some(host)) => {
                self.remember_migrated(name, &Reference::Tag(tag.clone()), digest)?;
                TagOrigin::of(Some(Arrival::Migrated { host, pushed_at: None, last_pulled_at: None }))
            }
        };
        self.put_tag_origin(name, tag, digest, &origin)
    }

    /// Records the origin of an image that a push has just stored. An image that was here already keeps its origin,
    /// unless a client pushes it here. Returns whether the image lost its arrival in that way.
    pub(super) fn record_arrival(
        &mut self,
        name: &Name,
        digest: &Digest,
        arrival: Option<&Arrival>,
        is_new: bool,
    ) -> Result<bool, StoreError> {
        let Some(arrival) = arrival else {
            let Some(former) = self.tables().arrival(name, digest)? else { return Ok(false) };
            self.remove(ARRIVALS, digest_key(name, digest))?;
            // The image's other tags still belong to the registry that set them.
            for tag in self.tables().tags_of(name, digest)? {
                if self.tables().row::<Option<Arrival>>(TAG_ARRIVALS, &tag_key(name, &tag))?.is_none() {
                    let origin =
                        TagOrigin { arrival: Some(former.clone()), ..self.tables().tag_origin(name, &tag, digest)? };
                    self.put_tag_origin(name, &tag, digest, &origin)?;
                }
            }
            return Ok(true);
        };
        if is_new {
            self.put(ARRIVALS, digest_key(name, digest), arrival)?;
        }
        Ok(false)
    }

    /// Records who has set a tag of the image `digest`.
    pub(super) fn put_tag_origin(
        &mut self,
        name: &Name,
        tag: &Tag,
        digest: &Digest,
        origin: &TagOrigin,
    ) -> Result<(), StoreError> {
        if !self.meta.compares_remotes() {
            return Ok(());
        }
        self.forget_tag_origin(name, tag)?;
        if self.tables().arrival(name, digest)? != origin.arrival {
            self.put(TAG_ARRIVALS, tag_key(name, tag), &origin.arrival)?;
        }
        if let Some(host) = &origin.remote_source {
            self.put(TAG_SOURCES, tag_key(name, tag), host)?;
        }
        Ok(())
    }

    pub(super) fn forget_tag_origin(&mut self, name: &Name, tag: &Tag) -> Result<(), StoreError> {
        self.remove(TAG_ARRIVALS, tag_key(name, tag))?;
        self.remove(TAG_SOURCES, tag_key(name, tag))
    }

    /// Takes over the source's times, so that lifecycle rules select the same images on both sides.
    fn adopt_times(
        &mut self,
        name: &Name,
        digest: &Digest,
        arrival: &Arrival,
        times: ImageTimes,
        is_new: bool,
    ) -> Result<(), StoreError> {
        let Some(image) = self.tables().image(name, digest)? else { return Ok(()) };
        let sets_push_time = match arrival {
            Arrival::Migrated { host, .. } => {
                is_new
                    || self.meta.compares_remotes()
                        && self.tables().arrival(name, digest)?.is_some_and(|first| first.is_migrated_from(host))
            }
            Arrival::Replica { .. } if times == ImageTimes::default() => return Ok(()),
            Arrival::Replica { account_id, .. } => {
                self.tables().arrival(name, digest)?.is_some_and(|first| first.is_replica_of(account_id))
            }
        };
        let [pushed_at, activated_at, pulled_at] =
            [times.pushed_at, times.activated_at, times.pulled_at].map(|at| at.min(Some(self.meta.time)));
        let pushed_at = pushed_at.filter(|_| sets_push_time).unwrap_or(image.pushed_at);
        let last_pulled_at = image.last_pulled_at.max(pulled_at);
        self.put(IMAGES, digest_key(name, digest), &ImageRecord { pushed_at, last_pulled_at, ..image })?;
        self.change_usage(name, |usage| usage.last_pulled_at = usage.last_pulled_at.max(last_pulled_at))?;
        let archive = self.tables().archive(name, digest)?.unwrap_or_default();
        if archive.activated_at < activated_at {
            self.put(ARCHIVED_IMAGES, digest_key(name, digest), &ArchiveRecord { activated_at, ..archive })?;
        }
        Ok(())
    }

    /// Removes the arrival of an image that is neither in its repository nor restorable.
    pub(super) fn forget_arrival(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        if self.meta.knows_remotes()
            && self.tables().image(name, digest)?.is_none()
            && self.tables().deleted_image(name, digest)?.is_none()
        {
            self.remove(ARRIVALS, digest_key(name, digest))?;
        }
        Ok(())
    }

    /// Forgets everything that migrations brought into a repository.
    pub(super) fn forget_migrated(&mut self, name: &Name) -> Result<(), StoreError> {
        self.each_row(MIGRATED, name, |applier, key, _| applier.remove(MIGRATED, key))
    }

    fn remember_migrated(&mut self, name: &Name, reference: &Reference, digest: &Digest) -> Result<(), StoreError> {
        let (prefix, key) = (repository_prefix(name), migrated_key(name, reference));
        if self.tables().migrated(name, reference)?.is_none() {
            let (mut rows, mut cursor): (u64, Vec<u8>) = self.tables().row(MIGRATED, &prefix)?.unwrap_or_default();
            if rows >= MAX_MIGRATED_ROWS {
                rows = rows.saturating_sub(self.prune_migrated(name, &mut cursor)?);
            }
            self.put(MIGRATED, prefix, &(rows + 1, cursor))?;
        }
        self.put(MIGRATED, key, digest)
    }

    /// Drops the rows of deleted tags and images in the page after `cursor`, and returns their number. The cursor goes
    /// round all rows of the repository.
    fn prune_migrated(&mut self, name: &Name, cursor: &mut Vec<u8>) -> Result<u64, StoreError> {
        let prefix = repository_prefix(name);
        let page = self.tables().scan_prefix(MIGRATED, &prefix, Some(cursor.as_slice()), PRUNED_ROWS)?;
        *cursor = page.get(PRUNED_ROWS - 1).map(|(last, _)| last.to_vec()).unwrap_or_default();
        let mut dropped = 0;
        for (rest, row) in page {
            let tag: Option<Tag> = rest.strip_prefix(&[TAG_MARK]).map(|tag| read_tag(MIGRATED, tag)).transpose()?;
            let is_present = match tag {
                Some(tag) => self.tables().tag(name, &tag)?.is_some(),
                None => self.tables().image(name, &decode_row(MIGRATED, &row)?)?.is_some(),
            };
            if !is_present {
                self.remove(MIGRATED, [prefix.as_slice(), &rest].concat())?;
                dropped += 1;
            }
        }
        Ok(dropped)
    }
}
