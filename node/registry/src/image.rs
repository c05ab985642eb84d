//! The records of images. An image is a manifest that belongs to a repository.

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Digest, MediaType, Tag};
use serde::{Deserialize, Serialize};

/// The record that a repository contains a manifest, with the details that the AWS API shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    pub digest: Digest,
    pub media_type: MediaType,
    pub artifact_type: Option<MediaType>,
    /// Total size of the config and layers. For an index, the size of its largest stored child.
    pub size: ByteLen,
    /// When the image entered the repository; ECR's `imagePushedAt`.
    pub pushed_at: Timestamp,
    /// When the image was last pulled. The value may lag behind, because each node saves its pulls at most once a
    /// minute.
    pub last_pulled_at: Option<Timestamp>,
    pub subject: Option<Digest>,
    pub provenance: Provenance,
}

/// Whether an image was cached from an upstream or pushed by a client. Only a cached image may be evicted, or checked
/// against the upstream again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provenance {
    Cached,
    Pushed,
}

/// Identifies an image by digest, tag or both.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageId {
    pub digest: Option<Digest>,
    pub tag: Option<Tag>,
}
