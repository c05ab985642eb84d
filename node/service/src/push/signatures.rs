//! Signs the images that wait for it, and stores their signatures like a client's push.

mod cosign_tags;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Algorithm, Descriptor, Digest, Name, Walk};
use flotilla_registry::{
    Refusal,
    document::{DocumentId, DocumentType, SigningProfile},
};
use flotilla_runtime::ByteStream;
use flotilla_state::{FinishSigning, Op, SigningFailure, SigningRecord, SigningState};
use flotilla_transfer::Availability;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::{
    Push,
    manifest::digest_of,
    owner::{UploadRequest, UploadStep},
};
use crate::{Permit, Profiles, ServiceError, servable::wait_for_dr_sync, signing_profiles::SignError};

/// How long signing waits for the regions of an image to take its signatures.
const COPY_TIMEOUT: Duration = Duration::from_secs(3);

/// The manifests of one profile's signatures with their digests, or the lasting reason why there are none.
type Signed = Result<Vec<(Digest, Bytes)>, SigningFailure>;

/// Writes managed signatures, and reports their status.
pub struct ManagedSigning {
    push: Arc<Push>,
    profiles: Arc<Profiles>,
}

impl ManagedSigning {
    pub(crate) fn new(push: Arc<Push>, profiles: Arc<Profiles>) -> Self {
        Self { push, profiles }
    }

    /// Returns an image's records, or `None` if the cluster's level is too low for signing.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn statuses(
        &self,
        _: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<Option<Vec<SigningRecord>>, ServiceError> {
        let view = self.push.view.load();
        Ok(view.meta.signs_images().then(|| view.tables().signing_statuses(repository, digest)).transpose()?)
    }

    /// Ends the image's wait for each profile. Several nodes may do this at once, because the state accepts only the
    /// first result.
    ///
    /// # Errors
    /// Fails for passing trouble, such as a full disk or a missing majority. The image then still waits.
    pub async fn sign(&self, repository: &Name, digest: &Digest) -> Result<(), ServiceError> {
        let view = self.push.view.load();
        let tables = view.tables();
        let (Some(stored), Some(image), Some(manifest)) =
            (tables.repository(repository)?, tables.image(repository, digest)?, tables.manifest(digest)?)
        else {
            return Ok(());
        };
        let subject = Descriptor { media_type: image.media_type, digest: *digest, size: manifest.len };
        let records = tables.signing_statuses(repository, digest)?;
        drop(view);
        let mut outcome = Ok(());
        for record in records.iter().filter(|record| record.state == SigningState::Waiting) {
            outcome = self.finish(repository, stored.incarnation, &subject, record).await.and(outcome);
        }
        // The image may be in another region than this node, and must not lose its signatures with this one.
        let signatures = self.push.view.load().tables().managed_signatures(repository, digest)?;
        let blobs = self.push.servable.blobs_below(repository, Walk::new(signatures)).await?;
        let copies = blobs.into_iter().map(|blob| self.push.owner.transfer.copy_to_other_homes(blob));
        let _repaired_later = timeout(COPY_TIMEOUT, join_all(copies)).await;
        outcome
    }

    async fn finish(
        &self,
        repository: &Name,
        incarnation: u64,
        subject: &Descriptor,
        record: &SigningRecord,
    ) -> Result<(), ServiceError> {
        let finish = |result| FinishSigning {
            repository: repository.clone(),
            incarnation,
            digest: subject.digest,
            profile: record.profile.clone(),
            version: record.version.clone(),
            result,
        };
        let outcome = match self.write(repository, incarnation, subject, record).await {
            Ok(signed) => self.propose(finish(signed), self.unreadable(repository, record).await?).await,
            Err(error) => Err(error),
        };
        let outcome = match outcome {
            Err(ServiceError::Refused(Refusal::Limit { .. })) => {
                self.propose(finish(Err(SigningFailure::ImageQuota)), Vec::new()).await
            }
            Err(ServiceError::Refused(Refusal::OverLimit(_))) => {
                self.propose(finish(Err(SigningFailure::ByteLimit)), Vec::new()).await
            }
            outcome => outcome,
        };
        match outcome {
            // Another node was first, the image is gone, or the profile has changed. The queue tells which.
            Err(ServiceError::Refused(Refusal::Moved | Refusal::NoRepository(_))) => Ok(()),
            outcome => outcome,
        }
    }

