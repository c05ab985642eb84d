//! Handles pushes: first the blob uploads, then the manifest that references them.
//!
//! An upload belongs to the node where it began. The upload id names that node, so any node can accept a request for
//! the upload and forward it.
//!
//! A push can create a link in three ways:
//! - It uploads the blob.
//! - It mounts the blob from a repository that the caller may read. If that one is private, this one must be too.
//! - It reuses a blob that the cluster already stores (`adopt`). For this, the caller must be allowed to read
//!   everything.
//!
//! Invariants:
//! - An acknowledged blob is recorded in the state and stored on two nodes (or on one, if there is no other).
//! - An acknowledged image's blobs could be read, and had those copies, when its manifest arrived.
//! - No part of an upload is visible before its digest has matched.

mod adopt;

mod forward;
mod manifest;
mod owner;
mod quota;
mod repository;
mod second_copy;
mod signatures;
mod signing_request;
mod skipped;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, Name};
use flotilla_peer::{Health, Peers, Router};
use flotilla_registry::{
    access::{Action, Resource},
    kms::KeyManager,
};
use flotilla_runtime::{ByteStream, Clock, Published};
use flotilla_state::{Op, Outcome, View};
use flotilla_transfer::Availability;

pub use self::{
    manifest::{NewManifest, Pushed},
    signatures::ManagedSigning,
};
use self::{
    owner::{Upload, UploadOwner, UploadStep},
    second_copy::CopyUpload,
};
use crate::{
    Access, DataKeys, Parts, Permit, Proposer, Pull, PushError, ServiceError, UploadClaims, servable::Servable,
};

/// The account setting that lets clients mount blobs from other repositories.
const MOUNTING: &str = "BLOB_MOUNTING";

/// Accepts uploads, mounts and manifests from clients. It forwards each step of an upload to the node that owns it.
pub struct Push {
    node: NodeId,
    clock: Clock,
    view: Published<View>,
    peers: Peers,
    /// The health of the other nodes, used to detect that an upload's node is down.
    health: Published<Health>,
    access: Arc<Access>,
    servable: Arc<Servable>,
    /// Fetches the blobs that a client did not upload, because the upstream has them.
    pull: Arc<Pull>,
    keys: Arc<DataKeys>,
    proposer: Proposer,
    owner: Arc<UploadOwner>,
}

impl Push {
    pub(crate) fn new(
        parts: &Parts,
        access: Arc<Access>,
        servable: Arc<Servable>,
        pull: Arc<Pull>,
        proposer: Proposer,
    ) -> Self {
        let owner = Arc::new(UploadOwner::new(parts, proposer.clone()));
        Self {
            node: parts.node.node,
            clock: parts.host.clock.clone(),
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            access,
            servable,
            keys: parts.keys.clone(),
            pull,
            proposer,
            owner,
        }
    }

    pub(crate) fn mount(&self, router: Router) -> Router {
        router.mount::<Upload>(&self.owner).mount::<CopyUpload>(&self.owner.second_copies)
    }

    /// Starts an upload into `repository` and returns the upload id. A missing repository is created if a creation
    /// template covers its name.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` if the repository is missing and no template covers it.
    /// - `Denied` if the repository is missing and the caller may not create it.
    /// - A [`PushError`] if a cache rule forbids the push, too many uploads are open, or the disk is full or fails.
    pub async fn begin(&self, permit: Permit<'_>, repository: &Name) -> Result<String, ServiceError> {
        let incarnation = self.ensure_repository(permit, repository).await?;
        let incarnation = self.view.load().meta.binds_uploads().then_some(incarnation);
        let session = self.owner.begin(self.keys.recipients_for(std::slice::from_ref(repository))?).await?.0;
        self.access.upload_token(permit.caller(), repository, UploadClaims { node: self.node, session, incarnation })
    }

    /// Appends `body` to an upload and syncs it to disk. Returns the upload's new length.
    ///
    /// # Errors
    /// [`PushError::OutOfOrder`] if `from` is given and is not the upload's current length. The error says where to
    /// continue.
    pub async fn append(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        upload: &str,
        from: Option<u64>,
        body: ByteStream,
    ) -> Result<ByteLen, ServiceError> {
        self.run_step(permit, repository, upload, UploadStep::Append { from }, body).await
    }

    /// Appends one part of a multipart upload. As in AWS, every part except the last must have at least 5 MiB.
    ///
    /// # Errors
    /// As [`Push::append`].
    pub async fn append_part(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        upload: &str,
        from: u64,
        part: Bytes,
    ) -> Result<ByteLen, ServiceError> {
        self.run_step(permit, repository, upload, UploadStep::Part { from }, part.into()).await
    }

    /// Returns the number of bytes uploaded so far.
    ///
    /// # Errors
    /// [`PushError::UnknownUpload`] if the upload has ended or expired, or belongs to another caller.
    pub async fn status(&self, permit: Permit<'_>, repository: &Name, upload: &str) -> Result<ByteLen, ServiceError> {
        self.run_step(permit, repository, upload, UploadStep::Append { from: None }, ByteStream::empty()).await
    }

