use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

/// The names of the account settings that clients can read and set.
pub mod setting {
    pub const BASIC_SCAN_TYPE_VERSION: &str = "BASIC_SCAN_TYPE_VERSION";
    pub const BLOB_MOUNTING: &str = "BLOB_MOUNTING";
    pub const REGISTRY_POLICY_SCOPE: &str = "REGISTRY_POLICY_SCOPE";
    /// Flotilla extension: how a pull creates a repository that no template covers. `DEFAULTS` uses the default
    /// settings, and `TEMPLATE_REQUIRED` refuses the pull.
    pub const PULL_THROUGH_REPOSITORY_CREATION: &str = "PULL_THROUGH_REPOSITORY_CREATION";
    /// Flotilla extension: who may trigger the import of an uncached image. With `CALLER`, the caller needs an import
    /// permission. With `RULE`, a matching cache rule is enough.
    pub const PULL_THROUGH_IMPORT_PERMISSION: &str = "PULL_THROUGH_IMPORT_PERMISSION";
    /// Flotilla extension: while this is `ENABLED`, no cache rule contacts its upstream.
    pub const PULL_THROUGH_OFFLINE: &str = "PULL_THROUGH_OFFLINE";
    /// Flotilla extension: while this is `ENABLED`, the cluster's key encrypts all repositories without a KMS key.
    pub const AES256_ENCRYPTION: &str = "AES256_ENCRYPTION";
}

operation!(
    Ecr::GetAccountSetting(GetAccountSettingInput) -> GetAccountSettingOutput, check = |input| check_name(&input.name)
);
operation!(Ecr::PutAccountSetting(PutAccountSettingInput) -> PutAccountSettingOutput, check = check_put);

shapes! {
    GetAccountSettingInput {
        name: String,
    }

    GetAccountSettingOutput {
        name: String,
        value: String,
    }

    PutAccountSettingInput {
        name: String,
        value: String,
    }

    PutAccountSettingOutput {
        name: String,
        value: String,
    }
}

fn check_name(name: &str) -> Checked {
    validate::required("name", name)?;
    validate::length("name", name, 1, 64)
}

fn check_put(input: &PutAccountSettingInput) -> Checked {
    check_name(&input.name)?;
    validate::required("value", &input.value)
}
