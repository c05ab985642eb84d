//! The record that a cached image's signatures were fetched from its upstream.

use flotilla_base::{NodeId, Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};
use serde::{Deserialize, Serialize};

use crate::{
    Tables,
    format::{SIGNATURE_FETCHES, digest_key},
};

/// The last time that an upstream answered every question about an image's signatures. The repository has the
/// signatures of that time, so an image without any was unsigned then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchedSignatures {
    pub at: Timestamp,
    /// Whether signatures were left out, because they were too many or too large.
    pub is_partial: bool,
}

/// Makes the blobs of a cached image's signatures durable, and stores [`FetchedSignatures`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepSignatures {
    pub repository: Name,
    pub image: Digest,
    /// Whether the upstream has answered every question. If not, only the blobs are kept.
    pub is_complete: bool,
    pub is_partial: bool,
    /// The region that must keep the blobs.
    pub home: String,
    /// Up to [`crate::MAX_BLOBS`] linked blobs, each with the nodes that have a complete copy.
    pub blobs: Vec<(Digest, Vec<NodeId>)>,
}

impl Tables<'_> {
    /// Returns the last complete fetch of a cached image's signatures.
    pub fn signature_fetch(&self, repository: &Name, image: &Digest) -> Result<Option<FetchedSignatures>, StoreError> {
        self.row(SIGNATURE_FETCHES, &digest_key(repository, image))
    }
}
