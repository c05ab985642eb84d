use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

/// A request to preview a lifecycle policy. The result is not stored; it is computed from this and the current images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifecyclePreview {
    pub repository: Name,
    /// The repository's incarnation when the preview was requested. It changes if the repository is deleted and created
    /// again, which invalidates the preview.
    pub incarnation: u64,
    pub text: String,
}
