//! Counts each blob's links and references by the key of their repository, and deletes keys whose time has come.
//!
//! Invariant: a repository's key never changes, so a count is released under the key that it was added under.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::{Document, Family},
    kms::{KeyId, KeyState},
};

use super::Applier;
use crate::{KeyShare, format::BLOB_KEYS};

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
