//! The settings of one repository: those that precede its images, and the policies that follow them.

use flotilla_aws::{ecr::*, flotilla::MigrationMode};
use flotilla_oci::Name;
use flotilla_registry::Quota;

use super::{
    cache_rules,
    policy::{self, Accounts},
    step::{Problem, Step},
};
use crate::aws::shapes;

/// Creates the repository, or compares the existing one with the source's.
///
/// # Errors
/// Fails if the repository's images must not be copied.
pub(super) async fn prepare(step: &mut Step<'_>, source: &Name, name: &Name) -> Result<(), Problem> {
    cache_rules::check_not_cached(step, source).await?;
    if !step.app.services.push.rule_allows(name) {
        let text = format!("{name} is below a cache rule that does not accept pushes; choose another prefix");
        return Err(Problem::failure(text));
    }
    let own = step.here::<DescribeRepositories>(&named(name)).await.map_err(Problem::into_failure)?;
    let own = own.and_then(first);
    let theirs = match step.there::<DescribeRepositories>(&named(source)).await {
        Ok(found) => found.and_then(first).ok_or_else(|| Problem::failure("the source has no such repository"))?,
        Err(problem) if own.is_some() => {
            step.note(source.as_str(), "settings", problem);
            return Ok(());
        }
        Err(mut problem) => {
            problem.text += ". Its encryption is therefore unknown. If that lasts, create the repository here first";
            return Err(problem.into_failure());
        }
    };
    let input = ListTagsForResourceInput { resource_arn: theirs.repository_arn.clone() };
    let tags = match step.there::<ListTagsForResource>(&input).await {
        Ok(found) => without_reserved(found.unwrap_or_default().tags),
        Err(problem) => {
            step.note(source.as_str(), "resource tags", problem);
            Vec::new()
        }
    };
    if let Some(own) = &own {
        compare(step, source, &theirs, own);
        let tagged = add_tags(step, name, own, tags).await;
        step.note_if_failed(source.as_str(), "resource tags", tagged);
    } else if step.job.mode == MigrationMode::Compare {
        step.note(source.as_str(), "", step.differs("the repository is missing here"));
    } else {
        create(step, name, &theirs, tags).await.map_err(Problem::into_failure)?;
    }
    check_encryption(step, source, name, &theirs)
}

fn named(name: &Name) -> DescribeRepositoriesInput {
    DescribeRepositoriesInput { repository_names: Some(vec![name.to_string()]), ..Default::default() }
}

fn first(output: DescribeRepositoriesOutput) -> Option<Repository> {
    output.repositories.into_iter().next()
}

/// Removes the tags that AWS adds itself, such as those of CloudFormation. No caller may set them.
fn without_reserved(mut tags: Vec<Tag>) -> Vec<Tag> {
    tags.retain(|tag| !tag.key.to_ascii_lowercase().starts_with("aws:"));
    tags
}

/// Returns the encryption here for a KMS key of the source. `None` leaves the choice to this registry.
pub(super) fn encryption_here(theirs: &EncryptionConfiguration) -> Option<EncryptionConfiguration> {
    let has_key = !matches!(theirs.encryption_type.as_str(), "" | "AES256");
    has_key.then(|| EncryptionConfiguration { encryption_type: theirs.encryption_type.clone(), kms_key: None })
}

async fn create(step: &mut Step<'_>, name: &Name, theirs: &Repository, tags: Vec<Tag>) -> Result<(), Problem> {
    // The operator chooses another key than the default one with a template.
    let template_has_key = (step.job.view.load().templates)
        .covering(name, flotilla_registry::template::Scenario::CreateRepository)
        .is_some_and(|template| template.settings.encryption.key().is_some());
    let input = CreateRepositoryInput {
        repository_name: name.to_string(),
        registry_id: None,
        tags: Some(tags),
        image_tag_mutability: Some(theirs.image_tag_mutability.clone()).filter(|mode| !mode.is_empty()),
        image_tag_mutability_exclusion_filters: theirs.image_tag_mutability_exclusion_filters.clone(),
        image_scanning_configuration: Some(theirs.image_scanning_configuration.clone()),
        encryption_configuration: encryption_here(&theirs.encryption_configuration).filter(|_| !template_has_key),
    };
    step.make_within::<CreateRepository>(Some((Quota::Repositories, name.as_str())), &input).await
}

