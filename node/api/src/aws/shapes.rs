//! Converts between the types of the AWS API ("shapes") and Flotilla's own types. This module has the conversions that
//! several operations need.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::{
    arn::RepositoryArn,
    ecr::{self, EncryptionConfiguration, ImageTagMutabilityExclusionFilter, check_tags},
    validate::InvalidParameter,
};
use flotilla_registry::{
    Glob, Prefix, Repository,
    policy::Tags,
    repository::{Encryption, EncryptionKind, Mutability},
};
use flotilla_server::PublicUrl;

use super::{AwsError, Call, Failure};

pub(super) type Filters = Vec<ImageTagMutabilityExclusionFilter>;

/// Converts a tag mutability mode and its filters. The mode has already been validated; the default is mutable.
pub(super) fn mutability(mode: Option<&str>, filters: Option<Filters>) -> Mutability {
    let filters = filters.unwrap_or_default().into_iter().map(|filter| Glob(filter.filter)).collect();
    match mode {
        Some("IMMUTABLE") => Mutability::Immutable,
        Some("IMMUTABLE_WITH_EXCLUSION") => Mutability::ImmutableExcept(filters),
        Some("MUTABLE_WITH_EXCLUSION") => Mutability::MutableExcept(filters),
        _ => Mutability::Mutable,
    }
}

pub(super) fn mutability_shape(mutability: &Mutability) -> (String, Option<Filters>) {
    let (mode, filters) = match mutability {
        Mutability::Mutable => ("MUTABLE", None),
        Mutability::Immutable => ("IMMUTABLE", None),
        Mutability::ImmutableExcept(filters) => ("IMMUTABLE_WITH_EXCLUSION", Some(filters)),
        Mutability::MutableExcept(filters) => ("MUTABLE_WITH_EXCLUSION", Some(filters)),
    };
    let shape = |filter: &Glob| ImageTagMutabilityExclusionFilter {
        filter_type: "WILDCARD".to_owned(),
        filter: filter.0.clone(),
    };
    (mode.to_owned(), filters.map(|filters| filters.iter().map(shape).collect()))
}

pub(super) fn encryption(configuration: Option<EncryptionConfiguration>) -> Encryption {
    let Some(configuration) = configuration else { return Encryption::default() };
    let kind = match configuration.encryption_type.as_str() {
        "KMS" => EncryptionKind::Kms,
        "KMS_DSSE" => EncryptionKind::KmsDsse,
        _ => EncryptionKind::Aes256,
    };
    Encryption { kind, kms_key: configuration.kms_key.filter(|key| !key.is_empty()) }
}

pub(super) fn encryption_shape(encryption: &Encryption) -> EncryptionConfiguration {
    let kind = match encryption.kind {
        EncryptionKind::Aes256 => "AES256",
        EncryptionKind::Kms | EncryptionKind::Key { is_dsse: false, .. } => "KMS",
        EncryptionKind::KmsDsse | EncryptionKind::Key { is_dsse: true, .. } => "KMS_DSSE",
    };
    EncryptionConfiguration { encryption_type: kind.to_owned(), kms_key: encryption.kms_key.clone() }
}

/// Validates resource tags and collects them into a map.
///
/// # Errors
/// `TooManyTagsException` if there are too many tags. `InvalidTagParameterException` if a key is empty, reserved or
/// repeated, or if a key or value is too long.
pub(super) fn resource_tags(tags: Vec<ecr::Tag>) -> Result<BTreeMap<String, String>, AwsError> {
    check_tags(&tags)?;
    Ok(tags.into_iter().map(|tag| (tag.key, tag.value)).collect())
}

/// Returns the request's tags for policy evaluation, without validating them.
pub(super) fn request_tags(tags: Option<&[ecr::Tag]>) -> Tags {
    tags.unwrap_or_default().iter().map(|tag| (tag.key.clone(), tag.value.clone())).collect()
}

