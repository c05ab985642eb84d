use serde::{Deserialize, Serialize};

/// A secret's resource policy. It is not enforced, only stored for tools that write and read it. Deleted with the
/// secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretPolicy {
    /// The secret's name.
    pub secret: String,
    pub text: String,
}
