//! Decides which linked blobs a push may rely on. A link alone proves nothing, because it stays when the blob is
//! evicted or its nodes fail. See `docs/protocols.md#skipped-blobs`.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_consensus::DisasterRecoveryError;
use flotilla_oci::{Digest, Manifest, Name, Walk};
use flotilla_registry::{Refusal, image::Provenance};
use flotilla_runtime::Published;
use flotilla_state::View;
use flotilla_transfer::{Availability, ReplicaRequirement, Transfer, replica_requirement};

use super::Servable;
use crate::{PushError, ServiceError, settings::rules::content::allows_push};

/// Number of manifests to read before yielding to other tasks.
const MANIFESTS_PER_TURN: usize = 50;
/// Maximum number of blobs that a refusal lists.
const MAX_LISTED: usize = 100;
/// How long a push waits while none of its bytes reach the disaster recovery regions. This must be less than the minute
/// after which AWS SDKs time out. Copies that have started continue after the push stops waiting.
pub(crate) const DR_SYNC_TIMEOUT: Duration = Duration::from_secs(40);

impl Servable {
    /// Returns the length of a linked blob that is at least as available as `wanted`. A blob that is only cached need
    /// only be readable, because it gets its copies with the first manifest that is pushed for it.
    pub(crate) async fn stored_len(
        &self,
        repository: &Name,
        digest: &Digest,
        wanted: Availability,
    ) -> Result<Option<ByteLen>, StoreError> {
        let Some(len) = self.link(repository, digest)? else { return Ok(None) };
        Ok(self.short_of(&[*digest], wanted).await?.is_empty().then_some(len))
    }

    /// Returns those of the linked blobs that a client must upload again. If the repository accepts no pushes, these
    /// are only the lost ones.
    pub(crate) async fn needing_upload(
        &self,
        repository: &Name,
        digests: &[Digest],
    ) -> Result<Vec<Digest>, StoreError> {
        let target = self.target(repository);
        if target.rule().map_or(Ok(true), |rule| allows_push(&self.view.load(), rule))? {
            return self.short_of(digests, Availability::Redundant).await;
        }
        let mut lost = Vec::new();
        for digest in digests {
            if self.is_unrecoverable(&target, digest).await? {
                lost.push(*digest);
            }
        }
        Ok(lost)
    }

    /// Returns whether every blob of a stored image can be read now. A cached image always passes, because its blobs
    /// are fetched when they are pulled.
    pub(crate) async fn is_readable(&self, repository: &Name, image: &Digest) -> Result<bool, StoreError> {
        let blobs = self.blobs_below(repository, Walk::new([*image])).await?;
        Ok(self.short_of(&Vec::from_iter(blobs), Availability::Readable).await?.is_empty())
    }

    /// Returns whether `manifest` has layers, all of them pushed ones that cannot be read now.
    pub(crate) async fn lacks_all_layers(&self, manifest: &Manifest) -> Result<bool, StoreError> {
        for layer in manifest.blobs.iter().skip(1) {
            if !self.is_durable(&layer.digest)?
                || self.short_of(&[layer.digest], Availability::Readable).await?.is_empty()
            {
                return Ok(false);
            }
        }
        Ok(manifest.blobs.len() > 1)
    }

    /// Returns whether the reachable nodes of `region` have those blobs of the `images` that the region must keep.
    pub(crate) async fn is_stored_in(&self, region: &str, repository: &Name, images: Walk) -> Result<bool, StoreError> {
        let mut required = Vec::new();
        for digest in self.blobs_below(repository, images).await? {
            let view = self.view.load();
            let Some(record) = view.tables().blob(&digest)? else { continue };
            if replica_requirement(&view.cluster.map, view.bucket(), region, &record) == ReplicaRequirement::Durable {
                required.push((digest, record.size));
            }
        }
        let mut nodes = BTreeSet::from_iter(self.view.load().cluster.map.ring_members(region).iter().map(|it| it.id));
        nodes.retain(|node| !self.health.load().is_suspect(*node));
        let holders = Box::pin(self.transfer.census(&mut nodes, &required)).await;
        Ok(holders.iter().all(|holders| !holders.is_empty()))
    }

