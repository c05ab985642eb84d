//! The referrers that an upstream listed for a cached image.

use bytes::Bytes;
use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Digest, Name};
use serde::{Deserialize, Serialize};

/// All referrers that an upstream lists for one image, such as its signatures. The list is deleted together with that
/// image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReferrerList {
    /// The version that the cache rule had when this list was fetched.
    pub rule_version: u64,
    pub listed_at: Timestamp,
    /// The digest of `index`.
    pub digest: Digest,
    /// The referrers, as an image index. Its size is at most [`flotilla_oci::MANIFEST_LIMIT`].
    pub index: Bytes,
}

/// Stores a [`ReferrerList`], unless a newer one is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordReferrers {
    pub repository: Name,
    pub subject: Digest,
    pub rule_version: u64,
    pub listed_at: Timestamp,
    pub digest: Digest,
    pub len: ByteLen,
    /// The referrers, as an image index. `None` if the index is already stored, or was sent in parts with
    /// [`crate::Op::PutManifestPart`].
    pub index: Option<Bytes>,
}
