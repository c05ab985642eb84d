//! The records of managed signing: which profile has signed, or must still sign, which image. See
//! `docs/protocols.md#signing`.

use bytes::Bytes;
use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::document::{ProfileStatus, SigningProfile};
use serde::{Deserialize, Serialize};

use crate::{
    Tables,
    format::{
        KEY_SIGNING_COUNTS, META, SIGNING_QUEUE, SIGNINGS, digest_key, read_digest, read_digest_key, repository_prefix,
    },
};

/// The signing of one image by one profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningRecord {
    /// The profile's ARN, as the rule spelled it.
    pub profile_arn: String,
    /// The profile's name, or its ARN if that names another account.
    pub profile: String,
    /// The profile's version at the push. It is empty if there was no such profile.
    pub version: String,
    pub state: SigningState,
    /// The manifests that this version has written, one of each format. They may have been deleted since.
    pub signatures: Vec<Digest>,
    /// The profile's earlier signatures of the image, which newer ones have replaced.
    pub superseded: Vec<Digest>,
}

/// Add new variants only at the end, because these values are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SigningState {
    Waiting,
    Complete,
    Failed(SigningFailure),
}

/// A lasting reason why an image is not signed. Add new variants only at the end, because these values are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SigningFailure {
    /// The pusher lacked `signer:SignPayload`.
    Denied {
        principal: String,
    },
    NoProfile,
    Canceled,
    Revoked,
    Expired,
    /// The profile's key or certificate is damaged.
    BadKey,
    ImageQuota,
    ByteLimit,
    /// The image was deleted while it waited, and has been restored.
    ImageDeleted,
    /// A signature was deleted or archived without its image. Readers derive this, and it is never stored.
    SignatureDeleted,
}

/// The findings of the node that received a push to a repository with signing rules. Add new variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SigningRequest {
    /// The manifest only describes other images, and is never signed.
    Metadata,
    /// The pusher's permission for each profile that the node knew.
    Judged(Vec<SigningPermission>),
    /// Like `Judged`, for an image with managed signatures whose blobs no reachable node has. Needs level 37.
    Renewing { permissions: Vec<SigningPermission>, unreadable: Vec<Digest> },
}

impl SigningRequest {
    /// Returns the first level that can apply the request.
    pub(crate) fn level(&self) -> u16 {
        match self {
            Self::Metadata | Self::Judged(_) => 16,
            Self::Renewing { .. } => 37,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningPermission {
    pub profile: String,
    pub version: String,
    pub is_allowed: bool,
}

/// The end of one image's wait for one version of a profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishSigning {
    pub repository: Name,
    pub incarnation: u64,
    pub digest: Digest,
    pub profile: String,
    pub version: String,
    /// The manifests of the signatures with their digests. Their blobs must be in the repository.
    pub result: Result<Vec<(Digest, Bytes)>, SigningFailure>,
}

/// The totals of the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningCounts {
    /// The images that wait for at least one profile.
    pub waiting: u64,
    /// The records that have ever become complete.
    pub signed: u64,
    /// The records that have ever failed, except by their image's deletion.
    pub failed: u64,
}

impl SigningFailure {
    /// Returns the profile if it may sign, or else the failure of the images that need it.
    ///
    /// # Errors
    /// Fails if the profile is missing, cancelled or revoked.
    pub fn unless_active(profile: Option<&SigningProfile>) -> Result<&SigningProfile, Self> {
        let profile = profile.ok_or(Self::NoProfile)?;
        match profile.status {
            ProfileStatus::Active(_) => Ok(profile),
            ProfileStatus::Canceled => Err(Self::Canceled),
            ProfileStatus::Revoked(_) => Err(Self::Revoked),
        }
    }
}

impl SigningRecord {
    /// Returns the code and the reason of a failure. The reason names no other repository and no usage, because every
    /// reader of the image may see it.
    pub fn failure(&self) -> Option<(&'static str, String)> {
        let SigningState::Failed(failure) = &self.state else { return None };
        let (profile, arn) = (&self.profile, &self.profile_arn);
        let unusable = |why: &str| format!("Signing profile '{profile}' {why}. Give the rule an active profile");
        let (code, advice) = match failure {
            SigningFailure::Denied { principal } => {
                let how = "in a policy or with `aws signer add-profile-permission`";
                ("ACCESS_DENIED", format!("{principal} may not sign. Allow it signer:SignPayload on {arn} {how}"))
            }
            SigningFailure::NoProfile => {
                ("PROFILE_NOT_FOUND", format!("This registry had no signing profile '{profile}'. Create it"))
            }
            SigningFailure::Canceled => ("PROFILE_CANCELED", unusable("was cancelled")),
            SigningFailure::Revoked => ("PROFILE_REVOKED", unusable("was revoked")),
            SigningFailure::Expired => ("PROFILE_EXPIRED", unusable("had expired")),
            SigningFailure::BadKey => ("PROFILE_UNUSABLE", unusable("has a damaged key or certificate")),
            SigningFailure::ImageQuota => {
                ("LIMIT_EXCEEDED", "The repository's quota of images had no room for the signatures. Make room".into())
            }
            SigningFailure::ByteLimit => {
                ("LIMIT_EXCEEDED", "A storage quota had no room for the signatures. Make room".into())
            }
            SigningFailure::ImageDeleted => ("IMAGE_DELETED", "The image was deleted before it was signed".into()),
            SigningFailure::SignatureDeleted => ("SIGNATURE_DELETED", "A signature was deleted or archived".into()),
        };
        // Some clients send nothing for a tag that already has the image.
        Some((code, format!("{advice}. To sign the image, push it again, under a new tag if the client skips it")))
    }
}

impl Tables<'_> {
    /// Returns one record for each profile that a rule named at a push of the image. A record is complete only while
    /// the repository has its signatures.
    pub fn signing_statuses(&self, repository: &Name, digest: &Digest) -> Result<Vec<SigningRecord>, StoreError> {
        let mut records = self.signing_records(repository, digest)?;
        for record in records.iter_mut().filter(|record| record.state == SigningState::Complete) {
            if self.present_signatures(repository, digest, record)?.len() < record.signatures.len() {
                record.state = SigningState::Failed(SigningFailure::SignatureDeleted);
            }
        }
        Ok(records)
    }