    /// Returns whether `region` is a home of every blob of a pushed image, and of its managed signatures.
    pub(crate) async fn is_kept_in(&self, region: &str, repository: &Name, image: &Digest) -> Result<bool, StoreError> {
        let signings = self.view.load().tables().signing_statuses(repository, image)?;
        let images = Walk::new(signings.into_iter().flat_map(|record| record.signatures).chain([*image]));
        for digest in self.blobs_below(repository, images).await? {
            if self.view.load().tables().blob(&digest)?.is_some_and(|blob| blob.homes.iter().all(|home| home != region))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes sure that the blobs of a deleted or archived image can be read and have their copies. They stay in their
    /// regions.
    ///
    /// # Errors
    /// `Refused(Unlinked)` if a blob cannot be read. [`PushError::OneCopy`] if no node can take a second copy,
    /// and [`PushError::Apart`] as [`wait_for_dr_sync`].
    pub(crate) async fn secure_returning(&self, repository: &Name, image: &Digest) -> Result<(), ServiceError> {
        let is_hidden = |view: &View| {
            let is_archived = view.tables().archive(repository, image)?.is_some_and(|record| record.archived);
            Ok::<_, StoreError>(is_archived || view.tables().deleted_image(repository, image)?.is_some())
        };
        if !is_hidden(&self.view.load())? {
            return Ok(());
        }
        let digests = Vec::from_iter(self.blobs_below(repository, Walk::new([*image])).await?);
        let found = Box::pin(self.transfer.availability(&digests, Availability::Redundant)).await;
        let with = |wanted| digests.iter().zip(&found).filter(move |(_, it)| **it == wanted).map(|(digest, _)| *digest);
        let (unreadable, single) =
            (Vec::from_iter(with(Availability::Unreadable)), Vec::from_iter(with(Availability::Readable)));
        if !unreadable.is_empty() {
            return Err(refuse_unreadable(repository, unreadable));
        }
        for digest in single {
            let Some(len) = self.view.load().tables().blob(&digest)?.and_then(|blob| blob.size) else { continue };
            let copies = Box::pin(self.transfer.reach_write_quorum(&digest, len)).await;
            copies.map_err(|error| PushError::from(&error))?.ok_or(PushError::OneCopy)?;
        }
        self.sync_linked(repository, &digests).await
    }

    /// Calls [`wait_for_dr_sync`] for those of `digests` that the repository has. The change itself refuses the others.
    pub(crate) async fn sync_linked(&self, repository: &Name, digests: &[Digest]) -> Result<(), ServiceError> {
        let mut blobs = Vec::with_capacity(digests.len());
        for digest in digests {
            blobs.extend(self.view.load().tables().link(repository, digest)?.map(|link| (*digest, link.size)));
        }
        let synced = Box::pin(wait_for_dr_sync(&self.view, &self.transfer, &blobs)).await;
        Ok(synced.map_err(|_| PushError::Apart(self.consensus.count_unacknowledged(DisasterRecoveryError::Behind)))?)
    }

    /// Returns the blobs that a pull of `manifest` needs: its own, and those of the pushed images that it lists.
    pub(crate) async fn blobs_of(&self, repository: &Name, manifest: &Manifest) -> Result<Vec<Digest>, StoreError> {
        let mut blobs = self.blobs_below(repository, Walk::new(manifest.child_digests())).await?;
        blobs.extend(self.view.load().tables().blobs_of(repository, manifest)?.iter().map(|blob| blob.digest));
        Ok(Vec::from_iter(blobs))
    }

    /// Returns the blobs of those `images` that were pushed, even if they are deleted now, and of their children.
    pub(crate) async fn blobs_below(
        &self,
        repository: &Name,
        mut images: Walk,
    ) -> Result<BTreeSet<Digest>, StoreError> {
        let (mut blobs, mut visited) = (BTreeSet::new(), 0);
        while let Some(digest) = images.next() {
            visited += 1;
            if visited % MANIFESTS_PER_TURN == 0 {
                tokio::task::yield_now().await;
            }
            let view = self.view.load();
            let tables = view.tables();
            let image = match tables.image(repository, &digest)? {
                None => tables.deleted_image(repository, &digest)?.map(|deleted| deleted.image),
                image => image,
            };
            let Some(image) = image.filter(|image| image.provenance == Provenance::Pushed) else { continue };
            let Some(manifest) = tables.parsed_manifest(&image)? else { continue };
            blobs.extend(tables.blobs_of(repository, &manifest)?.iter().map(|blob| blob.digest));
            images.follow(manifest.child_digests());
        }
        Ok(blobs)
    }

    /// Returns the blobs that cannot be read now, and the durable ones that are less available than `wanted`.
    async fn short_of(&self, digests: &[Digest], wanted: Availability) -> Result<Vec<Digest>, StoreError> {
        let (mut durable, mut cached) = (Vec::new(), Vec::new());
        for digest in digests {
            if self.is_durable(digest)? { &mut durable } else { &mut cached }.push(*digest);
        }
        let mut short = Vec::new();
        for (digests, wanted) in [(durable, wanted), (cached, Availability::Readable)] {
            // Boxed, so that the search does not enlarge the future of every request.
            let found = Box::pin(self.transfer.availability(&digests, wanted)).await;
            short.extend(digests.into_iter().zip(found).filter(|(_, found)| *found < wanted).map(|(digest, _)| digest));
        }
        Ok(short)
    }

    pub(crate) fn is_durable(&self, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.view.load().tables().blob(digest)?.is_some_and(|blob| blob.is_durable()))
    }
}

/// With `dr.sync`, waits until the recovery regions have these blobs. Fails with [`PushError::Apart`] if they cannot.
pub(crate) async fn wait_for_dr_sync(
    view: &Published<View>,
    transfer: &Transfer,
    blobs: &[(Digest, ByteLen)],
) -> Result<(), PushError> {
    let is_on = view.load().recovery().sync;
    if is_on && !transfer.sync_regions_unless_stalled(blobs, DR_SYNC_TIMEOUT).await {
        return Err(PushError::Apart(DisasterRecoveryError::Behind));
    }
    Ok(())
}

/// Returns the refusal of an image whose blobs are linked but cannot be read. It is the one for blobs that were never
/// uploaded, because the remedy is the same, and clients know it.
pub(crate) fn refuse_unreadable(repository: &Name, mut digests: Vec<Digest>) -> ServiceError {
    tracing::warn!(%repository, blobs = digests.len(), "refused an image, because no reachable node has some of its blobs");
    digests.truncate(MAX_LISTED);
    Refusal::Unlinked { repository: repository.clone(), digests }.into()
}
