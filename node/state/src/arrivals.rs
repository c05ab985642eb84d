//! The origin of images that came from another registry, by its replication or by a migration.

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::{
    cache_rule::Supplier,
    image::Provenance,
    replica::{History, ImageTimes},
};
use serde::{Deserialize, Serialize};

use crate::{
    Meta, Tables,
    format::{ARRIVALS, MIGRATED, SUPPLIERS, TAG_ARRIVALS, TAG_SOURCES, digest_key, repository_prefix, tag_key},
};

/// The way in which an image came from another registry. Add new variants only at the end, because it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Arrival {
    /// Another account's replication sent the image. `region` is empty if the sender did not name its own.
    Replica { account_id: String, region: String },
    /// A migration fetched the image from `host`. The times are the source's, if it tells them.
    Migrated { host: String, pushed_at: Option<Timestamp>, last_pulled_at: Option<Timestamp> },
}

impl Arrival {
    pub fn is_migrated_from(&self, source: &str) -> bool {
        matches!(self, Self::Migrated { host, .. } if host == source)
    }

    pub fn is_replica_of(&self, account: &str) -> bool {
        matches!(self, Self::Replica { account_id, .. } if account_id == account)
    }

    /// Returns whether both are replicas from one account. Older senders did not name their region.
    pub(crate) fn has_sender_of(&self, other: &Self) -> bool {
        matches!(other, Self::Replica { account_id, .. } if self.is_replica_of(account_id))
    }

    /// Returns the part of an image's history that needs no level 20.
    pub(crate) fn history(&self) -> History {
        let Self::Migrated { pushed_at, last_pulled_at: pulled_at, .. } = *self else { return History::default() };
        History { times: ImageTimes { pushed_at, pulled_at, activated_at: None }, ..History::default() }
    }
}

/// The way in which a tag got its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TagOrigin {
    pub arrival: Option<Arrival>,
    /// The host from which another cluster had migrated the value.
    pub remote_source: Option<String>,
}

impl TagOrigin {
    pub(crate) const OWN: Self = Self::of(None);

    pub(crate) const fn of(arrival: Option<Arrival>) -> Self {
        Self { arrival, remote_source: None }
    }

    /// Returns the host from which this cluster or another one has migrated the value.
    pub(crate) fn source(&self) -> Option<&str> {
        match &self.arrival {
            Some(Arrival::Migrated { host, .. }) => Some(host),
            _ => self.remote_source.as_deref(),
        }
    }
}

impl Tables<'_> {
    pub(crate) fn tag_origin(&self, name: &Name, tag: &Tag, current: &Digest) -> Result<TagOrigin, StoreError> {
        let remote_source = self.row(TAG_SOURCES, &tag_key(name, tag))?;
        Ok(TagOrigin { arrival: self.tag_arrival(name, tag, current)?, remote_source })
    }

    /// Returns how a tag came to name the image `current`, or `None` if it was set here.
    pub fn tag_arrival(&self, name: &Name, tag: &Tag, current: &Digest) -> Result<Option<Arrival>, StoreError> {
        self.row(TAG_ARRIVALS, &tag_key(name, tag))?.map_or_else(|| self.arrival(name, current), Ok)
    }

    /// Returns how an image came into its repository, or `None` if a client pushed it here or a cache rule imported it.
    pub fn arrival(&self, repository: &Name, digest: &Digest) -> Result<Option<Arrival>, StoreError> {
        self.row(ARRIVALS, &digest_key(repository, digest))
    }

    /// Returns the digest that a migration last gave a tag, or the digest itself if a migration brought that image.
    /// The answer outlives the tag and the image, so that a migration can leave out what was deleted here.
    pub fn migrated(&self, repository: &Name, reference: &Reference) -> Result<Option<Digest>, StoreError> {
        self.row(MIGRATED, &migrated_key(repository, reference))
    }

    /// Returns whether a migration from `host` takes over a repository's cached tags, because they come from there too.
    pub(crate) fn takes_cached_tags(&self, meta: &Meta, name: &Name, host: &str) -> Result<bool, StoreError> {
        if !meta.migrates_cached_tags() {
            return Ok(false);
        }
        Ok(match self.row::<Supplier>(SUPPLIERS, name.as_str().as_bytes())? {
            Some(supplier) => supplier.host() == host,
            None => self.covering_rule(name)?.is_some_and(|rule| rule.upstream_host == host),
        })
    }

    /// Returns whether a migration from `host` may move a tag that has the image `current`. It must have been the
    /// last to set the tag, unless the tag is only cached from that host.
    pub fn follows_source(
        &self,
        meta: &Meta,
        name: &Name,
        tag: &Tag,
        current: &Digest,
        host: &str,
    ) -> Result<bool, StoreError> {
        if self.takes_cached_tags(meta, name, host)?
            && self.image(name, current)?.is_some_and(|it| it.provenance == Provenance::Cached)
        {
            return Ok(true);
        }
        Ok(self.migrated(name, &Reference::Tag(tag.clone()))? == Some(*current)
            && self.tag_arrival(name, tag, current)?.is_some_and(|arrival| arrival.is_migrated_from(host)))
    }
}

/// The first byte of a tag in a key of [`MIGRATED`]. No digest's key begins with it.
pub(crate) const TAG_MARK: u8 = b':';

pub(crate) fn migrated_key(name: &Name, reference: &Reference) -> Vec<u8> {
    match reference {
        Reference::Digest(digest) => digest_key(name, digest),
        Reference::Tag(tag) => [repository_prefix(name).as_slice(), &[TAG_MARK], tag.as_str().as_bytes()].concat(),
    }
}
