//! Keeps the signatures that follow an image for as long as that image. `tables/following.rs` says which those are.

use std::collections::BTreeSet;

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{NodeState, Refusal};

use super::{Applier, OpError, blobs::add_copies, collection::check_batch_size};
use crate::{
    DueImage, FetchedSignatures, KeepSignatures, MAX_BLOBS, Outcome,
    format::{SIGNATURE_FETCHES, digest_key},
};

/// Maximum size of a signature's blob that all regions keep. Anyone who pushes can call a layer a signature.
const MAX_SPREAD_LEN: ByteLen = ByteLen::mib(1);

impl Applier<'_, '_> {
    pub(super) fn keep_signatures(&mut self, keep: KeepSignatures) -> Result<Outcome, OpError> {
        let KeepSignatures { repository: name, image, is_complete, is_partial, home, blobs } = keep;
        check_batch_size("blobs", blobs.len(), MAX_BLOBS)?;
        if self.tables().image(&name, &image)?.is_none() {
            return Err(Refusal::Moved.into());
        }
        for (digest, _) in &blobs {
            if self.tables().link(&name, digest)?.is_none() {
                return Err(Refusal::Unlinked { repository: name, digests: vec![*digest] }.into());
            }
        }
        let digests = Vec::from_iter(blobs.iter().map(|(digest, _)| *digest));
        for (digest, copies) in blobs {
            self.change_blob(&digest, |blob| {
                blob.add_home(&home);
                add_copies(&mut blob.placement, copies);
            })?;
        }
        self.spread_signature(digests)?;
        if is_complete {
            let fetched = FetchedSignatures { at: self.meta.time, is_partial };
            self.put(SIGNATURE_FETCHES, digest_key(&name, &image), &fetched)?;
        }
        Ok(Outcome::Done)
    }

    /// Makes every region keep the blobs of a signature. A gate needs them wherever the image is stored or cached,
    /// even in a region that is cut off. Recovery regions keep them anyway.
    pub(super) fn spread_signature(&mut self, blobs: impl IntoIterator<Item = Digest>) -> Result<(), StoreError> {
        if !self.meta.spreads_signatures() {
            return Ok(());
        }
        let nodes = self.tables().cluster_nodes()?.into_values().filter(|node| {
            node.record.state != NodeState::Removed && node.member.as_ref().is_some_and(|it| it.weight > 0 && !it.dr)
        });
        let regions = BTreeSet::from_iter(nodes.map(|node| node.record.region));
        for digest in blobs {
            let is_small = |len: ByteLen| len <= MAX_SPREAD_LEN;
            if self.tables().blob(&digest)?.is_some_and(|it| !it.homes.is_empty() && it.size.is_some_and(is_small)) {
                self.change_blob(&digest, |blob| regions.iter().for_each(|region| blob.add_home(region)))?;
            }
        }
        Ok(())
    }

    /// Returns the stored image that `signature` follows.
    pub(super) fn followed_image(&self, name: &Name, signature: &Digest) -> Result<Option<Digest>, StoreError> {
        let record = self.tables().image(name, signature)?;
        record.map_or(Ok(None), |record| self.tables().followed_image(name, &record))
    }

    /// Returns whether a lifecycle policy must leave a signature alone for now, because its image has not gone first.
    pub(super) fn waits_for_image(&self, name: &Name, due: &DueImage) -> Result<bool, StoreError> {
        if !due.archive {
            return Ok(self.followed_image(name, &due.digest)?.is_some());
        }
        let subject = self.tables().image(name, &due.digest)?.and_then(|record| record.subject);
        match subject.or(self.followed_image(name, &due.digest)?).filter(|_| self.meta.signs_images()) {
            Some(image) => Ok(self.tables().image(name, &image)?.is_some() && !self.is_archived(name, &image)?),
            None => Ok(false),
        }
    }

    /// Returns the managed signatures that were deleted together with one of these deleted images. One that was deleted
    /// earlier was removed on purpose.
    pub(super) fn signatures_deleted_with(&self, name: &Name, images: &[Digest]) -> Result<Vec<Digest>, StoreError> {
        let deleted_at = |digest| self.tables().deleted_image(name, &digest).map(|it| it.map(|it| it.deleted_at));
        let mut found = Vec::new();
        for image in images {
            for signature in self.tables().managed_signatures(name, image)? {
                if deleted_at(signature)? == deleted_at(*image)? && !images.contains(&signature) {
                    found.push(signature);
                }
            }
        }
        Ok(found)
    }
}