/// Checks that images which the source keeps under a KMS key will be encrypted here too.
fn check_encryption(step: &mut Step<'_>, source: &Name, name: &Name, theirs: &Repository) -> Result<(), Problem> {
    if encryption_here(&theirs.encryption_configuration).is_none() {
        return Ok(());
    }
    let own = step.job.view.load().tables().repository(name).map_err(|error| step.service_problem(&error.into()))?;
    if own.is_some_and(|own| step.app.services.keys.effective_key(&own).is_none()) {
        return Err(Problem::failure(format!(
            "it has a KMS key at the source, but {name} exists here without encryption; use another prefix"
        )));
    }
    let text = "a key of this cluster takes the place of the source's KMS key, whose policy does not carry over";
    step.note(source.as_str(), "encryption", Problem::lasting(text));
    Ok(())
}

fn compare(step: &mut Step<'_>, source: &Name, theirs: &Repository, own: &Repository) {
    let mutability =
        |it: &Repository| mutability_text(&it.image_tag_mutability, it.image_tag_mutability_exclusion_filters.clone());
    let scans = |it: &Repository| if it.image_scanning_configuration.scan_on_push { "on" } else { "off" }.to_owned();
    for (setting, there, here) in
        [("tag mutability", mutability(theirs), mutability(own)), ("scan on push", scans(theirs), scans(own))]
    {
        if there != here {
            step.note(source.as_str(), setting, step.differs(format!("{there} at the source, but stays {here} here")));
        }
    }
}

/// Describes a tag mutability so that equal settings have equal texts.
pub(super) fn mutability_text(mode: &str, filters: Option<shapes::Filters>) -> String {
    let (mode, filters) = shapes::mutability_shape(&shapes::mutability(Some(mode), filters));
    let mut filters: Vec<String> = filters.into_iter().flatten().map(|it| it.filter).collect();
    filters.sort();
    if filters.is_empty() { mode } else { format!("{mode} ({})", filters.join(", ")) }
}

async fn add_tags(step: &mut Step<'_>, name: &Name, own: &Repository, theirs: Vec<Tag>) -> Result<(), Problem> {
    if theirs.is_empty() {
        return Ok(());
    }
    let resource_arn = own.repository_arn.clone();
    let own =
        step.here::<ListTagsForResource>(&ListTagsForResourceInput { resource_arn: resource_arn.clone() }).await?;
    let own = own.unwrap_or_default().tags;
    let unequal = theirs.into_iter().filter(|tag| !own.contains(tag));
    let (changed, absent): (Vec<_>, Vec<_>) = unequal.partition(|tag| own.iter().any(|it| it.key == tag.key));
    if !absent.is_empty() {
        check_only_migrated(step, name).await?;
        step.make::<TagResource>(&TagResourceInput { resource_arn, tags: Some(absent) }).await?;
    }
    if changed.is_empty() {
        return Ok(());
    }
    let keys: Vec<String> = changed.into_iter().map(|tag| tag.key).collect();
    Err(step.differs(format!("other values stay here for {}", keys.join(", "))))
}

/// Refuses a repository with images from elsewhere. The source's policies and tags could expire those, or open them.
async fn check_only_migrated(step: &Step<'_>, name: &Name) -> Result<(), Problem> {
    match step.job.has_other_images(name).await.map_err(|error| step.service_problem(&error))? {
        true => Err(step.differs(format!("not set, because {name} also has images that are not from this source"))),
        false => Ok(()),
    }
}

