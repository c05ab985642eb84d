use super::common::{
    EncryptionConfiguration, ImageScanningConfiguration, ImageTagMutabilityExclusionFilter, Tag, check_encryption,
    check_mutability, check_registry, check_repository,
};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(Ecr::CreateRepository(CreateRepositoryInput) -> CreateRepositoryOutput, check = check_create);
operation!(
    /// Describes repositories. The entire call fails if one of the given names is unknown.
    Ecr::DescribeRepositories(DescribeRepositoriesInput) -> DescribeRepositoriesOutput, check = check_describe
);
operation!(
    Ecr::DeleteRepository(DeleteRepositoryInput) -> DeleteRepositoryOutput,
    check = |input| check_repository(input.registry_id.as_ref(), &input.repository_name)
);
operation!(
    Ecr::PutImageTagMutability(PutImageTagMutabilityInput) -> PutImageTagMutabilityOutput, check = check_put_mutability
);
operation!(
    Ecr::PutImageScanningConfiguration(PutImageScanningConfigurationInput) -> PutImageScanningConfigurationOutput,
    check = check_put_scanning
);

shapes! {
    Repository {
        repository_arn: String,
        registry_id: String,
        repository_name: String,
        /// The repository's address as `host[:port]/name`, without a scheme.
        repository_uri: String,
        created_at: f64,
        /// `MUTABLE`, `IMMUTABLE`, `MUTABLE_WITH_EXCLUSION` or `IMMUTABLE_WITH_EXCLUSION`.
        image_tag_mutability: String,
        + /// The tags for which the opposite mutability holds.
        image_tag_mutability_exclusion_filters: Vec<ImageTagMutabilityExclusionFilter>,
        image_scanning_configuration: ImageScanningConfiguration,
        encryption_configuration: EncryptionConfiguration,
    }

    CreateRepositoryInput {
        repository_name: String,
        + registry_id: String,
        + tags: Vec<Tag>,
        + image_tag_mutability: String,
        + image_tag_mutability_exclusion_filters: Vec<ImageTagMutabilityExclusionFilter>,
        + image_scanning_configuration: ImageScanningConfiguration,
        + encryption_configuration: EncryptionConfiguration,
    }

    CreateRepositoryOutput {
        repository: Repository,
    }

    DescribeRepositoriesInput {
        + registry_id: String,
        + repository_names: Vec<String>,
        + next_token: String,
        + max_results: i64,
    }

    DescribeRepositoriesOutput {
        repositories: Vec<Repository>,
        + next_token: String,
    }

    DeleteRepositoryInput {
        repository_name: String,
        + registry_id: String,
        /// Whether to delete the repository even if it contains images.
        force: bool,
    }

    DeleteRepositoryOutput {
        repository: Repository,
    }

    PutImageTagMutabilityInput {
        repository_name: String,
        + registry_id: String,
        image_tag_mutability: String,
        + image_tag_mutability_exclusion_filters: Vec<ImageTagMutabilityExclusionFilter>,
    }

    PutImageTagMutabilityOutput {
        registry_id: String,
        repository_name: String,
        image_tag_mutability: String,
        + image_tag_mutability_exclusion_filters: Vec<ImageTagMutabilityExclusionFilter>,
    }

    PutImageScanningConfigurationInput {
        repository_name: String,
        + registry_id: String,
        + /// The new scanning configuration. Required.
        image_scanning_configuration: ImageScanningConfiguration,
    }

    PutImageScanningConfigurationOutput {
        registry_id: String,
        repository_name: String,
        image_scanning_configuration: ImageScanningConfiguration,
    }
}

fn check_create(input: &CreateRepositoryInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    check_mutability(input.image_tag_mutability.as_deref(), input.image_tag_mutability_exclusion_filters.as_deref())?;
    check_encryption(input.encryption_configuration.as_ref(), 1)
}

fn check_describe(input: &DescribeRepositoriesInput) -> Checked {
    check_registry(input.registry_id.as_ref())?;
    if let Some(names) = &input.repository_names {
        validate::count("repositoryNames", names, 1, 100)?;
        for name in names {
            validate::repository_name("repositoryNames", name)?;
        }
    }
    validate::max_results(input.max_results, 1000)?;
    let named = input.repository_names.is_some();
    validate::no_paging_with("repositoryNames", named, input.next_token.as_deref(), input.max_results)
}

fn check_put_mutability(input: &PutImageTagMutabilityInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::required("imageTagMutability", &input.image_tag_mutability)?;
    check_mutability(Some(&input.image_tag_mutability), input.image_tag_mutability_exclusion_filters.as_deref())
}

fn check_put_scanning(input: &PutImageScanningConfigurationInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    match &input.image_scanning_configuration {
        Some(_) => Ok(()),
        None => Err(InvalidParameter::new("imageScanningConfiguration", "must not be null")),
    }
}