    /// Returns those of the record's signatures that new ones should replace.
    async fn unreadable(&self, repository: &Name, record: &SigningRecord) -> Result<Vec<Digest>, ServiceError> {
        let (may_replace, mut unreadable) = (self.push.view.load().meta.renews_signatures(), Vec::new());
        for signature in &record.signatures {
            if may_replace && !self.push.servable.is_readable(repository, signature).await? {
                unreadable.push(*signature);
            }
        }
        Ok(unreadable)
    }

    async fn propose(&self, finish: FinishSigning, unreadable: Vec<Digest>) -> Result<(), ServiceError> {
        if let FinishSigning { repository, digest, profile, result: Err(failure), .. } = &finish {
            tracing::warn!(%repository, %digest, profile, ?failure, "an image cannot be signed");
        }
        let finish = Box::new(finish);
        let op = if unreadable.is_empty() {
            Op::FinishSigning(finish)
        } else {
            Op::ReplaceSignatures { finish, unreadable }
        };
        self.push.proposer.propose_as_node(op).await.map(drop)
    }

    /// Signs the image, and stores the blobs of the signatures.
    async fn write(
        &self,
        repository: &Name,
        incarnation: u64,
        subject: &Descriptor,
        record: &SigningRecord,
    ) -> Result<Signed, ServiceError> {
        // The tables can be newer than the view's documents, which may therefore lack the profile.
        let stored = self.push.view.load().tables().document(&DocumentId::of::<SigningProfile>(&record.profile))?;
        let profile = stored.as_ref().and_then(|stored| SigningProfile::of(&stored.document));
        let profile = match SigningFailure::unless_active(profile) {
            Ok(profile) if profile.version == record.version => profile,
            Ok(_) => return Ok(Err(SigningFailure::Canceled)),
            Err(failure) => return Ok(Err(failure)),
        };
        // Each attempt without a majority would leave two blobs that nothing refers to.
        if self.push.proposer.is_isolated() {
            return Err(ServiceError::NotNow("this node reaches no majority".into()));
        }
        self.push.servable.check_open(repository).await?;
        let artifacts = match self.profiles.sign(profile, subject) {
            Ok(artifacts) => artifacts,
            Err(SignError::NotActive) => return Ok(Err(SigningFailure::Canceled)),
            Err(SignError::Expired) => return Ok(Err(SigningFailure::Expired)),
            Err(SignError::Key(why)) => return Err(ServiceError::Decrypt(why)),
            Err(SignError::Failed(why)) => {
                tracing::error!(profile = profile.name, why, "a signing profile is unusable");
                return Ok(Err(SigningFailure::BadKey));
            }
        };
        let (mut manifests, mut blobs) = (Vec::new(), BTreeMap::new());
        for artifact in artifacts {
            let digest = digest_of(Algorithm::Sha256, &artifact.manifest);
            manifests.push((digest.ok_or(ServiceError::Unexpected("computing a digest"))?, artifact.manifest.into()));
            blobs.extend(artifact.blobs);
        }
        let sizes: Vec<_> = blobs.iter().map(|(digest, bytes)| (*digest, ByteLen(bytes.len() as u64))).collect();
        let stores = blobs.into_iter().map(|(digest, bytes)| self.store_blob(repository, incarnation, digest, bytes));
        join_all(stores).await.into_iter().collect::<Result<(), _>>()?;
        wait_for_dr_sync(&self.push.view, &self.push.owner.transfer, &sizes).await?;
        Ok(Ok(manifests))
    }

    async fn store_blob(
        &self,
        repository: &Name,
        incarnation: u64,
        digest: Digest,
        bytes: Vec<u8>,
    ) -> Result<(), ServiceError> {
        // All signatures share their config.
        let is_pushed = self.push.view.load().tables().blob(&digest)?.is_some_and(|blob| !blob.homes.is_empty());
        if is_pushed && self.push.servable.stored_len(repository, &digest, Availability::Redundant).await?.is_some() {
            return Ok(());
        }
        let (owner, recipients) = (&self.push.owner, self.push.keys.recipients_for(std::slice::from_ref(repository))?);
        let session = owner.begin(recipients).await?.0;
        let step = UploadStep::Finish { from: None, repository: repository.clone(), incarnation, digest };
        let stored = owner.handle(UploadRequest { session, step }, Bytes::from(bytes).into()).await;
        if stored.is_err() {
            // Retries must not use up the node's uploads.
            drop(owner.handle(UploadRequest { session, step: UploadStep::Cancel }, ByteStream::empty()).await);
        }
        Ok(stored.map(drop)?)
    }
}
