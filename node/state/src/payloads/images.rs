//! Payloads of the operations on images, tags and blobs. They are part of the log format.

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::{Digest, MediaType, Name, Tag};
use flotilla_registry::cache_rule::Origin;
use serde::{Deserialize, Serialize};

/// An image to import from an upstream.
///
/// If its repository must be created, the creation template is chosen when this operation is applied. The proposing
/// node does not choose it, because its templates may be out of date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportImage {
    pub repository: Name,
    /// The repository's *incarnation* number from before the upstream was asked, or `None` if the repository did not
    /// exist then. A repository gets a new number when it is deleted and created again, so the import can detect that.
    pub expect_incarnation: Option<u64>,
    pub origin: Origin,
    pub expect_rule_version: u64,
    /// The tag to set. It includes the version that the tag had before the upstream was asked, so that a concurrent
    /// change of the tag is detected.
    pub tag: Option<TagUpdate>,
    pub digest: Digest,
    pub media_type: MediaType,
    pub len: ByteLen,
    /// The manifest's bytes. `None` if they are already in the state: either earlier operations sent them in parts, or
    /// a manifest with this digest is stored.
    pub bytes: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagUpdate {
    pub tag: Tag,
    /// The version that the proposer read; 0 if the tag did not exist.
    pub expect_version: u64,
}

/// Creates a [link](crate::LinkRecord). The proposer must have a proof from the repository's upstream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkBlob {
    pub repository: Name,
    /// The number that identified the repository when this operation was proposed. A repository gets a new number if it
    /// is deleted and created again. The operation is then refused.
    ///
    /// `None` means that the repository did not exist yet. If `origin` is set, it is then created from its template.
    pub expect_incarnation: Option<u64>,
    pub origin: Option<Origin>,
    pub digest: Digest,
    pub size: ByteLen,
    /// The nodes that have a complete copy.
    pub copies: Vec<NodeId>,
}

/// A batch of recent activity: which tags were checked against their upstream, and which images were pulled. Each list
/// has at most 4,096 entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// Repository, tag, tag version, and when the upstream confirmed it.
    pub validated: Vec<(Name, Tag, u64, Timestamp)>,
    /// Repository, manifest digest, and time of the last pull.
    pub pulled: Vec<(Name, Digest, Timestamp)>,
}

/// A blob that a client uploaded, or mounted from another repository. It is kept for as long as anything refers to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushBlob {
    pub repository: Name,
    pub incarnation: u64,
    pub digest: Digest,
    pub size: ByteLen,
    /// The region that must keep the blob.
    pub home: String,
    /// The nodes that have a complete copy.
    pub copies: Vec<NodeId>,
    /// Set if the client reuses (mounts) a blob from another repository instead of uploading it. That repository must
    /// still have the blob when this operation is applied.
    pub from: Option<Name>,
}

/// A manifest that a client pushed. The blobs and child manifests that it lists must already be in the repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushImage {
    pub repository: Name,
    pub incarnation: u64,
    pub tag: Option<Tag>,
    pub digest: Digest,
    pub media_type: MediaType,
    pub len: ByteLen,
    /// The manifest, as in [`ImportImage::bytes`].
    pub bytes: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageDeletion {
    /// The deleted tags; empty if the image had none.
    Deleted {
        digest: Digest,
        tags: Vec<Tag>,
    },
    NotFound,
    TagDoesNotMatchDigest,
    /// A manifest list in this repository still refers to the image.
    ReferencedByList,
    MissingDigestAndTag,
}
