//! Deleted images that can be restored for a while.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_oci::Tag;
use flotilla_registry::image::ImageRecord;
use serde::{Deserialize, Serialize};

/// How long a deleted image can be restored. This is measured with the leader's timestamps in the Raft log. It is not
/// configurable, because nodes with different values would end up with different states.
pub const UNDELETE_WINDOW: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedImage {
    /// The image's record at the time of its deletion.
    pub image: ImageRecord,
    /// The tags that were deleted with the image.
    pub tags: Vec<Tag>,
    pub deleted_at: Timestamp,
}

impl DeletedImage {
    /// Returns when the image stops being restorable. It is removed within about a minute after that.
    pub fn kept_until(&self) -> Timestamp {
        self.deleted_at.plus(UNDELETE_WINDOW)
    }
}
