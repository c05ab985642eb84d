//! Checks whether an image could be pulled without its upstream.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::store::StoreError;
use flotilla_oci::{Descriptor, Digest, MAX_IMAGE_MANIFESTS, Name, Platform, Walk};

use super::{Prefetch, options};
use crate::{Permit, ServiceError, attestations};

/// The blobs and child manifests that one manifest references.
pub(super) struct Contents {
    /// The blobs, without duplicates.
    pub blobs: Vec<Descriptor>,
    children: Vec<Digest>,
    /// The children that the repository's rule prefetches.
    pub wanted_children: Vec<Digest>,
    /// The attestations of the children that are wanted or stored.
    pub attestations: BTreeSet<Digest>,
}

impl Prefetch {
    /// Returns the blobs and child manifests that an image references, or `None` if the repository does not have the
    /// image.
    pub(super) fn contents(&self, repository: &Name, digest: &Digest) -> Result<Option<Contents>, StoreError> {
        let view = self.view.load();
        let tables = view.tables();
        let Some(image) = tables.image(repository, digest)? else { return Ok(None) };
        let Some(manifest) = tables.parsed_manifest(&image)? else { return Ok(None) };
        let (mut blobs, mut seen) = (tables.blobs_of(repository, &manifest)?, BTreeSet::new());
        blobs.retain(|blob| seen.insert(blob.digest));
        let children: Vec<Digest> = manifest.child_digests().filter(|child| seen.insert(*child)).collect();
        let (mut wanted_children, mut attestations) = (Vec::<Digest>::new(), BTreeSet::new());
        if let Some(rule) = view.rules.rule_of(repository).filter(|_| !children.is_empty()) {
            let (document, own) = (options::of_rule(&view, &rule.prefix), options::own_platform());
            let bytes = tables.manifest_bytes(digest)?.unwrap_or_default();
            let offered: BTreeMap<Digest, Platform> = Platform::of_index(&bytes).into_iter().collect();
            let is_wanted = |child: &&Digest| document.wants(offered.get(*child), &own, self.host.clock.now());
            wanted_children.extend(children.iter().filter(is_wanted).take(MAX_IMAGE_MANIFESTS));
            for listed in attestations::of_index(&bytes).into_iter().take(MAX_IMAGE_MANIFESTS) {
                if wanted_children.contains(&listed.image) || tables.image(repository, &listed.image)?.is_some() {
                    attestations.insert(listed.digest);
                }
            }
        }
        Ok(Some(Contents { blobs, children, wanted_children, attestations }))
    }

    /// Returns all blobs of an image, or `None` if the image is incomplete. An image is complete if the repository has
    /// its manifests, and is recorded as having each of its blobs.
    ///
    /// For an index, only some child images have to be complete: those that the cache rule prefetches, those that are
    /// already imported, and their attestations. An index with children but none of these kinds is incomplete.
    pub(super) fn linked_blobs(&self, repository: &Name, digest: &Digest) -> Result<Option<Vec<Digest>>, StoreError> {
        let (mut walk, mut blobs) = (Walk::new([*digest]), Vec::new());
        while let Some(digest) = walk.next() {
            let Some(contents) = self.contents(repository, &digest)? else { return Ok(None) };
            for blob in &contents.blobs {
                if self.view.load().tables().link(repository, &blob.digest)?.is_none() {
                    return Ok(None);
                }
                blobs.push(blob.digest);
            }
            let mut needed = contents.wanted_children;
            for child in &contents.children {
                needed.extend(self.view.load().tables().image(repository, child)?.map(|image| image.digest));
            }
            if needed.is_empty() && !contents.children.is_empty() {
                return Ok(None);
            }
            walk.follow(needed);
            walk.follow(contents.attestations);
            if walk.check_limits(0).is_err() {
                return Ok(None);
            }
        }
        Ok(Some(blobs))
    }

    /// Returns for each image whether it is complete. That means that the repository has a link to each of its blobs,
    /// and that a reachable node stores each of them.
    ///
    /// # Errors
    /// Fails if the state or this node's disk cannot be read.
    pub async fn are_complete(
        &self,
        _: Permit<'_>,
        repository: &Name,
        images: &[Digest],
    ) -> Result<Vec<bool>, ServiceError> {
        self.check_complete(repository, images).await
    }

    pub(super) async fn check_complete(&self, repository: &Name, images: &[Digest]) -> Result<Vec<bool>, ServiceError> {
        let mut needs = Vec::with_capacity(images.len());
        for image in images {
            needs.push(self.linked_blobs(repository, image)?);
            tokio::task::yield_now().await;
        }
        let blobs: BTreeSet<Digest> = needs.iter().flatten().flatten().copied().collect();
        let absent = self.transfer.stored_nowhere(blobs).await.map_err(ServiceError::Transfer)?;
        let is_stored = |blobs: Vec<Digest>| !blobs.iter().any(|blob| absent.contains(blob));
        Ok(needs.into_iter().map(|blobs| blobs.is_some_and(is_stored)).collect())
    }
}
