use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Cluster-wide settings that an operator can change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The cluster's single 12-digit AWS account id.
    pub account_id: String,
    /// The default region name. It is used wherever no region comes from the caller, such as in `/v2` replies and in
    /// events.
    pub home_region: String,
    pub repository_creation: RepositoryCreation,
    /// The account settings that have no field of their own, by name.
    pub account_settings: BTreeMap<String, String>,
}

impl Settings {
    /// The account setting that takes all cache rules offline: `ENABLED` or `DISABLED`.
    pub const OFFLINE: &str = "PULL_THROUGH_OFFLINE";

    /// The account setting that encrypts repositories without a KMS key: `ENABLED` or `DISABLED`.
    pub const AES256: &str = "AES256_ENCRYPTION";

    /// Returns whether the cluster's key encrypts the repositories that have no KMS key.
    pub fn encrypts_aes256(&self) -> bool {
        self.account_settings.get(Self::AES256).is_some_and(|value| value == "ENABLED")
    }

    /// Returns whether all cache rules are offline, so that no pull contacts an upstream.
    pub fn is_offline(&self) -> bool {
        self.account_settings.get(Self::OFFLINE).is_some_and(|value| value == "ENABLED")
    }
}

/// What happens when a pull needs a new repository, and no creation template matches its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepositoryCreation {
    /// Creates the repository as ECR does: mutable, AES256, no policies.
    #[default]
    Defaults,
    TemplateRequired,
}