    /// Returns whether the image waits for a managed signature.
    pub fn is_being_signed(&self, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.raw_row(SIGNING_QUEUE, &digest_key(repository, digest))?.is_some())
    }

    /// Returns the signatures that this cluster wrote for a stored or restorable image. Some may have been deleted.
    pub fn managed_signatures(&self, repository: &Name, digest: &Digest) -> Result<Vec<Digest>, StoreError> {
        let records = self.signing_records(repository, digest)?.into_iter();
        Ok(records.flat_map(|record| [record.signatures, record.superseded].concat()).collect())
    }

    /// Returns the first repository after `after` in which an image waits to be signed.
    pub fn next_signing_repository(&self, after: Option<&Name>) -> Result<Option<Name>, StoreError> {
        // A repository's keys continue with NUL, so they all sort before this one.
        let after = after.map(|name| [name.as_str().as_bytes(), &[1]].concat());
        let first = self.scan_prefix(SIGNING_QUEUE, &[], after.as_deref(), 1)?.pop();
        first.map(|(key, _)| Ok(read_digest_key(SIGNING_QUEUE, &key)?.0)).transpose()
    }

    /// Returns the first of the repository's images that wait to be signed.
    pub fn images_to_sign(&self, repository: &Name, limit: usize) -> Result<Vec<Digest>, StoreError> {
        let rows = self.scan_prefix(SIGNING_QUEUE, &repository_prefix(repository), None, limit)?;
        rows.iter().map(|(key, _)| read_digest(SIGNING_QUEUE, key)).collect()
    }

    pub fn signing_counts(&self) -> Result<SigningCounts, StoreError> {
        Ok(self.row(META, KEY_SIGNING_COUNTS)?.unwrap_or_default())
    }

    pub(crate) fn signing_records(&self, repository: &Name, digest: &Digest) -> Result<Vec<SigningRecord>, StoreError> {
        Ok(self.row(SIGNINGS, &digest_key(repository, digest))?.unwrap_or_default())
    }

    /// Returns the record's signatures that are stored, and are archived only if their image is.
    pub(crate) fn present_signatures(
        &self,
        repository: &Name,
        image: &Digest,
        record: &SigningRecord,
    ) -> Result<Vec<Digest>, StoreError> {
        let is_archived = |digest| self.archive(repository, digest).map(|it| it.is_some_and(|it| it.archived));
        let mut present = Vec::new();
        for signature in &record.signatures {
            if self.image(repository, signature)?.is_some() && (!is_archived(signature)? || is_archived(image)?) {
                present.push(*signature);
            }
        }
        Ok(present)
    }
}
