use std::time::Duration;

use flotilla_base::{ByteLen, causes};
use flotilla_consensus::DisasterRecoveryError;
use flotilla_registry::{Prefix, Refusal};
use flotilla_storage::UploadError;
use flotilla_transfer::TransferError;
use serde::{Deserialize, Serialize};

use crate::ServiceError;

/// The failure of a push. It is serializable because it may have to be sent between nodes: the node that stores an
/// upload is not always the one that the client contacted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PushError {
    /// The upload was finished, was cancelled, has expired, or belongs to another caller.
    #[error("the upload is not known")]
    UnknownUpload,
    #[error("the upload continues at byte {}", at.0)]
    OutOfOrder { at: ByteLen },
    #[error("the bytes do not match the digest")]
    Mismatch,
    /// The request body ended early. The bytes received so far are kept.
    #[error("the body ended early")]
    BodyTruncated,
    #[error("no room on the disk of this node")]
    Full,
    /// No other node could store a second copy.
    #[error("no other node can store a second copy")]
    OneCopy,
    #[error("another request is using the upload")]
    Busy,
    #[error("{0}")]
    BadManifest(String),
    #[error("a part that is not the last has less than 5 MiB")]
    SmallPart,
    /// The blob cannot be deleted, because an image references it. It is removed together with the last such image.
    #[error("an image references the blob")]
    BlobInUse,
    #[error("cache rule '{0}' does not accept pushes")]
    RuleForbidsPush(Prefix),
    #[error(transparent)]
    Refused(Refusal),
    #[error("unavailable, retry")]
    Unavailable { retry_after: Duration },
    /// An internal error. The text is meant for the log.
    #[error("{0}")]
    Failed(String),
    /// The request could not be forwarded to the node that stores the upload, because that node is down. The upload can
    /// continue when that node is back.
    #[error("the node that owns the upload does not respond")]
    OwnerDown,
    #[error(transparent)]
    Apart(DisasterRecoveryError),
}

impl From<UploadError> for PushError {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Unknown => Self::UnknownUpload,
            UploadError::Busy | UploadError::TooMany => Self::Busy,
            UploadError::Full => Self::Full,
            UploadError::Mismatch => Self::Mismatch,
            UploadError::Storage(error) => Self::Failed(causes(&error)),
        }
    }
}

impl From<ServiceError> for PushError {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::Push(error) => error,
            ServiceError::Refused(refusal) => Self::Refused(refusal),
            ServiceError::Unavailable { retry_after } => Self::Unavailable { retry_after },
            ServiceError::Apart(apart) => Self::Apart(apart),
            error => Self::Failed(causes(&error)),
        }
    }
}

impl From<PushError> for ServiceError {
    fn from(error: PushError) -> Self {
        match error {
            PushError::Refused(refusal) => Self::Refused(refusal),
            PushError::Unavailable { retry_after } => Self::Unavailable { retry_after },
            PushError::Apart(apart) => Self::Apart(apart),
            error => Self::Push(error),
        }
    }
}

impl From<&TransferError> for PushError {
    fn from(error: &TransferError) -> Self {
        match error {
            error if error.is_disk_full() => Self::Full,
            TransferError::Busy | TransferError::Stopping => Self::Busy,
            error => Self::Failed(causes(error)),
        }
    }
}
