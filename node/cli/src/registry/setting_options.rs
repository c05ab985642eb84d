//! The options for a repository's settings, which `flotilla repository create` and `flotilla template` share.

use clap::{Args, ValueEnum};
use flotilla_aws::ecr::{EncryptionConfiguration, ImageScanningConfiguration, ImageTagMutabilityExclusionFilter, Tag};

use crate::error::CliError;

#[derive(Args, Clone, Debug, Default)]
pub struct SettingOptions {
    /// Whether tags may move
    #[arg(long)]
    pub mutability: Option<Mutability>,
    /// Exempt matching image tags from --mutability; `*` matches any text (repeatable, at most 5)
    #[arg(long, value_name = "PATTERN", requires = "mutability")]
    pub exclude_tag: Vec<String>,
    /// Resource tag of the repository; not an image tag (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    pub tag: Vec<String>,
    /// Scan each image for vulnerabilities when it is pushed or first pulled
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub scan_on_push: Option<bool>,
    /// AES256, KMS or KMS_DSSE; KMS without --kms-key uses the key alias/aws/ecr
    #[arg(long, value_name = "TYPE")]
    pub encryption: Option<String>,
    /// Encrypt with this KMS key, given as ARN, id or alias/NAME; implies --encryption KMS
    #[arg(long, value_name = "KEY")]
    pub kms_key: Option<String>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum Mutability {
    Mutable,
    Immutable,
}

/// [`SettingOptions`] converted to the form that the API expects. A setting that was not given is `None`.
pub(super) struct Settings {
    pub(super) image_tag_mutability: Option<String>,
    pub(super) exclusion_filters: Option<Vec<ImageTagMutabilityExclusionFilter>>,
    pub(super) resource_tags: Option<Vec<Tag>>,
    pub(super) encryption_configuration: Option<EncryptionConfiguration>,
    pub(super) scanning: Option<ImageScanningConfiguration>,
}

impl SettingOptions {
    pub(super) fn convert(self) -> Result<Settings, CliError> {
        let exclusion_filters: Option<Vec<_>> = convert_if_given(self.exclude_tag, |filter| {
            Ok(ImageTagMutabilityExclusionFilter { filter_type: "WILDCARD".into(), filter })
        })?;
        let image_tag_mutability = self.mutability.map(|mutability| {
            match (mutability, exclusion_filters.is_some()) {
                (Mutability::Mutable, false) => "MUTABLE",
                (Mutability::Mutable, true) => "MUTABLE_WITH_EXCLUSION",
                (Mutability::Immutable, false) => "IMMUTABLE",
                (Mutability::Immutable, true) => "IMMUTABLE_WITH_EXCLUSION",
            }
            .to_owned()
        });
        let encryption = self.encryption.or_else(|| self.kms_key.as_ref().map(|_| "KMS".to_owned()));
        Ok(Settings {
            image_tag_mutability,
            exclusion_filters,
            resource_tags: convert_if_given(self.tag, |tag| parse_tag(&tag))?,
            encryption_configuration: encryption
                .map(|encryption_type| EncryptionConfiguration { encryption_type, kms_key: self.kms_key }),
            scanning: self.scan_on_push.map(|scan_on_push| ImageScanningConfiguration { scan_on_push }),
        })
    }
}

/// Converts the values of a repeatable option. Returns `None` rather than an empty list if the option was not given.
pub(super) fn convert_if_given<T, U>(
    items: Vec<T>,
    convert: impl FnMut(T) -> Result<U, CliError>,
) -> Result<Option<Vec<U>>, CliError> {
    if items.is_empty() { Ok(None) } else { items.into_iter().map(convert).collect::<Result<_, _>>().map(Some) }
}

fn parse_tag(text: &str) -> Result<Tag, CliError> {
    let (key, value) =
        text.split_once('=').ok_or_else(|| CliError::Usage(format!("'{text}' is not a tag: write KEY=VALUE")))?;
    Ok(Tag { key: key.to_owned(), value: value.to_owned() })
}