    /// Cancels an upload.
    ///
    /// # Errors
    /// [`PushError::UnknownUpload`] if the upload has already ended, or belongs to another caller.
    pub async fn cancel(&self, permit: Permit<'_>, repository: &Name, upload: &str) -> Result<(), ServiceError> {
        self.run_step(permit, repository, upload, UploadStep::Cancel, ByteStream::empty()).await.map(|_| ())
    }

    /// Appends the last bytes, verifies the digest, and links the blob. Returns the blob's length.
    ///
    /// # Errors
    /// A [`PushError`] if the upload is unknown or cannot be completed. If the bytes do not match the digest, the error
    /// is [`PushError::Mismatch`] and the upload is deleted.
    pub async fn finish(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        upload: &str,
        digest: &Digest,
        from: Option<u64>,
        body: ByteStream,
    ) -> Result<ByteLen, ServiceError> {
        let (upload, incarnation) = self.open(permit, repository, upload).await?;
        repository::check_rule(&self.view.load(), repository)?;
        self.servable.check_open(repository).await?;
        let step = UploadStep::Finish { from, repository: repository.clone(), incarnation, digest: *digest };
        self.send_within_limits(repository, &upload, step, body).await
    }

    /// Adds a blob of the repository `from` to `repository`, without an upload. The caller must be allowed to read the
    /// blob in `from`.
    ///
    /// Returns whether `repository` can serve the blob afterwards. On `false`, the client has to upload it.
    ///
    /// # Errors
    /// As [`Push::begin`].
    pub async fn mount_blob(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
        from: Option<&Name>,
    ) -> Result<bool, ServiceError> {
        let incarnation = self.ensure_repository(permit, repository).await?;
        let view = self.view.load();
        if self.servable.link(repository, digest)?.is_some() {
            return Ok(self.servable.stored_len(repository, digest, Availability::Redundant).await?.is_some());
        }
        let Some(from) = from else { return Ok(false) };
        let is_on = view.tables().settings()?.account_settings.get(MOUNTING).is_some_and(|value| value == "ENABLED");
        drop(view);
        Ok(is_on && self.mount_from(permit, repository, incarnation, digest, from).await?)
    }

    /// Like [`Push::mount_blob`], for an existing repository and whatever the account setting for clients says.
    pub(crate) async fn mount_from(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        incarnation: u64,
        digest: &Digest,
        from: &Name,
    ) -> Result<bool, ServiceError> {
        let view = self.view.load();
        let Some(size) = self.servable.link(from, digest)? else { return Ok(false) };
        // A mount from a private repository would make this one private too, and so close all its images to anonymous
        // callers for good. An upload does not.
        if view.tables().is_private(from)? && !view.tables().is_private(repository)? {
            return Ok(false);
        }
        // The blob's object in the bucket keeps its key until it is uploaded again, and an external key can end at once.
        let key_of =
            |name| Ok::<_, ServiceError>(view.tables().repository(name)?.and_then(|it| it.settings.encryption.key()));
        let external =
            key_of(from)?.filter(|id| view.documents.key(*id).is_some_and(|it| it.manager == KeyManager::External));
        if external.is_some() && external != key_of(repository)? {
            return Ok(false);
        }
        if self.servable.check_blob(from, digest).await.is_err() {
            return Ok(false);
        }
        drop(view);
        // Another account can download no layer, so it may mount from every repository that it replicates to.
        let download = self.access.other_account(permit.caller()).is_none().then_some("ecr:GetDownloadUrlForLayer");
        for action in ["ecr:BatchCheckLayerAvailability"].into_iter().chain(download) {
            let source = Resource::Repository(from.clone());
            match self.access.allow(permit.caller(), Action(action), &source).await {
                Ok(_) => {}
                // Respond as if the blob did not exist, so that its presence is not revealed.
                Err(ServiceError::Denied { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        // A mount must not carry a layer past the gate that would refuse its download.
        if from != repository
            && download.is_some()
            && self.pull.has_gate(from)
            && self.pull.refused_owner(from, *digest).await?.is_some()
        {
            return Ok(false);
        }
        match self.owner.link(repository, incarnation, digest, size, Some(from)).await {
            Ok(()) => Ok(true),
            Err(error) => {
                tracing::info!(%repository, %from, %digest, %error, "failed to mount a blob; the client will upload it instead");
                Ok(false)
            }
        }
    }

    /// Removes a repository's link to a blob.
    ///
    /// # Errors
    /// `NoBlob` if the repository has no link to the blob. [`PushError::BlobInUse`] if an image references it.
    pub async fn delete_blob(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        if self.view.load().tables().link(repository, digest)?.is_none() {
            return Err(ServiceError::NoBlob { repository: repository.clone(), digest: *digest });
        }
        let view = self.view.load();
        if !view.meta.counts_foreign_layers() && view.tables().foreign_layers(repository)?.contains(digest) {
            return Err(PushError::BlobInUse.into());
        }
        let op = Op::UnlinkBlobs { links: vec![(repository.clone(), *digest)], older_than: Duration::ZERO };
        match self.proposer.propose_without_key(permit, op).await? {
            Outcome::Blobs(unlinked) if unlinked.is_empty() => Err(PushError::BlobInUse.into()),
            Outcome::Blobs(_) => Ok(()),
            _ => Err(ServiceError::Unexpected("UnlinkBlobs")),
        }
    }
}
