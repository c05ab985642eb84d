use flotilla_registry::{RepositoryCreation, Settings};
use flotilla_runtime::Published;
use flotilla_service::{Permit, Proposer, ServiceError};
use flotilla_state::{Op, View};

/// Account settings and the defaults that AWS returns for an account that never set them.
const DEFAULT_SETTINGS: [(&str, &str); 6] = [
    ("BASIC_SCAN_TYPE_VERSION", "AWS_NATIVE"),
    ("REGISTRY_POLICY_SCOPE", "V2"),
    ("BLOB_MOUNTING", "DISABLED"),
    // This setting exists only in Flotilla. It says who may import an image from an upstream by pulling it. With
    // `CALLER`, the caller needs an explicit permission to import, as in AWS.
    ("PULL_THROUGH_IMPORT_PERMISSION", "CALLER"),
    (Settings::OFFLINE, "DISABLED"),
    (Settings::AES256, "DISABLED"),
];

const REPOSITORY_CREATION: &str = "PULL_THROUGH_REPOSITORY_CREATION";

/// The cluster's AWS account: its id, home region and settings.
pub struct Account {
    pub(crate) view: Published<View>,
    pub(crate) proposer: Proposer,
}

impl Account {
    pub fn account_id(&self) -> String {
        self.view.load().settings.account_id.clone()
    }

    pub fn home_region(&self) -> String {
        self.view.load().settings.home_region.clone()
    }

    /// Sets an account setting.
    ///
    /// # Errors
    /// `Refused(BadSetting)` for an unknown name or value.
    pub async fn put_setting(&self, permit: Permit<'_>, name: &str, value: &str) -> Result<(), ServiceError> {
        let op = Op::PutAccountSetting { name: name.to_owned(), value: value.to_owned() };
        self.proposer.propose(permit, op).await?;
        Ok(())
    }

    /// Returns the stored value of an account setting, or its default. Returns `None` for an unknown setting.
    pub fn setting(&self, _: Permit<'_>, name: &str) -> Option<String> {
        let settings = self.view.load().settings.clone();
        if name == REPOSITORY_CREATION {
            let value = match settings.repository_creation {
                RepositoryCreation::Defaults => "DEFAULTS",
                RepositoryCreation::TemplateRequired => "TEMPLATE_REQUIRED",
            };
            return Some(value.to_owned());
        }
        let default =
            || DEFAULT_SETTINGS.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        settings.account_settings.get(name).cloned().or_else(default)
    }
}
