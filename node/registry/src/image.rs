//! The records of images. An image is a manifest that belongs to a repository.

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Digest, Manifest, MediaType, Tag};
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

/// The media types of the layers in cosign's signatures and attestations.
const COSIGN_LAYERS: [&str; 2] =
    ["application/vnd.dev.cosign.simplesigning.v1+json", "application/vnd.dsse.envelope.v1+json"];

/// Returns the image that a tag attaches an artifact to. Such a tag has the form `sha256-<hex>` or, from cosign,
/// `sha256-<hex>.<kind>`.
pub fn named_by_tag(tag: &Tag) -> Option<Digest> {
    let hex = tag.as_str().strip_prefix("sha256-")?.split('.').next()?;
    format!("sha256:{hex}").parse().ok()
}

/// Returns whether the manifest holds only cosign's signatures or attestations.
pub fn is_cosign_artifact(manifest: &Manifest) -> bool {
    let layers = manifest.blobs.get(1..).unwrap_or_default();
    !layers.is_empty() && layers.iter().all(|layer| COSIGN_LAYERS.contains(&layer.media_type.0.as_str()))
}
