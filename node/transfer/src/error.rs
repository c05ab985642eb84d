use std::sync::Arc;

use flotilla_oci::Digest;
use flotilla_runtime::{BucketError, StreamError};
use flotilla_storage::StorageError;
use flotilla_upstream::UpstreamError;

use crate::OriginError;

/// An error from opening or fetching a blob. It is `Clone` because all followers of a fill get the same error.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TransferError {
    /// No node has the blob. Either there is no upstream to ask, or every upstream answered 404 or 410.
    #[error("blob {0} was not found")]
    NotFound(Digest),
    #[error("the bytes received for blob {0} do not match its digest")]
    Mismatch(Digest),
    #[error("the origin cannot be used")]
    Origin(#[source] OriginError),
    #[error("blob store failed")]
    Storage(#[source] Arc<StorageError>),
    #[error("the upstream request failed")]
    Upstream(#[source] Arc<UpstreamError>),
    /// The node is already running its maximum number of fills.
    #[error("too many blobs are being fetched")]
    Busy,
    #[error("the node is stopping")]
    Stopping,
    /// The blob is no longer cached and cannot be fetched again, because its repository's upstream is no longer known.
    #[error("blob {0} is no longer cached, and no cache rule says where it came from")]
    Lost(Digest),
    /// The client of a pass-through download read too slowly, and was cut off to free its upstream slot for others.
    #[error("the client is reading blob {0} too slowly")]
    SlowClient(Digest),
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

impl TransferError {
    /// Returns whether the blob store has no room.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Storage(error) if matches!(**error, StorageError::Full { .. }))
    }

    /// Returns whether the source sent wrong bytes, or a wrong number of them.
    pub(crate) fn is_mismatch(&self) -> bool {
        match self {
            Self::Upstream(error) => matches!(**error, UpstreamError::Mismatch { .. }),
            error => matches!(error, Self::Mismatch(_)),
        }
    }

    pub(crate) fn from_upstream(digest: &Digest, error: UpstreamError) -> Self {
        match error {
            UpstreamError::NotFound { .. } => Self::NotFound(*digest),
            error => Self::Upstream(Arc::new(error)),
        }
    }

    /// Returns whether the upstream request was refused because caches were forwarding it to each other in a loop.
    ///
    /// If several requests share the failed fill, the loop may concern only the request that started it. A retry can
    /// then succeed for the other requests.
    pub(crate) fn is_loop(&self) -> bool {
        matches!(self, Self::Upstream(error) if matches!(**error, UpstreamError::Loop { .. }))
    }

    /// Converts an error that occurred while reading an upstream's response body. `source` is the upstream's host, for
    /// use in the error message.
    pub(crate) fn from_body(digest: &Digest, source: &str, error: StreamError) -> Self {
        match error.0.downcast::<UpstreamError>() {
            // Report a 404 in the middle of a body as a truncated body. The blob is not missing, because the upstream
            // has already sent part of it.
            Ok(error) if !error.is_definite_absence() => Self::from_upstream(digest, *error),
            _ => Self::short_body(source),
        }
    }

    /// Converts an error from a stream that checks the blob's digest. If `error` wraps a `TransferError`, returns that.
    /// Any other error becomes a digest mismatch.
    pub(crate) fn from_verified_stream(digest: Digest, error: StreamError) -> Self {
        error.0.downcast::<Self>().map_or(Self::Mismatch(digest), |error| *error)
    }

    pub(crate) fn short_body(source: &str) -> Self {
        Self::Upstream(Arc::new(UpstreamError::Malformed {
            host: source.into(),
            reason: "the response body ended early",
        }))
    }

    pub(crate) fn length_mismatch(source: &str) -> Self {
        let reason = "the blob's length differs from its known length";
        Self::Upstream(Arc::new(UpstreamError::Mismatch { host: source.into(), reason }))
    }
}

impl From<StorageError> for TransferError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Mismatch { digest } | StorageError::TooLong { digest, .. } => Self::Mismatch(digest),
            error => Self::Storage(Arc::new(error)),
        }
    }
}
