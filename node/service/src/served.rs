//! The result types of pulls and refreshes.

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, MediaType, Tag};
use flotilla_transfer::{Blob, Presence, Supplier, Transfer};

use crate::ServiceError;

/// A manifest of the repository, with its original bytes.
#[derive(Clone, Debug)]
pub struct ServedManifest {
    pub digest: Digest,
    pub media_type: MediaType,
    pub bytes: Bytes,
    pub freshness: Freshness,
    pub source: Source,
    /// The upstream's HTTP status, if it was contacted for this request and responded.
    pub upstream_status: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Served from the cache, with no revalidation due.
    Hit,
    /// Fetched or confirmed upstream for this request.
    Miss,
    /// Served from the cache, because a due revalidation failed or was skipped.
    Stale,
    /// Served without being stored.
    Passthrough,
}

/// Where the bytes of a response come from. Appears as `source` in logs and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Source {
    Local,
    /// Another node of this region.
    Peer,
    /// A node of another region.
    Region,
    Bucket,
    Upstream,
    Passthrough,
}

pub struct ServedBlob {
    pub blob: Blob,
    pub len: ByteLen,
    pub source: Source,
    pub freshness: Freshness,
}

/// The result of a forced refresh of one tag.
#[derive(Clone, Debug)]
pub struct Refreshed {
    pub tag: Tag,
    pub digest: Option<Digest>,
    pub previous: Option<Digest>,
    pub validation: Validation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Validation {
    Unchanged,
    Moved,
    Frozen,
    MissingUpstream,
    UpstreamFailed(String),
}

impl Source {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Peer => "peer",
            Self::Region => "region",
            Self::Bucket => "bucket",
            Self::Upstream => "upstream",
            Self::Passthrough => "passthrough",
        }
    }
}

impl From<Supplier> for Source {
    fn from(supplier: Supplier) -> Self {
        match supplier {
            Supplier::Upstream => Self::Upstream,
            Supplier::Node => Self::Peer,
            Supplier::Region => Self::Region,
            Supplier::Bucket => Self::Bucket,
        }
    }
}

/// Waits until an opened blob has been fetched. Returns whether it ended up in the local store.
pub(crate) async fn wait_until_stored(transfer: &Transfer, blob: Blob, digest: &Digest) -> Result<bool, ServiceError> {
    match blob {
        Blob::Local(reader) => {
            let is_stored = transfer.wait_for_fill(digest).await;
            // Keep the reader open until here, because a fill that has no readers may be abandoned.
            drop(reader);
            Ok(is_stored)
        }
        // The blob arrives as a plain stream, for one of two reasons:
        // - The disk has no room for it. Give up.
        // - It is already stored, but an operator-added host is sending it as a proof. Read the stream to its end, to
        //   complete that proof.
        Blob::PassThrough { mut body, .. } => {
            if transfer.presence(digest).await.map_err(ServiceError::Transfer)? == Presence::Absent {
                return Ok(false);
            }
            while let Some(chunk) = body.chunk().await {
                if chunk.is_err() {
                    return Ok(false);
                }
            }
            Ok(transfer.wait_for_fill(digest).await)
        }
    }
}
