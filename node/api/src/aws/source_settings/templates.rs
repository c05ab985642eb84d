//! The source's repository creation templates.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::ecr::*;
use flotilla_registry::{Prefix, Quota};

use super::{
    policy,
    repository::{encryption_here, mutability_text, policy_here},
    step::{Problem, Step},
};

pub(super) async fn bring(step: &mut Step<'_>) {
    let listed = step.list_there::<DescribeRepositoryCreationTemplates, _>(
        |next_token| DescribeRepositoryCreationTemplatesInput { next_token, ..Default::default() },
        |page| {
            let templates = page.repository_creation_templates.into_iter();
            (templates.map(|template| (page.registry_id.clone(), template)).collect(), page.next_token)
        },
    );
    let listed = match listed.await {
        Ok(listed) => listed,
        Err(problem) => return step.note("templates", "", problem),
    };
    let targets = listed.iter().filter_map(|(_, theirs)| step.target_prefix(&theirs.prefix.parse().ok()?).ok());
    let targets: BTreeSet<Prefix> = targets.collect();
    let mut unselected = 0;
    for (account, theirs) in listed {
        let subject = format!("template {}", theirs.prefix);
        let result = match theirs.prefix.parse() {
            Ok(prefix) if step.selects(&prefix) => bring_one(step, &subject, &prefix, &account, theirs, &targets).await,
            Ok(_) => {
                unselected += 1;
                Ok(())
            }
            Err(_) => Err(Problem::lasting("its prefix is not valid here")),
        };
        step.note_if_failed(&subject, "", result);
    }
    step.note_unselected("templates", unselected);
}

async fn bring_one(
    step: &mut Step<'_>,
    subject: &str,
    prefix: &Prefix,
    account: &str,
    theirs: RepositoryCreationTemplate,
    targets: &BTreeSet<Prefix>,
) -> Result<(), Problem> {
    let prefix = step.target_prefix(prefix)?;
    let wanted = adapt(step, subject, &prefix, account, theirs)?;
    let above = match &prefix {
        Prefix::Root => Vec::new(),
        Prefix::Below(name) => Prefix::above(name),
    };
    let prefixes = Some(above.iter().chain([&prefix]).map(Prefix::to_string).collect());
    let input = DescribeRepositoryCreationTemplatesInput { prefixes, ..Default::default() };
    let found = step.here::<DescribeRepositoryCreationTemplates>(&input).await?.unwrap_or_default();
    let found = found.repository_creation_templates;
    if let Some(own) = found.iter().find(|own| own.prefix == wanted.prefix) {
        let differences = differences(&wanted, own);
        if differences.is_empty() {
            return Ok(());
        }
        return Err(step.differs(format!("the template {prefix} here keeps its own {}", differences.join(", "))));
    }
    // A longer prefix wins, so the new template would take these protections from new repositories.
    let protects = |own: &&RepositoryCreationTemplate| {
        (has_key(own.encryption_configuration.as_ref()) || own.repository_policy.is_some())
            && wanted.applied_for.iter().flatten().any(|scenario| own.applied_for.contains(scenario))
            && own.prefix.parse::<Prefix>().is_ok_and(|prefix| !targets.contains(&prefix))
    };
    if let Some(hidden) = found.iter().find(protects) {
        let text = format!("it would hide the encryption or the policy of the template {} here", hidden.prefix);
        return Err(Problem::lasting(text));
    }
    step.make_within::<CreateRepositoryCreationTemplate>(Some((Quota::Templates, prefix.as_str())), &wanted).await
}

/// Returns the template for this registry, and notes the parts that do not carry over.
fn adapt(
    step: &mut Step<'_>,
    subject: &str,
    prefix: &Prefix,
    account: &str,
    theirs: RepositoryCreationTemplate,
) -> Result<CreateRepositoryCreationTemplateInput, Problem> {
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    let repository_policy = match given(theirs.repository_policy) {
        Some(text) => policy_here(step, subject, &text, account)?,
        None => None,
    };
    let lifecycle_policy = given(theirs.lifecycle_policy);
    if let Some(text) = &lifecycle_policy {
        step.app.services.lifecycle.check(text).map_err(|error| step.service_problem(&error))?;
    }
    let encryption_configuration = theirs.encryption_configuration.as_ref().and_then(encryption_here);
    if encryption_configuration.is_some() {
        let text = "a key of this cluster takes the place of the source's KMS key";
        step.note(subject, "encryption", Problem::lasting(text));
    }
    if given(theirs.custom_role_arn).is_some() {
        step.note(subject, "role", Problem::lasting("left out, because a template needs none here"));
    }
    Ok(CreateRepositoryCreationTemplateInput {
        prefix: prefix.to_string(),
        description: given(theirs.description),
        encryption_configuration,
        resource_tags: theirs.resource_tags,
        image_tag_mutability: given(Some(theirs.image_tag_mutability)),
        image_tag_mutability_exclusion_filters: theirs.image_tag_mutability_exclusion_filters,
        repository_policy,
        lifecycle_policy,
        applied_for: Some(theirs.applied_for),
        custom_role_arn: None,
        image_scanning_configuration: theirs.image_scanning_configuration,
    })
}

fn has_key(encryption: Option<&EncryptionConfiguration>) -> bool {
    encryption.and_then(encryption_here).is_some()
}

/// Names the settings in which an existing template differs. A key here that the source lacks is no difference.
fn differences(wanted: &CreateRepositoryCreationTemplateInput, own: &RepositoryCreationTemplate) -> Vec<&'static str> {
    let tags = |tags: Option<&[Tag]>| -> BTreeMap<_, _> { crate::aws::shapes::request_tags(tags) };
    let scans = |it: Option<&ImageScanningConfiguration>| it.is_some_and(|it| it.scan_on_push);
    let mode = wanted.image_tag_mutability.as_deref().unwrap_or_default();
    let scenarios: BTreeSet<_> = wanted.applied_for.iter().flatten().collect();
    let settings = [
        ("scenarios", scenarios == own.applied_for.iter().collect()),
        (
            "tag mutability",
            mutability_text(mode, wanted.image_tag_mutability_exclusion_filters.clone())
                == mutability_text(&own.image_tag_mutability, own.image_tag_mutability_exclusion_filters.clone()),
        ),
        ("encryption", wanted.encryption_configuration.is_none() || has_key(own.encryption_configuration.as_ref())),
        ("resource tags", tags(wanted.resource_tags.as_deref()) == tags(own.resource_tags.as_deref())),
        (
            "scan on push",
            scans(wanted.image_scanning_configuration.as_ref()) == scans(own.image_scanning_configuration.as_ref()),
        ),
        ("repository policy", policy::is_same(wanted.repository_policy.as_deref(), own.repository_policy.as_deref())),
        ("lifecycle policy", policy::is_same(wanted.lifecycle_policy.as_deref(), own.lifecycle_policy.as_deref())),
    ];
    settings.into_iter().filter(|(_, is_same)| !is_same).map(|(setting, _)| setting).collect()
}
