//! Pushes: bytes, then the manifest that names them.
//!
//! Invariants: what was acknowledged lies on two nodes (on one, when there is no other) and is recorded; a blob is in a
//! repository only by its link, which is made of bytes that came into that repository, of a link that the pusher may
//! read, or by whoever may read everything (`adopt`); nothing of an upload is seen before its digest matched.
//!
//! An upload belongs to the node where it began. Its name says which, so every node takes every request of it and hands
//! the bytes on.

mod adopt;
mod away;
mod error;
mod manifest;
mod owner;
mod repository;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, Name};
use flotilla_peer::{Health, Peers, Router};
use flotilla_registry::access::{Action, Resource};
use flotilla_runtime::{ByteStream, Clock, Published};
use flotilla_state::{Op, Outcome, View};

use self::owner::{Owner, Step, Upload};
pub use self::{
    error::PushError,
    manifest::{NewManifest, Pushed},
};
use crate::{Access, Parts, Permit, Pull, ServiceError, access::UploadClaims, blocks::Blocks, proposer::Proposer};

/// The account setting that lets clients mount blobs from other repositories.
const MOUNTING: &str = "BLOB_MOUNTING";

pub struct Push {
    node: NodeId,
    clock: Clock,
    view: Published<View>,
    peers: Peers,
    /// Of the nodes that uploads belong to.
    health: Published<Health>,
    access: Arc<Access>,
    pull: Arc<Pull>,
    blocks: Arc<Blocks>,
    proposer: Proposer,
    owner: Arc<Owner>,
}

impl Push {
    pub(crate) fn new(parts: &Parts, access: Arc<Access>, pull: Arc<Pull>, proposer: Proposer) -> Self {
        let owner = Arc::new(Owner::new(parts, proposer.clone()));
        Self {
            node: parts.node.node,
            clock: parts.host.clock.clone(),
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            access,
            blocks: pull.blocks().clone(),
            pull,
            proposer,
            owner,
        }
    }

    pub(crate) fn mount(&self, router: Router) -> Router {
        router.mount::<Upload>(&self.owner)
    }

    /// Begins an upload into `repository`, which is made when a template says so; its name.
    ///
    /// # Errors
    /// [`PushError`]; `Denied` when the repository is missing and the caller may not create one.
    pub async fn begin(&self, permit: Permit<'_>, repository: &Name) -> Result<String, ServiceError> {
        let incarnation = self.repository(permit, repository).await?;
        let incarnation = self.view.load().meta.binds_uploads().then_some(incarnation);
        let session = self.owner.begin().await?.0;
        self.access.upload_token(permit.caller(), repository, UploadClaims { node: self.node, session, incarnation })
    }

    /// Appends `body` at `from`, or at the end; how much is there and survives a loss of power.
    ///
    /// # Errors
    /// [`PushError::OutOfOrder`] says where to go on.
    pub async fn append(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        upload: &str,
        from: Option<u64>,
        body: ByteStream,
    ) -> Result<ByteLen, ServiceError> {
        self.ask(permit, repository, upload, Step::Append { from }, body).await
    }

    /// Appends one part of several, all of which but the last must have 5 MiB, as AWS wants it.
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
        self.ask(permit, repository, upload, Step::Part { from }, part.into()).await
    }

    /// How much is there.
    ///
    /// # Errors
    /// [`PushError::UnknownUpload`].
    pub async fn status(&self, permit: Permit<'_>, repository: &Name, upload: &str) -> Result<ByteLen, ServiceError> {
        self.ask(permit, repository, upload, Step::Append { from: None }, ByteStream::empty()).await
    }

    /// # Errors
    /// [`PushError::UnknownUpload`].
    pub async fn cancel(&self, permit: Permit<'_>, repository: &Name, upload: &str) -> Result<(), ServiceError> {
        self.ask(permit, repository, upload, Step::Cancel, ByteStream::empty()).await.map(|_| ())
    }

    /// Appends the rest and makes a blob of the repository of it; its length.
    ///
    /// # Errors
    /// [`PushError`]; after [`PushError::Mismatch`] the upload is gone.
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
        let step = Step::Finish { from, repository: repository.clone(), incarnation, digest: *digest };
        self.send(&upload, step, body).await
    }

    /// Whether the blob is in `repository` now: it was, or it was taken from `from`, where the caller may read it. Where
    /// that cannot be, the client sends the bytes.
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
        let incarnation = self.repository(permit, repository).await?;
        let view = self.view.load();
        if self.pull.link(repository, digest)?.is_some() {
            return Ok(!self.pull.is_unrecoverable(&self.pull.target(repository), digest).await?);
        }
        let Some(from) = from else { return Ok(false) };
        let is_on = view.tables().settings()?.account_settings.get(MOUNTING).is_some_and(|value| value == "ENABLED");
        let Some(size) = self.pull.link(from, digest)?.filter(|_| is_on) else { return Ok(false) };
        if self.blocks.check_blob(&view, from, digest).is_err() {
            return Ok(false);
        }
        drop(view);
        for action in ["ecr:BatchCheckLayerAvailability", "ecr:GetDownloadUrlForLayer"] {
            let source = Resource::Repository(from.clone());
            match self.access.allow(permit.caller(), Action(action), &source).await {
                Ok(_) => {}
                // As if it were not there.
                Err(ServiceError::Denied { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        match self.owner.link(repository, incarnation, digest, size, Some(from)).await {
            Ok(()) => Ok(true),
            Err(error) => {
                tracing::info!(%repository, %from, %digest, %error, "a blob was not mounted, it is sent again");
                Ok(false)
            }
        }
    }

    /// Removes a blob from a repository where no image names it.
    ///
    /// # Errors
    /// `NoBlob`, [`PushError::BlobInUse`].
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
        let op = Op::UnlinkBlobs { links: vec![(repository.clone(), *digest)], older_than: Duration::ZERO };
        match self.proposer.propose_unmarked(permit, op).await? {
            Outcome::Blobs(unlinked) if unlinked.is_empty() => Err(PushError::BlobInUse.into()),
            Outcome::Blobs(_) => Ok(()),
            _ => Err(ServiceError::Unexpected("UnlinkBlobs")),
        }
    }
}
