use super::replication::ImageInput;
use crate::{
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

shapes! {
    NoInput {}

    #[derive(Eq, Hash)]
    ImageIdentifier {
        + image_digest: String,
        + image_tag: String,
    }

    #[derive(Eq)]
    EncryptionConfiguration {
        /// `AES256`, `KMS` or `KMS_DSSE`. An empty value means `AES256`.
        encryption_type: String,
        + /// The key for the types `KMS` and `KMS_DSSE`.
        kms_key: String,
    }

    #[derive(Eq)]
    ImageScanningConfiguration {
        scan_on_push: bool,
    }

    #[derive(Eq)]
    ImageTagMutabilityExclusionFilter {
        /// Always `WILDCARD`.
        filter_type: String,
        /// A pattern that must match the entire tag. `*` matches any run of characters.
        filter: String,
    }

    /// A filter that selects the images of a listing.
    #[derive(Eq)]
    ImagesFilter {
        + /// `TAGGED`, `UNTAGGED` or `ANY`.
        tag_status: String,
        + /// `ACTIVE` (the default), `ARCHIVED`, `ACTIVATING` or `ANY`.
        image_status: String,
    }
}

shapes! {
    case = "PascalCase";

    /// A resource tag. This is the only ECR shape whose member names start with a capital letter.
    #[derive(Eq)]
    Tag {
        key: String,
        value: String,
    }
}

pub(super) fn check_registry(registry_id: Option<&String>) -> Checked {
    validate::registry_id("registryId", registry_id.map(String::as_str))
}

pub(super) fn check_repository(registry_id: Option<&String>, repository_name: &str) -> Checked {
    check_registry(registry_id)?;
    validate::repository_name("repositoryName", repository_name)
}

/// Checks an input that must identify one image, by tag or digest.
pub(super) fn check_one_image(
    registry_id: Option<&String>,
    repository_name: &str,
    image_id: Option<&ImageIdentifier>,
) -> Checked {
    check_repository(registry_id, repository_name)?;
    let id = validate::given("imageId", image_id)?;
    if id.image_digest.is_none() && id.image_tag.is_none() {
        return Err(InvalidParameter::new("imageId", "both tag and digest cannot be null"));
    }
    match &id.image_tag {
        Some(tag) => validate::length("imageId.imageTag", tag, 1, 300),
        None => Ok(()),
    }
}

pub(crate) fn check_image(input: &ImageInput) -> Checked {
    check_one_image(input.registry_id.as_ref(), &input.repository_name, input.image_id.as_ref())
}

pub(super) fn check_image_ids(ids: &[ImageIdentifier]) -> Checked {
    validate::count("imageIds", ids, 1, 100)?;
    for (at, id) in ids.iter().enumerate() {
        if let Some(tag) = &id.image_tag {
            validate::length(&format!("imageIds.{}.member.imageTag", at + 1), tag, 1, 300)?;
        }
    }
    Ok(())
}

pub(super) fn check_images_filter(filter: Option<&ImagesFilter>) -> Checked {
    let Some(filter) = filter else { return Ok(()) };
    if let Some(status) = &filter.tag_status {
        validate::one_of("filter.tagStatus", status, validate::TAG_STATUSES)?;
    }
    if let Some(status) = &filter.image_status {
        validate::one_of("filter.imageStatus", status, validate::IMAGE_STATUSES)?;
    }
    Ok(())
}

/// Checks a tag mutability mode. Exclusion filters are required for the `_WITH_EXCLUSION` modes and forbidden for the
/// others.
pub(super) fn check_mutability(
    mutability: Option<&str>,
    filters: Option<&[ImageTagMutabilityExclusionFilter]>,
) -> Checked {
    const FILTERS: &str = "imageTagMutabilityExclusionFilters";
    if let Some(mutability) = mutability {
        validate::one_of("imageTagMutability", mutability, validate::TAG_MUTABILITIES)?;
    }
    let excludes = mutability.is_some_and(|mode| mode.ends_with("_WITH_EXCLUSION"));
    let Some(filters) = filters else {
        return if excludes {
            Err(InvalidParameter::new(FILTERS, format!("must be given with '{}'", mutability.unwrap_or_default())))
        } else {
            Ok(())
        };
    };
    // Accept an empty list even if the mode allows no filters. Clients send one when they read a repository's settings
    // and write them back.
    if filters.is_empty() && !excludes {
        return Ok(());
    }
    validate::count(FILTERS, filters, 1, 5)?;
    for (at, filter) in filters.iter().enumerate() {
        let member = format!("{FILTERS}.{}.member", at + 1);
        validate::one_of(&format!("{member}.filterType"), &filter.filter_type, &["WILDCARD"])?;
        validate::exclusion_filter(&format!("{member}.filter"), &filter.filter)?;
    }
    if excludes {
        return Ok(());
    }
    Err(InvalidParameter::new(
        FILTERS,
        "must not be given unless 'imageTagMutability' is IMMUTABLE_WITH_EXCLUSION or MUTABLE_WITH_EXCLUSION",
    ))
}

/// Checks an encryption configuration. `kms_key_min` is the minimum length of the key: 1 for repositories and 0 for
/// creation templates.
pub(super) fn check_encryption(configuration: Option<&EncryptionConfiguration>, kms_key_min: usize) -> Checked {
    let Some(configuration) = configuration else { return Ok(()) };
    if !configuration.encryption_type.is_empty() {
        validate::one_of(
            "encryptionConfiguration.encryptionType",
            &configuration.encryption_type,
            validate::ENCRYPTION_TYPES,
        )?;
    }
    let Some(key) = &configuration.kms_key else { return Ok(()) };
    validate::length("encryptionConfiguration.kmsKey", key, kms_key_min, 2048)?;
    if matches!(configuration.encryption_type.as_str(), "" | "AES256") && !key.is_empty() {
        return Err(InvalidParameter::new("encryptionConfiguration.kmsKey", "must not be given with AES256"));
    }
    Ok(())
}
