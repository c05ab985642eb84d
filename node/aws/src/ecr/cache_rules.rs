use super::common::check_registry;
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    Ecr::CreatePullThroughCacheRule(CreatePullThroughCacheRuleInput) -> CreatePullThroughCacheRuleOutput,
    check = check_create
);
operation!(
    Ecr::DescribePullThroughCacheRules(DescribePullThroughCacheRulesInput) -> DescribePullThroughCacheRulesOutput,
    check = check_describe
);
operation!(
    Ecr::UpdatePullThroughCacheRule(UpdatePullThroughCacheRuleInput) -> UpdatePullThroughCacheRuleOutput,
    check = check_update
);
operation!(
    Ecr::DeletePullThroughCacheRule(DeletePullThroughCacheRuleInput) -> DeletePullThroughCacheRuleOutput,
    check = |input| check_named(input.registry_id.as_ref(), &input.ecr_repository_prefix)
);
operation!(
    /// Contacts the rule's upstream. If that fails, the call still succeeds, with `is_valid` set to false.
    Ecr::ValidatePullThroughCacheRule(ValidatePullThroughCacheRuleInput) -> ValidatePullThroughCacheRuleOutput,
    check = |input| check_named(input.registry_id.as_ref(), &input.ecr_repository_prefix)
);

shapes! {
    PullThroughCacheRule {
        ecr_repository_prefix: String,
        upstream_registry_url: String,
        created_at: f64,
        + updated_at: f64,
        registry_id: String,
        + upstream_registry: String,
        + credential_arn: String,
        + custom_role_arn: String,
        + /// Present only if the client set it. If a default were filled in, tools such as Terraform would see a
        /// difference from their configuration, and replace the rule.
        upstream_repository_prefix: String,
    }

    CreatePullThroughCacheRuleInput {
        ecr_repository_prefix: String,
        upstream_registry_url: String,
        + registry_id: String,
        + /// The kind of upstream registry. If absent, it is inferred from the URL.
        upstream_registry: String,
        + credential_arn: String,
        + custom_role_arn: String,
        + /// The prefix that the rule puts before each name when it asks the upstream.
        upstream_repository_prefix: String,
    }

    CreatePullThroughCacheRuleOutput {
        ecr_repository_prefix: String,
        upstream_registry_url: String,
        created_at: f64,
        registry_id: String,
        + /// The kind of upstream registry, such as `docker-hub`.
        upstream_registry: String,
        + credential_arn: String,
        + custom_role_arn: String,
        + /// The prefix of the names at the upstream. Present only if the client set it.
        upstream_repository_prefix: String,
    }

    DescribePullThroughCacheRulesInput {
        + registry_id: String,
        + /// The prefixes of the rules to describe. If absent, all rules are described.
        ecr_repository_prefixes: Vec<String>,
        + next_token: String,
        + max_results: i64,
    }

    DescribePullThroughCacheRulesOutput {
        pull_through_cache_rules: Vec<PullThroughCacheRule>,
        + next_token: String,
    }

    /// Input for updating a rule's ARNs. If neither ARN is given, the call succeeds and changes nothing.
    UpdatePullThroughCacheRuleInput {
        ecr_repository_prefix: String,
        + registry_id: String,
        + credential_arn: String,
        + custom_role_arn: String,
    }

    UpdatePullThroughCacheRuleOutput {
        ecr_repository_prefix: String,
        registry_id: String,
        updated_at: f64,
        + credential_arn: String,
        + custom_role_arn: String,
        + /// As in [`PullThroughCacheRule`].
        upstream_repository_prefix: String,
    }

    DeletePullThroughCacheRuleInput {
        ecr_repository_prefix: String,
        + registry_id: String,
    }

    DeletePullThroughCacheRuleOutput {
        ecr_repository_prefix: String,
        upstream_registry_url: String,
        created_at: f64,
        registry_id: String,
        + credential_arn: String,
        + custom_role_arn: String,
        + /// As in [`PullThroughCacheRule`].
        upstream_repository_prefix: String,
    }

    ValidatePullThroughCacheRuleInput {
        ecr_repository_prefix: String,
        + registry_id: String,
    }

    ValidatePullThroughCacheRuleOutput {
        ecr_repository_prefix: String,
        registry_id: String,
        upstream_registry_url: String,
        + credential_arn: String,
        + custom_role_arn: String,
        + /// As in [`PullThroughCacheRule`].
        upstream_repository_prefix: String,
        is_valid: bool,
        + /// The reason why the rule is not valid.
        failure: String,
    }
}

fn check_named(registry_id: Option<&String>, prefix: &str) -> Checked {
    check_registry(registry_id)?;
    validate::ptc_prefix("ecrRepositoryPrefix", prefix)
}

fn check_create(input: &CreatePullThroughCacheRuleInput) -> Checked {
    check_named(input.registry_id.as_ref(), &input.ecr_repository_prefix)?;
    validate::required("upstreamRegistryUrl", &input.upstream_registry_url)?;
    if let Some(registry) = &input.upstream_registry {
        validate::one_of("upstreamRegistry", registry, validate::UPSTREAM_REGISTRIES)?;
    }
    validate::credential_arn("credentialArn", input.credential_arn.as_deref())?;
    validate::custom_role_arn("customRoleArn", input.custom_role_arn.as_deref())?;
    let Some(upstream_prefix) = &input.upstream_repository_prefix else { return Ok(()) };
    validate::ptc_prefix("upstreamRepositoryPrefix", upstream_prefix)?;
    if input.ecr_repository_prefix == "ROOT" && upstream_prefix != "ROOT" {
        return Err(InvalidParameter::new(
            "upstreamRepositoryPrefix",
            "must be absent or ROOT when 'ecrRepositoryPrefix' is ROOT",
        ));
    }
    Ok(())
}

fn check_describe(input: &DescribePullThroughCacheRulesInput) -> Checked {
    check_registry(input.registry_id.as_ref())?;
    if let Some(prefixes) = &input.ecr_repository_prefixes {
        validate::count("ecrRepositoryPrefixes", prefixes, 1, 100)?;
        for prefix in prefixes {
            validate::ptc_prefix("ecrRepositoryPrefixes", prefix)?;
        }
    }
    validate::max_results(input.max_results, 1000)
}

fn check_update(input: &UpdatePullThroughCacheRuleInput) -> Checked {
    check_named(input.registry_id.as_ref(), &input.ecr_repository_prefix)?;
    validate::credential_arn("credentialArn", input.credential_arn.as_deref())?;
    validate::custom_role_arn("customRoleArn", input.custom_role_arn.as_deref())
}
