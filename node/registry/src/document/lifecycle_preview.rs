use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

/// A stored request to preview a lifecycle policy. The preview's result is not stored. It is computed on demand from
/// the policy `text` and the repository's current images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifecyclePreview {
    pub repository: Name,
    /// Identifies the repository for which the preview was requested. A repository that is deleted and created again
    /// gets a new incarnation number, so the preview no longer applies to it.
    pub incarnation: u64,
    pub text: String,
}
