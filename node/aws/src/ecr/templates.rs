use super::common::{
    EncryptionConfiguration, ImageScanningConfiguration, ImageTagMutabilityExclusionFilter, Tag, check_encryption,
    check_mutability,
};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    Ecr::CreateRepositoryCreationTemplate(CreateRepositoryCreationTemplateInput)
        -> CreateRepositoryCreationTemplateOutput,
    check = check_create
);
operation!(
    /// Describes creation templates. Unknown prefixes are omitted from the response, because AWS defines no error for
    /// them.
    Ecr::DescribeRepositoryCreationTemplates(DescribeRepositoryCreationTemplatesInput)
        -> DescribeRepositoryCreationTemplatesOutput,
    check = check_describe
);
operation!(
    /// Updates a creation template. Absent members are left unchanged. An empty string clears the description, the
    /// repository policy or the lifecycle policy.
    Ecr::UpdateRepositoryCreationTemplate(UpdateRepositoryCreationTemplateInput)
        -> UpdateRepositoryCreationTemplateOutput,
    check = check_update
);
operation!(
    Ecr::DeleteRepositoryCreationTemplate(DeleteRepositoryCreationTemplateInput)
        -> DeleteRepositoryCreationTemplateOutput,
    check = |input| validate::template_prefix("prefix", &input.prefix)
);

shapes! {
    RepositoryCreationTemplate {
        prefix: String,
        + description: String,
        + encryption_configuration: EncryptionConfiguration,
        + resource_tags: Vec<Tag>,
        image_tag_mutability: String,
        + image_tag_mutability_exclusion_filters: Vec<ImageTagMutabilityExclusionFilter>,
        + repository_policy: String,
        + lifecycle_policy: String,
        /// The scenarios in which the template applies: any of `PULL_THROUGH_CACHE`, `REPLICATION` and
        /// `CREATE_ON_PUSH`, and the Flotilla extension `CREATE_REPOSITORY`.
        applied_for: Vec<String>,
        + custom_role_arn: String,
        + /// Flotilla's addition: whether the created repositories scan their images on push.
        image_scanning_configuration: ImageScanningConfiguration,
        created_at: f64,
        updated_at: f64,
    }

    CreateRepositoryCreationTemplateInput {
        prefix: String,
        + description: String,
        + encryption_configuration: EncryptionConfiguration,
        + resource_tags: Vec<Tag>,
        + image_tag_mutability: String,
        + image_tag_mutability_exclusion_filters: Vec<ImageTagMutabilityExclusionFilter>,
        + repository_policy: String,
        + lifecycle_policy: String,
        + /// The scenarios in which the template applies. Required; with an empty list, the template never applies.
        applied_for: Vec<String>,
        + custom_role_arn: String,
        + /// Flotilla's addition: whether the created repositories scan their images on push.
        image_scanning_configuration: ImageScanningConfiguration,
    }

    CreateRepositoryCreationTemplateOutput {
        registry_id: String,
        repository_creation_template: RepositoryCreationTemplate,
    }

    DescribeRepositoryCreationTemplatesInput {
        + prefixes: Vec<String>,
        + next_token: String,
        + max_results: i64,
    }

    DescribeRepositoryCreationTemplatesOutput {
        registry_id: String,
        repository_creation_templates: Vec<RepositoryCreationTemplate>,
        + next_token: String,
    }

    UpdateRepositoryCreationTemplateInput {
        prefix: String,
        + description: String,
        + encryption_configuration: EncryptionConfiguration,
        + resource_tags: Vec<Tag>,
        + image_tag_mutability: String,
        + image_tag_mutability_exclusion_filters: Vec<ImageTagMutabilityExclusionFilter>,
        + repository_policy: String,
        + lifecycle_policy: String,
        + /// If present, replaces the list of cases in which the template applies, such as `PULL_THROUGH_CACHE`.
        applied_for: Vec<String>,
        + custom_role_arn: String,
        + /// Flotilla's addition: whether the created repositories scan their images on push.
        image_scanning_configuration: ImageScanningConfiguration,
    }

    UpdateRepositoryCreationTemplateOutput {
        registry_id: String,
        repository_creation_template: RepositoryCreationTemplate,
    }

    DeleteRepositoryCreationTemplateInput {
        prefix: String,
    }

    /// The output of a deletion, which contains the deleted template.
    DeleteRepositoryCreationTemplateOutput {
        registry_id: String,
        repository_creation_template: RepositoryCreationTemplate,
    }
}

fn check_create(input: &CreateRepositoryCreationTemplateInput) -> Checked {
    validate::template_prefix("prefix", &input.prefix)?;
    if let Some(description) = &input.description {
        validate::length("description", description, 0, 256)?;
    }
    check_encryption(input.encryption_configuration.as_ref(), 0)?;
    check_mutability(input.image_tag_mutability.as_deref(), input.image_tag_mutability_exclusion_filters.as_deref())?;
    check_policies(input.repository_policy.as_deref(), input.lifecycle_policy.as_deref())?;
    let Some(applied_for) = &input.applied_for else {
        return Err(InvalidParameter::new("appliedFor", "must not be null"));
    };
    check_applied_for(applied_for)?;
    check_role(input.custom_role_arn.as_deref())
}

fn check_update(input: &UpdateRepositoryCreationTemplateInput) -> Checked {
    validate::template_prefix("prefix", &input.prefix)?;
    if let Some(description) = &input.description {
        validate::length("description", description, 0, 256)?;
    }
    check_encryption(input.encryption_configuration.as_ref(), 0)?;
    // Only some tag mutability modes allow exclusion filters. A request without a mode keeps the template's current
    // mode, which this function cannot see. In that case, assume that filters are allowed.
    let mode = input.image_tag_mutability.as_deref().or(Some("MUTABLE_WITH_EXCLUSION"));
    match &input.image_tag_mutability_exclusion_filters {
        None if input.image_tag_mutability.is_none() => {}
        filters => check_mutability(mode, filters.as_deref())?,
    }
    check_policies(input.repository_policy.as_deref(), input.lifecycle_policy.as_deref())?;
    check_applied_for(input.applied_for.as_deref().unwrap_or_default())?;
    check_role(input.custom_role_arn.as_deref())
}

fn check_describe(input: &DescribeRepositoryCreationTemplatesInput) -> Checked {
    for prefix in input.prefixes.iter().flatten() {
        validate::template_prefix("prefixes", prefix)?;
    }
    validate::max_results(input.max_results, 1000)
}

fn check_policies(repository_policy: Option<&str>, lifecycle_policy: Option<&str>) -> Checked {
    validate::length("repositoryPolicy", repository_policy.unwrap_or_default(), 0, 10_240)?;
    validate::length("lifecyclePolicy", lifecycle_policy.unwrap_or_default(), 0, 30_720)
}

/// Checks the role ARN. An empty string is allowed, because that is how a client removes the role of a template.
fn check_role(arn: Option<&str>) -> Checked {
    validate::custom_role_arn("customRoleArn", arn.filter(|arn| !arn.is_empty()))
}

fn check_applied_for(scenarios: &[String]) -> Checked {
    scenarios.iter().try_for_each(|scenario| validate::one_of("appliedFor", scenario, validate::APPLIED_FOR))
}
