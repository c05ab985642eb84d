//! Gives the blobs of a pushed manifest the copies that an upload to this node would have made. The client may have
//! skipped their uploads, or their nodes may have failed since. See `docs/protocols.md#skipped-blobs`.

use std::time::Duration;

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name, Walk};
use flotilla_transfer::Availability;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use super::{Push, PushError};
use crate::{Permit, ServiceError, servable::refuse_unreadable, served::wait_until_stored};

/// Maximum number of blobs of one manifest that are copied at once.
const MAX_CONCURRENT_COPIES: usize = 4;
/// How long a manifest waits for the copies of its blobs. The time that they take at [`SLOWEST_RATE`] is added.
const COPY_TIMEOUT: Duration = Duration::from_secs(45);
/// Bytes per second.
const SLOWEST_RATE: ByteLen = ByteLen::mib(1);
/// How long a manifest waits for the copies of its signatures.
const SIGNATURES_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// A linked blob that lacks copies, or that this region does not keep yet.
struct Unsecured {
    digest: Digest,
    len: ByteLen,
    is_readable: bool,
}

impl Push {
    /// Returns whether this region keeps a stored image, as a push to this node would make it do.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn is_kept_here(&self, _: Permit<'_>, repository: &Name, image: &Digest) -> Result<bool, ServiceError> {
        Ok(self.servable.is_kept_in(&self.owner.home(), repository, image).await?)
    }

    /// Makes sure that each linked blob of the image can be read, is stored twice, and is kept by this region. Blobs
    /// without a link are left to the state, whose refusal lists them all.
    ///
    /// # Errors
    /// - `Refused(Unlinked)` if a blob cannot be read.
    /// - [`PushError::OneCopy`] if no node can take a second copy.
    /// - `Unavailable` if the copies take too long. The next attempt continues them.
    pub(super) async fn secure_blobs(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        incarnation: u64,
        manifest: &Manifest,
    ) -> Result<(), ServiceError> {
        if !self.knows_content(repository, manifest)? {
            // The leader may know more, and would accept what this node has not checked.
            self.proposer.barrier().await?;
        }
        let unsecured = self.unsecured_blobs(repository, self.servable.blobs_of(repository, manifest).await?).await?;
        if unsecured.is_empty() {
            return Ok(());
        }
        // A node without a majority must neither call a blob missing, nor copy one for a push that it cannot record.
        self.proposer.barrier().await?;
        let bytes = unsecured.iter().fold(0u64, |sum, blob| sum.saturating_add(blob.len.0));
        let secure = async {
            self.recover_unreadable(permit, repository, &unsecured).await?;
            for blobs in unsecured.chunks(MAX_CONCURRENT_COPIES) {
                try_join_all(blobs.iter().map(|blob| self.copy_here(repository, incarnation, blob))).await?;
            }
            Ok(())
        };
        let secured = timeout(COPY_TIMEOUT + Duration::from_secs(bytes / SLOWEST_RATE.0), Box::pin(secure)).await;
        secured.unwrap_or(Err(ServiceError::Unavailable { retry_after: RETRY_AFTER }))
    }

    /// Returns whether this node's state has everything that the manifest requires.
    pub(super) fn knows_content(&self, repository: &Name, manifest: &Manifest) -> Result<bool, StoreError> {
        let (view, mut is_known) = (self.view.load(), true);
        for blob in &manifest.blobs {
            is_known = is_known && view.tables().link(repository, &blob.digest)?.is_some();
        }
        for child in &manifest.children {
            is_known = is_known && view.tables().image(repository, &child.digest)?.is_some();
        }
        Ok(is_known)
    }

    /// Makes this region keep the managed signatures of an image that is pushed again, and of its children. No client
    /// would push them. The image does not depend on them, so a failure is only logged.
    ///
    /// Returns those of the image's own signatures that cannot be read, which the push must have made again.
    pub(super) async fn bring_signatures(
        &self,
        repository: &Name,
        incarnation: u64,
        (digest, manifest): (Digest, &Manifest),
    ) -> Result<Vec<Digest>, StoreError> {
        let mut signatures = Vec::new();
        for image in manifest.child_digests().chain([digest]) {
            signatures.extend(self.view.load().tables().managed_signatures(repository, &image)?);
        }
        if signatures.is_empty() {
            return Ok(Vec::new());
        }
        let blobs = Vec::from_iter(self.servable.blobs_below(repository, Walk::new(signatures)).await?);
        let unsecured = self.unsecured_blobs(repository, blobs).await?;
        let copy = async {
            for blobs in unsecured.chunks(MAX_CONCURRENT_COPIES) {
                let readable = blobs.iter().filter(|blob| blob.is_readable);
                try_join_all(readable.map(|blob| self.copy_here(repository, incarnation, blob))).await?;
            }
            Ok::<_, ServiceError>(())
        };
        if !matches!(timeout(SIGNATURES_TIMEOUT, copy).await, Ok(Ok(()))) {
            tracing::warn!(%repository, %digest, "failed to copy an image's signatures to this region");
        }
        let (records, mut unreadable) = (self.view.load().tables().signing_statuses(repository, &digest)?, Vec::new());
        for signature in records.into_iter().flat_map(|record| record.signatures) {
            let own = self.servable.blobs_below(repository, Walk::new([signature])).await?;
            if unsecured.iter().any(|blob| !blob.is_readable && own.contains(&blob.digest)) {
                unreadable.push(signature);
            }
        }
        Ok(unreadable)
    }

    async fn unsecured_blobs(&self, repository: &Name, blobs: Vec<Digest>) -> Result<Vec<Unsecured>, StoreError> {
        let (mut digests, mut lens) = (Vec::new(), Vec::new());
        for digest in blobs {
            if let Some(link) = self.view.load().tables().link(repository, &digest)? {
                digests.push(digest);
                lens.push(link.size);
            }
        }
        let found = self.owner.transfer.availability(&digests, Availability::RedundantHere).await;
        let (view, home, mut unsecured) = (self.view.load(), self.owner.home(), Vec::new());
        for ((digest, len), found) in digests.into_iter().zip(lens).zip(found) {
            // A region may evict the copies of a blob unless it is one of the blob's homes.
            let is_kept = view.tables().blob(&digest)?.is_some_and(|blob| blob.homes.contains(&home));
            if found < Availability::RedundantHere || !is_kept {
                unsecured.push(Unsecured { digest, len, is_readable: found > Availability::Unreadable });
            }
        }
        Ok(unsecured)
    }

    /// Gets the unreadable blobs back, and refuses the push at the first one for which that fails.
    async fn recover_unreadable(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        blobs: &[Unsecured],
    ) -> Result<(), ServiceError> {
        let target = self.servable.target(repository);
        let mut unreadable = Vec::from_iter(blobs.iter().filter(|blob| !blob.is_readable).map(|blob| blob.digest));
        while let Some(digest) = &unreadable.last().copied() {
            let fetch = async {
                let served = self.pull.blob(permit, &target, digest).await?;
                let is_stored = wait_until_stored(&self.owner.transfer, served.blob, digest).await?;
                if is_stored { Ok(()) } else { Err(ServiceError::from(PushError::Full)) }
            };
            let is_back = match (self.servable.is_durable(digest)?, &target.origin) {
                // The blob was only cached, and has been evicted.
                (false, _) => fetch.await.map(|()| true)?,
                // The upstream need not have a blob that was pushed.
                (true, Some(_)) => fetch.await.is_ok(),
                (true, None) => self.servable.wait_for_holder(digest).await?,
            };
            if !is_back {
                return Err(refuse_unreadable(repository, unreadable));
            }
            unreadable.pop();
        }
        Ok(())
    }

    async fn copy_here(&self, repository: &Name, incarnation: u64, blob: &Unsecured) -> Result<(), ServiceError> {
        let (transfer, digest) = (&self.owner.transfer, blob.digest);
        // Replication may be copying the blob slowly, and now a client waits for it.
        transfer.lift_rate_limit(&digest);
        // A mount from the repository itself keeps the blob's object in the bucket, which an upload would replace.
        let Err(error) = self.owner.link(repository, incarnation, &digest, blob.len, Some(repository)).await else {
            return Ok(());
        };
        // The blob's nodes may have failed during the copy.
        if matches!(error, PushError::Failed(_))
            && transfer.availability(&[digest], Availability::Readable).await == [Availability::Unreadable]
        {
            return Err(refuse_unreadable(repository, vec![digest]));
        }
        Err(error.into())
    }
}
