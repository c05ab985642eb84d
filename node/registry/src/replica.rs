//! The messages by which a cluster keeps another one equal (`docs/design/remotes.md`). Different releases exchange them
//! as JSON.

use flotilla_base::Timestamp;
use serde::{Deserialize, Serialize};

/// Maximum number of tags and digests in one request for an [`Inventory`].
pub const MAX_INVENTORY_NAMES: usize = 1_000;

/// The times by which lifecycle rules select an image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageTimes {
    pub pushed_at: Option<Timestamp>,
    /// When the image last left the archive.
    pub activated_at: Option<Timestamp>,
    pub pulled_at: Option<Timestamp>,
}

/// The times and the origin of an image at another registry. The Raft log stores it, so it cannot change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    pub times: ImageTimes,
    pub tagged_at: Option<Timestamp>,
    /// Whether the sender once got the image from the receiver, whose own it then becomes again.
    pub image_returns: bool,
    pub tag_returns: bool,
}

/// Everything that a sender says about a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestNote {
    #[serde(flatten)]
    pub history: History,
    /// The host from which the tag's value was first migrated, if no client has set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag_source: Option<String>,
}

impl From<History> for ManifestNote {
    fn from(history: History) -> Self {
        Self { history, tag_source: None }
    }
}

/// The circumstances of a deletion that follows to another cluster. The Raft log stores them, so they cannot change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub deleted_at: Timestamp,
    /// Whether a rule made the deletion, rather than a client.
    pub is_expiry: bool,
    /// Whether a client deleted just a tag, which was the image's last one at the sender.
    #[serde(default)]
    pub is_by_last_tag: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InventoryQuery {
    /// Asks for an [`Inventory`] of these tags and digests.
    Names(Vec<String>),
    /// Asks for the [`Received`] images that follow this digest.
    ReceivedAfter(Option<String>),
    /// Asks for the [`ReceivedTag`]s of the image with this digest.
    TagsOf(String),
}

/// A page of the images and tags that came from the asking account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Received {
    pub digests: Vec<String>,
    /// Each tag with its digest.
    pub tags: Vec<(String, String)>,
    pub next: Option<String>,
}

/// A tag that came from the asking account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceivedTag {
    pub tag: String,
    pub tagged_at: Timestamp,
}

/// The images that a repository has under some tags and digests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    pub has_lifecycle_policy: bool,
    /// One entry for each name of the request, in its order.
    pub entries: Vec<Option<InventoryEntry>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InventoryEntry {
    /// Empty if a registry refuses to tell, as Harbor does for an image that fails its policy.
    pub digest: String,
    pub is_archived: bool,
    pub is_blocked: bool,
    pub lacks_blobs: bool,
    /// For a mutable tag, when it was set.
    pub tagged_at: Option<Timestamp>,
    /// For a digest, the image's times if it came from the asking account.
    pub times: Option<ImageTimes>,
}
