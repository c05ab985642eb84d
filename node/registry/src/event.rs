//! Events about images, modelled on ECR's EventBridge events, and the rules that deliver them to webhooks.

mod bus;
mod envelope;
mod filter;
mod pattern;
mod scans;
mod subscription;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, MediaType, Name, Tag};
use serde::{Deserialize, Serialize};

pub use self::{
    bus::{ApiDestination, BusRule, BusTarget, CONNECTION_PURPOSE, Connection, ConnectionAuth, name_in_arn},
    envelope::{Detail, Envelope, RegistryIdentity, read_id},
    pattern::EventPattern,
    scans::{FindingEvent, ScanEvent},
    subscription::{Credential, Subscription},
};
use crate::{Encrypted, Prefix, ReplicationFailure, document::ScanType};

/// The label with which the signing secrets of event rules are encrypted. The same label is needed to decrypt them.
pub const WEBHOOK_PURPOSE: &str = "webhook";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub at: Timestamp,
    pub what: EventKind,
}

/// The type and details of an event. Variants may only be appended, because events are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// An action on an image, published as `ECR Image Action`. If the manifest is attached to another image, as a
    /// signature is, the type is `ECR Referrer Action` instead.
    Image {
        action: ImageAction,
        repository: Name,
        digest: Digest,
        tag: Option<Tag>,
        media_type: Option<MediaType>,
        artifact_type: Option<MediaType>,
        is_referrer: bool,
    },
    /// `ECR Pull Through Cache Action`: an image was requested from an upstream.
    PullThrough {
        rule: Prefix,
        upstream: String,
        repository: Name,
        tag: Option<Tag>,
        digest: Option<Digest>,
        failure: Option<PullThroughFailure>,
    },
    /// `ECR Image Action` with `UPDATE_STORAGE_CLASS`.
    StorageClass {
        repository: Name,
        digest: Digest,
        archived: bool,
        media_type: MediaType,
        artifact_type: Option<MediaType>,
    },
    /// `Flotilla Image Block`: an image was blocked or unblocked.
    Block {
        what: String,
        reason: String,
        lifted: bool,
    },
    /// `ECR Replication Action`: an image was replicated to a region, or an attempt failed.
    Replication {
        repository: Name,
        digest: Digest,
        /// One of the image's tags.
        tag: Option<Tag>,
        region: String,
        failure: Option<ReplicationFailure>,
    },
    /// `Flotilla Blob Integrity`: a node found its copy of a blob damaged or missing, or finished repairing it. Only
    /// recorded from level 7 on, because older nodes cannot read it.
    BlobIntegrity {
        state: CopyState,
        digest: Digest,
        /// The name of the node.
        node: String,
        /// `None` if the blob has no link.
        repository: Option<Name>,
        /// Some images of that repository that contain the blob, as `name:tag` or `name@digest`.
        images: Vec<String>,
    },
    /// Recorded from level 8 on, like [`EventKind::Finding`].
    Scan(Box<ScanEvent>),
    Finding(Box<FindingEvent>),
    /// A finding, and the packages of the findings that are grouped with it. Recorded from level 12 on.
    FindingGroup(Box<FindingEvent>, Vec<crate::scan::Package>),
    /// `ECR Replication Action`: another account replicated an image here. Recorded from level 15 on.
    Received {
        repository: Name,
        digest: Digest,
        tag: Option<Tag>,
        account_id: String,
        /// The sender's region, or empty if it named none.
        region: String,
    },
}

/// The fate of a blob copy that was found damaged or missing. Add new variants only at the end, because these values
/// are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// The copy has not been replaced yet.
    Damaged,
    Repaired,
    /// The blob cannot be fetched from an upstream again, and no node has a good copy.
    Unrecoverable,
    /// The copy was not replaced, because the next pull fetches it again or nothing needs it.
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
pub struct PullThroughFailure {
    pub code: String,
    pub reason: String,
}

/// A rule that delivers matching events to a webhook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRule {
    pub name: String,
    /// The event types to deliver. An empty list matches everything, as it does for `repository_prefixes` and
    /// `severities`.
    pub detail_types: Vec<String>,
    pub repository_prefixes: Vec<String>,
    /// The severities of scan findings to deliver. Events without a severity never match a non-empty list.
    pub severities: Vec<String>,
    pub url: String,
    /// The key with which deliveries are signed, encrypted under [`WEBHOOK_PURPOSE`].
    pub secret: Option<Encrypted>,
    pub enabled: bool,
}

impl EventKind {
    /// Returns the repository that the event concerns, if any.
    pub fn repository(&self) -> Option<&Name> {
        match self {
            Self::Image { repository, .. }
            | Self::PullThrough { repository, .. }
            | Self::StorageClass { repository, .. }
            | Self::Received { repository, .. }
            | Self::Replication { repository, .. } => Some(repository),
            Self::BlobIntegrity { repository, .. } => repository.as_ref(),
            Self::Scan(scan) => Some(&scan.repository),
            Self::Finding(finding) | Self::FindingGroup(finding, _) => Some(&finding.repository),
            Self::Block { .. } => None,
        }
    }

    pub fn detail_type(&self) -> &'static str {
        match self {
            Self::Image { is_referrer: true, .. } => "ECR Referrer Action",
            Self::Image { .. } | Self::StorageClass { .. } => "ECR Image Action",
            Self::PullThrough { .. } => "ECR Pull Through Cache Action",
            Self::Block { .. } => "Flotilla Image Block",
            Self::Replication { .. } | Self::Received { .. } => "ECR Replication Action",
            Self::BlobIntegrity { .. } => "Flotilla Blob Integrity",
            Self::Scan(scan) if scan.scan_type == ScanType::Basic => "ECR Image Scan",
            Self::Scan(_) => "Inspector2 Scan",
            Self::Finding(_) | Self::FindingGroup(..) => "Inspector2 Finding",
        }
    }
}
