//! Derives what a remote should have of an image (`docs/design/remotes.md`).

use std::collections::BTreeSet;

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{image::ImageRecord, replica::ImageTimes};

use super::{Tables, remotes::Route};
use crate::{
    ReplicationRecord,
    format::{UNSENT_TAGS, replication_key},
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WantedImage {
    /// `None` if the image was never queued for the remote.
    pub record: Option<ReplicationRecord>,
    pub times: ImageTimes,
    pub tags: Vec<WantedTag>,
    /// Whether the image came from a cluster that is a remote. Only a backfill sends such images and tags.
    pub is_relayed: bool,
    /// Whether that cluster is this route's remote.
    pub returns: bool,
    /// Whether the image came from elsewhere, and travels only as a part of another one.
    pub stops_here: bool,
    pub is_in_backfill: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedTag {
    pub tag: Tag,
    pub set_at: Timestamp,
    /// Whether this value has yet to be delivered. Only then may it replace one whose age is unknown.
    pub is_unsent: bool,
    /// The host from which the value was first migrated.
    pub source: Option<String>,
    pub is_relayed: bool,
    pub returns: bool,
}

impl Tables<'_> {
    /// Returns the wanted state of a stored image, whether or not the route selects it.
    pub fn wanted(&self, route: &Route, name: &Name, image: &ImageRecord) -> Result<WantedImage, StoreError> {
        let (meta, digest) = (self.meta()?, &image.digest);
        let (record, arrival) = (self.replication(name, digest, &route.queue)?, self.arrival(name, digest)?);
        let record = record.filter(|record| record.is_waiting() || record.wanted_at >= route.added_at);
        let (unsent, mut tags) = (self.unsent_tags(name, digest, &route.queue)?, Vec::new());
        for tag in self.tags_of(name, digest)?.into_iter().filter(|tag| route.lets_through(tag, &meta)) {
            let Some(stored) = self.tag(name, &tag)? else { continue };
            let origin = self.tag_origin(name, &tag, digest)?;
            let (source, arrival) = (origin.source().map(str::to_owned), origin.arrival);
            // The cluster that has migrated the tag may have taken over the name of its source.
            if source.as_ref() == Some(&route.remote.host) && !route.returns(arrival.as_ref()) {
                continue;
            }
            let (is_own, returns) = (route.passes_on(arrival.as_ref()), route.returns(arrival.as_ref()));
            // A signature from a third registry would be lost without its tag.
            let travels = is_own || tag.subject().is_some() && !route.is_origin_of(arrival.as_ref());
            if travels || route.relays(arrival.as_ref()) {
                let is_unsent = !returns && unsent.as_ref().is_none_or(|unsent| is_own && unsent.contains(&tag));
                tags.push(WantedTag { tag, set_at: stored.moved_at, is_unsent, source, is_relayed: !travels, returns });
            }
        }
        let returns = route.returns(arrival.as_ref());
        let is_relayed = route.relays(arrival.as_ref());
        let stops_here = !is_relayed && !route.passes_on(arrival.as_ref());
        // A tag of this cluster makes the image its concern, also if the tag has only returned after a restore.
        let is_relayed = is_relayed && tags.iter().all(|it| it.is_relayed || it.tag.subject().is_some());
        Ok(WantedImage {
            record,
            times: self.times_of(name, image)?,
            tags,
            is_relayed,
            returns,
            stops_here,
            is_in_backfill: unsent.is_none(),
        })
    }

    pub fn times_of(&self, name: &Name, image: &ImageRecord) -> Result<ImageTimes, StoreError> {
        let activated_at = self.archive(name, &image.digest)?.and_then(|record| record.activated_at);
        Ok(ImageTimes { pushed_at: Some(image.pushed_at), activated_at, pulled_at: image.last_pulled_at })
    }

    /// Returns an image's unsent tags, or `None` for all of them.
    pub(crate) fn unsent_tags(
        &self,
        name: &Name,
        digest: &Digest,
        queue: &str,
    ) -> Result<Option<BTreeSet<Tag>>, StoreError> {
        match self.replication(name, digest, queue)?.is_some_and(|record| record.is_waiting()) {
            true => self.row(UNSENT_TAGS, &replication_key(name, digest, queue)),
            false => Ok(Some(BTreeSet::new())),
        }
    }
}