pub(super) fn resource_tags_shape(tags: &BTreeMap<String, String>) -> Vec<ecr::Tag> {
    tags.iter().map(|(key, value)| ecr::Tag { key: key.clone(), value: value.clone() }).collect()
}

/// Parses a repository prefix.
///
/// # Errors
/// Fails if the prefix is invalid.
pub(super) fn prefix(member: &'static str, text: &str) -> Result<Prefix, InvalidParameter> {
    text.parse().map_err(|_| InvalidParameter::new(member, "is not a repository prefix"))
}

/// Parses prefixes and removes duplicates (`a` and `a/` are the same).
///
/// # Errors
/// Fails on the first invalid prefix.
pub(super) fn prefixes(member: &'static str, texts: Option<&[String]>) -> Result<Option<Vec<Prefix>>, Failure> {
    let Some(texts) = texts else { return Ok(None) };
    let parsed: Result<Vec<_>, _> = texts.iter().map(|text| prefix(member, text)).collect();
    Ok(Some(distinct(parsed?, Prefix::to_string)))
}

/// Removes items with duplicate keys, keeping the first, so that an item requested twice appears once in the reply.
pub(super) fn distinct<T, K: Ord>(mut items: Vec<T>, key: impl Fn(&T) -> K) -> Vec<T> {
    let mut seen = BTreeSet::new();
    items.retain(|item| seen.insert(key(item)));
    items
}

impl Call<'_> {
    /// Returns the registry address to show in the image URIs of a reply. If `http.ecr_hosts` is configured, this is
    /// the entry that best matches the caller's region. Otherwise it is this node's address.
    pub(super) fn registry_url(&self) -> PublicUrl {
        self.context.ecr_hosts.of_region(&self.region()).unwrap_or_else(|| self.context.public_url.clone())
    }

    pub(super) fn repository_shape(&self, repository: &Repository) -> ecr::Repository {
        let account = self.app.account_id();
        let name = repository.name.to_string();
        let settings = &repository.settings;
        let (image_tag_mutability, image_tag_mutability_exclusion_filters) = mutability_shape(&settings.mutability);
        let arn = RepositoryArn { region: self.region(), account: account.clone(), name: name.clone() };
        ecr::Repository {
            repository_arn: arn.to_string(),
            registry_id: account,
            repository_uri: format!("{}/{name}", self.registry_url().authority),
            repository_name: name,
            created_at: repository.created_at.seconds(),
            image_tag_mutability,
            image_tag_mutability_exclusion_filters,
            image_scanning_configuration: ecr::ImageScanningConfiguration { scan_on_push: settings.scan_on_push },
            encryption_configuration: EncryptionConfiguration {
                kms_key: self.services().keys.reported_key(&settings.encryption, &self.region()),
                ..encryption_shape(&settings.encryption)
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutability_and_encryption_round_trip() {
        let filter = ImageTagMutabilityExclusionFilter { filter_type: "WILDCARD".into(), filter: "latest*".into() };
        for mode in ["MUTABLE", "IMMUTABLE", "IMMUTABLE_WITH_EXCLUSION", "MUTABLE_WITH_EXCLUSION"] {
            let filters = mode.ends_with("EXCLUSION").then(|| vec![filter.clone()]);
            let value = mutability(Some(mode), filters.clone());
            assert_eq!(mutability_shape(&value), (mode.to_owned(), filters));
        }
        assert_eq!(mutability(None, None), Mutability::Mutable);
        for (kind, key) in [("AES256", None), ("KMS", Some("alias/x")), ("KMS_DSSE", None)] {
            let shape = EncryptionConfiguration { encryption_type: kind.into(), kms_key: key.map(str::to_owned) };
            assert_eq!(encryption_shape(&encryption(Some(shape.clone()))), shape);
        }
        assert_eq!(encryption_shape(&encryption(None)).encryption_type, "AES256");
    }
}
