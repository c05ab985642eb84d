//! Keeps the manifests that the block of a digest covers. They alone say which children and layers are blocked, so they
//! must outlive their images.

use std::collections::BTreeSet;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Manifest, Reference, Walk};
use flotilla_registry::document::{Block, DocumentType, Family};

use super::Applier;
use crate::format::{BLOCKED_MANIFESTS, empty_row};

impl Applier<'_, '_> {
    pub(super) fn keep_blocked_manifests(&mut self, block: &Block) -> Result<(), StoreError> {
        for digest in self.covered_manifests(block)? {
            self.overlay.write(BLOCKED_MANIFESTS, blocked_key(&digest, block), Some(empty_row()))?;
        }
        Ok(())
    }

    pub(super) fn release_blocked_manifests(&mut self, block: &Block) -> Result<(), StoreError> {
        for digest in self.covered_manifests(block)? {
            self.remove(BLOCKED_MANIFESTS, blocked_key(&digest, block))?;
            self.remove_manifest_if_unused(&digest)?;
        }
        Ok(())
    }

    pub(super) fn keep_manifests_of_all_blocks(&mut self) -> Result<(), StoreError> {
        let records = self.tables().all_documents(Family::Block)?;
        records.iter().filter_map(|it| Block::of(&it.document)).try_for_each(|it| self.keep_blocked_manifests(it))
    }

    pub(super) fn is_kept_for_block(&self, digest: &Digest) -> Result<bool, StoreError> {
        Ok(!self.tables().scan_prefix(BLOCKED_MANIFESTS, &digest.key(), None, 1)?.is_empty())
    }

    /// Returns the digest that a block names and its children at any depth, whether or not they are stored.
    fn covered_manifests(&self, block: &Block) -> Result<BTreeSet<Digest>, StoreError> {
        let Some(Reference::Digest(top)) = block.reference().filter(|_| self.meta.keeps_blocked_manifests()) else {
            return Ok(BTreeSet::new());
        };
        Walk::reach([top], |digest| {
            let stored = self.tables().manifest(digest)?.zip(self.tables().manifest_bytes(digest)?);
            let manifest = stored.and_then(|(record, bytes)| Manifest::parse(Some(&record.media_type.0), &bytes).ok());
            Ok(Vec::from_iter(manifest.iter().flat_map(Manifest::child_digests)))
        })
    }
}

fn blocked_key(digest: &Digest, block: &Block) -> Vec<u8> {
    [digest.key().as_slice(), block.what.as_bytes()].concat()
}