/// Brings the lifecycle policy, and then the repository policy, which may deny all further changes.
pub(super) async fn finish(step: &mut Step<'_>, source: &Name, name: &Name, all_arrived: bool) {
    let of_lifecycle = RepositoryInput { repository_name: source.to_string(), registry_id: None };
    let of_policy = GetRepositoryPolicyInput { repository_name: source.to_string(), registry_id: None };
    let (lifecycle, policy) =
        tokio::join!(step.there::<GetLifecyclePolicy>(&of_lifecycle), step.there::<GetRepositoryPolicy>(&of_policy));
    let result = match lifecycle {
        Ok(theirs) => bring_lifecycle(step, name, theirs.map(|it| it.lifecycle_policy_text), all_arrived).await,
        Err(problem) => Err(problem),
    };
    step.note_if_failed(source.as_str(), "lifecycle policy", result);
    let result = match policy {
        Ok(theirs) => bring_policy(step, source, name, theirs).await,
        Err(problem) => Err(problem),
    };
    step.note_if_failed(source.as_str(), "repository policy", result);
}

/// Returns the policy to set, if this registry has none.
fn absent(step: &Step<'_>, wanted: Option<String>, own: Option<&str>) -> Result<Option<String>, Problem> {
    match (wanted, own) {
        (wanted, None) => Ok(wanted),
        (wanted, own) if policy::is_same(wanted.as_deref(), own) => Ok(None),
        (Some(_), Some(_)) => Err(step.differs("another one stays here; delete it to let a run bring the source's")),
        (None, Some(_)) => Err(step.differs("one stays here, although none comes from the source")),
    }
}

async fn bring_lifecycle(
    step: &mut Step<'_>,
    name: &Name,
    theirs: Option<String>,
    all_arrived: bool,
) -> Result<(), Problem> {
    let input = RepositoryInput { repository_name: name.to_string(), registry_id: None };
    let own = step.here::<GetLifecyclePolicy>(&input).await?.map(|it| it.lifecycle_policy_text);
    let Some(text) = absent(step, theirs, own.as_deref())? else { return Ok(()) };
    step.app.services.lifecycle.check(&text).map_err(|error| step.service_problem(&error))?;
    if !all_arrived {
        return Err(step.differs("not set until all of the repository's images have arrived"));
    }
    check_only_migrated(step, name).await?;
    let RepositoryInput { repository_name, registry_id } = input;
    let input = PutLifecyclePolicyInput { repository_name, lifecycle_policy_text: text, registry_id };
    step.make::<PutLifecyclePolicy>(&input).await
}

async fn bring_policy(
    step: &mut Step<'_>,
    source: &Name,
    name: &Name,
    theirs: Option<GetRepositoryPolicyOutput>,
) -> Result<(), Problem> {
    let wanted = match theirs {
        Some(theirs) => policy_here(step, source.as_str(), &theirs.policy_text, &theirs.registry_id)?,
        None => None,
    };
    let input = GetRepositoryPolicyInput { repository_name: name.to_string(), registry_id: None };
    let own = step.here::<GetRepositoryPolicy>(&input).await?.map(|it| it.policy_text);
    let Some(text) = absent(step, wanted, own.as_deref())? else { return Ok(()) };
    check_only_migrated(step, name).await?;
    // A Deny that locks the requester out is set too, or the images would be more open than they were. Root can
    // always change the policy.
    let GetRepositoryPolicyInput { repository_name, registry_id } = input;
    let input = SetRepositoryPolicyInput { registry_id, repository_name, policy_text: Some(text), force: true };
    step.make::<SetRepositoryPolicy>(&input).await
}

/// Translates a repository policy of the account `source`, and notes the changes.
pub(super) fn policy_here(
    step: &mut Step<'_>,
    subject: &str,
    text: &str,
    source: &str,
) -> Result<Option<String>, Problem> {
    let accounts = Accounts { source, own: &step.app.account_id(), keeps_names: step.job.prefix.is_none() };
    let translated = policy::translate(text, accounts).map_err(Problem::lasting)?;
    if !translated.remarks.is_empty() {
        step.note(subject, "repository policy", Problem::lasting(translated.remarks.join("; ")));
    }
    Ok(translated.text)
}
