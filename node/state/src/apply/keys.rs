//! Counts each blob's links and references by the key of their repository, and deletes keys whose time has come.
//!
//! Invariant: a repository's key never changes, so a count is released under the key that it was added under.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::{Document, Family},
    kms::{KeyId, KeyState},
};

use super::Applier;
use crate::{
    KeyShare, LinkRecord,
    format::{BLOB_KEYS, LINKS, digest_key},
};

impl Applier<'_, '_> {
    pub(super) fn key_of(&self, name: &Name) -> Result<Option<KeyId>, StoreError> {
        if !self.meta.encrypts() {
            return Ok(None);
        }
        Ok(self.tables().repository(name)?.and_then(|repository| repository.settings.encryption.key()))
    }

    /// Adds `change` to the number of a blob's links, on behalf of the repository `name`.
    pub(super) fn count_link(&mut self, name: &Name, digest: &Digest, change: i64) -> Result<(), StoreError> {
        self.count_link_with_key(self.key_of(name)?, digest, change)
    }

    /// Like [`Applier::count_link`], for a repository with `key`. All changes of the count must go through here.
    pub(super) fn count_link_with_key(
        &mut self,
        key: Option<KeyId>,
        digest: &Digest,
        change: i64,
    ) -> Result<(), StoreError> {
        self.change_blob(digest, |blob| blob.links = blob.links.saturating_add_signed(change))?;
        self.change_share(key, digest, |share| share.links = share.links.saturating_add_signed(change))?;
        // The blob may need other keys now, and each node must check its copy.
        if change != 0 && self.meta.encrypts() && (key.is_some() || !self.shares(digest)?.is_empty()) {
            self.overlay.note_blob(digest);
        }
        Ok(())
    }

    /// Like [`Applier::count_link`], for a deleted image that can be restored. If its repository has no key and the
    /// layer has moved to one that does, the cluster's key keeps the layer restorable, so that it need not stay plain.
    pub(super) fn count_restorable(&mut self, name: &Name, digest: &Digest, change: i64) -> Result<(), StoreError> {
        let key = self.key_of(name)?;
        // The share does not say which images it counts. Releasing it first keeps it at or below their number.
        let is_moved = key.is_none()
            && match change > 0 {
                true => self.is_moved(name, digest)?,
                false => self.shares(digest)?.iter().any(|share| share.key == KeyId::CLUSTER),
            };
        self.count_link_with_key(key.or(is_moved.then_some(KeyId::CLUSTER)), digest, change)
    }

    fn is_moved(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.meta.unlinks_moved_layers() && self.tables().has_other_key(name, digest)?)
    }

    /// Restarts the grace period of a link when an image is deleted, if [`Applier::is_left_behind`] may end the link.
    /// A running push may have just found the layer there.
    pub(super) fn renew_moved_link(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        if self.is_moved(name, digest)?
            && let Some(link) = self.tables().link(name, digest)?
        {
            self.put(LINKS, digest_key(name, digest), &LinkRecord { linked_at: self.meta.time, ..link })?;
        }
        Ok(())
    }

    /// Returns whether no image of the repository `name` has the blob. Below level 19, a repository with another key
    /// must also have it. `named` remembers the blobs of each repository whose manifests were read.
    pub(super) fn is_left_behind(
        &self,
        name: &Name,
        digest: &Digest,
        named: &mut BTreeMap<Name, BTreeSet<Digest>>,
    ) -> Result<bool, StoreError> {
        if self.meta.unlinks_shared_blobs() {
            return Ok(self.tables().images_using(name, digest)? == 0);
        }
        if !self.is_moved(name, digest)? {
            return Ok(false);
        }
        if !named.contains_key(name) {
            named.insert(name.clone(), self.tables().named_blobs(name)?);
        }
        Ok(named.get(name).is_some_and(|blobs| !blobs.contains(digest)))
    }

    pub(super) fn change_share(
        &mut self,
        key: Option<KeyId>,
        digest: &Digest,
        change: impl FnOnce(&mut KeyShare),
    ) -> Result<(), StoreError> {
        let Some(key) = key else { return Ok(()) };
        let mut shares = self.shares(digest)?;
        let at = shares.binary_search_by_key(&key, |share| share.key).unwrap_or_else(|at| {
            shares.insert(at, KeyShare { key, links: 0, references: 0 });
            at
        });
        change(&mut shares[at]);
        shares.retain(|share| share.links > 0 || share.references > 0);
        if shares.is_empty() {
            self.remove(BLOB_KEYS, digest.key())
        } else {
            self.put(BLOB_KEYS, digest.key(), &shares)
        }
    }

    fn shares(&self, digest: &Digest) -> Result<Vec<KeyShare>, StoreError> {
        Ok(self.tables().row(BLOB_KEYS, &digest.key())?.unwrap_or_default())
    }

    /// Deletes the keys whose waiting period is over, and their aliases.
    pub(super) fn expire_keys(&mut self) -> Result<(), StoreError> {
        for record in self.tables().all_documents(Family::KmsKey)? {
            let Document::KmsKey(key) = &record.document else { continue };
            if !matches!(key.state, KeyState::PendingDeletion { at } if at <= self.meta.time) {
                continue;
            }
            self.forget_document(&record.document.id())?;
            for alias in self.tables().all_documents(Family::KeyAlias)? {
                if matches!(&alias.document, Document::KeyAlias(alias) if alias.key == key.id) {
                    self.forget_document(&alias.document.id())?;
                }
            }
        }
        Ok(())
    }
}
