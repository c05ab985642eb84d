//! What happened to images, as EventBridge's consumers know it (`ecr-api.md` §8), and who wants to hear of it.

mod envelope;
mod filter;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, MediaType, Name, Tag};
use serde::{Deserialize, Serialize};

pub use self::envelope::{Detail, Envelope, Registrar, read_id};
use crate::{Prefix, ReplicationFailure, Sealed};

/// What the secrets of rules are sealed under.
pub const WEBHOOK_PURPOSE: &str = "webhook";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub at: Timestamp,
    pub what: Happening,
}

/// Variants are only appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Happening {
    /// `ECR Image Action`, or `ECR Referrer Action` for what has a subject.
    Image {
        action: ImageAction,
        repository: Name,
        digest: Digest,
        tag: Option<Tag>,
        media_type: Option<MediaType>,
        artifact_type: Option<MediaType>,
        is_referrer: bool,
    },
    /// `ECR Pull Through Cache Action`: an upstream was asked for an image.
    PullThrough {
        rule: Prefix,
        upstream: String,
        repository: Name,
        tag: Option<Tag>,
        digest: Option<Digest>,
        failure: Option<Failure>,
    },
    /// `ECR Image Action` with `UPDATE_STORAGE_CLASS`.
    StorageClass {
        repository: Name,
        digest: Digest,
        archived: bool,
        media_type: MediaType,
        artifact_type: Option<MediaType>,
    },
    /// `Flotilla Image Block`
    Block { what: String, reason: String, lifted: bool },
    /// `ECR Replication Action`: an image is in a region where it is to be, or could not be brought there yet.
    Replication {
        repository: Name,
        digest: Digest,
        /// One of its tags.
        tag: Option<Tag>,
        region: String,
        failure: Option<ReplicationFailure>,
    },
    /// `Flotilla Blob Integrity`: a node found its copy of a blob damaged or missing, or knows how the repair ended. Needs
    /// state level 7.
    BlobIntegrity {
        state: CopyState,
        digest: Digest,
        /// The name of the node.
        node: String,
        /// `None` if no repository has the blob.
        repository: Option<Name>,
        /// Some images of that repository that contain the blob, as `name:tag` or `name@digest`.
        images: Vec<String>,
    },
}

/// The state of a blob's copy that was found damaged or missing. Variants are only appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// It has not been replaced yet.
    Damaged,
    Repaired,
    /// The blob has to be kept, and no node has a good copy.
    Unrecoverable,
    /// It was not replaced, because the next pull fetches it again or nothing needs it.
    Discarded,
}

impl CopyState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Damaged => "DAMAGED",
            Self::Repaired => "REPAIRED",
            Self::Unrecoverable => "UNRECOVERABLE",
            Self::Discarded => "DISCARDED",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageAction {
    Push,
    Delete,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub code: String,
    pub reason: String,
}

/// Who is told of which events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRule {
    pub name: String,
    /// None means all of them; so with the other two.
    pub detail_types: Vec<String>,
    pub repository_prefixes: Vec<String>,
    /// Of findings of a scan: events without severities pass no such filter.
    pub severities: Vec<String>,
    pub url: String,
    /// What deliveries are signed with, sealed under [`WEBHOOK_PURPOSE`].
    pub secret: Option<Sealed>,
    pub enabled: bool,
}

impl Happening {
    /// The repository that it happened in.
    pub fn repository(&self) -> Option<&Name> {
        match self {
            Self::Image { repository, .. }
            | Self::PullThrough { repository, .. }
            | Self::StorageClass { repository, .. }
            | Self::Replication { repository, .. } => Some(repository),
            Self::BlobIntegrity { repository, .. } => repository.as_ref(),
            Self::Block { .. } => None,
        }
    }

    pub fn detail_type(&self) -> &'static str {
        match self {
            Self::Image { is_referrer: true, .. } => "ECR Referrer Action",
            Self::Image { .. } | Self::StorageClass { .. } => "ECR Image Action",
            Self::PullThrough { .. } => "ECR Pull Through Cache Action",
            Self::Block { .. } => "Flotilla Image Block",
            Self::Replication { .. } => "ECR Replication Action",
            Self::BlobIntegrity { .. } => "Flotilla Blob Integrity",
        }
    }
}
