use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

/// A stored request to preview a lifecycle policy. The preview's result is not stored. It is computed on demand from
/// the policy `text` and the repository's current images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifecyclePreview {
    pub repository: Name,
    /// The repository's incarnation when the preview was requested. It changes if the repository is deleted and created
    /// again, which invalidates the preview.
    pub incarnation: u64,
    pub text: String,
}
