//! Creates, changes and deletes repositories.

use super::{prelude::*, repository_fields as fields};

/// Returns the frame that the lists of repositories, usage and blocks share.
pub(super) fn list_page(cx: &Context<'_>) -> Page {
    let page = Page::new("Repositories").tab(cx, "All repositories", url("/repositories", &[]));
    let sees_usage = cx.allows::<DescribeUsage>(Scope::Registry);
    let page = if sees_usage { page.tab(cx, "Usage", url("/repositories/usage", &[])) } else { page };
    let sees_policies = cx.allows::<DescribeRepositoryCreationTemplates>(Scope::Registry);
    let page =
        if sees_policies { page.tab(cx, "Lifecycle policies", url("/repositories/lifecycle", &[])) } else { page };
    let sees_blocks = cx.allows::<ListBlockedImages>(Scope::Registry);
    let page = if sees_blocks { page.tab(cx, "Blocked images", url("/repositories/blocks", &[])) } else { page };
    // Whether the user may create a repository depends on its name, which is not known yet.
    page.action(button(Tone::Accent, "Create repository", &url("/repositories/create", &[])))
}

/// Returns the frame of the pages about one repository.
pub(super) fn repository_page(cx: &Context<'_>, name: &str) -> Page {
    let scope = Scope::Repository(name);
    let tabs = [
        ("Images", "", cx.allows::<DescribeImages>(scope)),
        ("Pulls", "/pulls", cx.allows::<ListPulls>(scope)),
        ("Settings", "/settings", cx.allows::<DescribeRepositories>(scope)),
        ("Permissions", "/permissions", cx.allows::<GetRepositoryPolicy>(scope)),
        ("Lifecycle policy", "/lifecycle/rules", cx.allows::<GetLifecyclePolicy>(scope)),
        ("Scanning", "/scanning", cx.allows::<DescribeImageScanFindings>(scope)),
    ];
    let page = Page::new(name).below("Repositories", url("/repositories", &[]));
    let allowed = tabs.into_iter().filter(|(.., is_allowed)| *is_allowed);
    allowed.fold(page, |page, (text, path, _)| page.tab(cx, text, repository_url(path, name)))
}

/// Returns a page below the tab at `path` of a repository.
pub(super) fn page_below(title: &str, name: &str, path: &str) -> Page {
    Page::new(title).below("Repositories", url("/repositories", &[])).below(name, repository_url(path, name))
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let mut inputs = vec![
        Field::text("repositoryName", "Repository name")
            .placeholder("team/app")
            .help("Lowercase letters and digits, with `/`, `.`, `_` or `-` between them.")
            .blamed_for(&["RepositoryAlreadyExistsException"]),
    ];
    inputs.extend(fields::mutability_fields("", &None));
    inputs.push(fields::scan_field(false));
    inputs.extend(fields::encryption_fields(None));
    inputs.push(fields::tags_field(&[]));
    let form = Form::new(cx, "Create repository", inputs);
    let (mode, exclusions) = fields::mutability(&form);
    let input = CreateRepositoryInput {
        repository_name: form.get("repositoryName").to_owned(),
        registry_id: None,
        tags: form.is_on("tags").then(|| fields::tags(&form)),
        image_tag_mutability: form.has_changed(fields::MUTABILITY).then_some(mode),
        image_tag_mutability_exclusion_filters: exclusions,
        image_scanning_configuration: form.is_on("scanOnPush").then(|| fields::scanning(&form)),
        encryption_configuration: form.has_changed(&["encryptionType"]).then(|| fields::encryption(&form)),
    };
    let page = Page::new("Create repository")
        .below("Repositories", url("/repositories", &[]))
        .intro("If a creation template applies, it supplies the settings that you leave as they are.");
    let next = repository_url("", &input.repository_name);
    form.finish(page, vec![Step::new::<CreateRepository>(&input)], &next, "created").await
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let input = DescribeRepositoriesInput { repository_names: Some(vec![name.to_owned()]), ..Default::default() };
    let repository = cx.call::<DescribeRepositories>(&input).await?.repositories.pop().unwrap_or_default();
    let resource_arn = &repository.repository_arn;
    let input = ListTagsForResourceInput { resource_arn: resource_arn.clone() };
    let old_tags = cx.call_if_allowed::<ListTagsForResource>(Scope::Repository(name), &input).await?.map(|it| it.tags);
    let exclusions = &repository.image_tag_mutability_exclusion_filters;
    let mut inputs = Vec::from(fields::mutability_fields(&repository.image_tag_mutability, exclusions));
    inputs.push(fields::scan_field(repository.image_scanning_configuration.scan_on_push));
    inputs.extend(old_tags.as_deref().map(fields::tags_field));
    let mut form = Form::new(cx, "Save", inputs);

    let (image_tag_mutability, image_tag_mutability_exclusion_filters) = fields::mutability(&form);
    let mutability = PutImageTagMutabilityInput {
        repository_name: name.to_owned(),
        registry_id: None,
        image_tag_mutability,
        image_tag_mutability_exclusion_filters,
    };
    let scanning = PutImageScanningConfigurationInput {
        repository_name: name.to_owned(),
        registry_id: None,
        image_scanning_configuration: Some(fields::scanning(&form)),
    };
    let mut steps = vec![
        Step::new::<PutImageTagMutability>(&mutability).only_if(form.has_changed(fields::MUTABILITY)),
        Step::new::<PutImageScanningConfiguration>(&scanning).only_if(form.has_changed(&["scanOnPush"])),
    ];
    let tags = fields::tags(&form);
    // Removing old tags comes first, and must not happen if the new ones will be refused.
    if let Err(refused) = check_tags(&tags) {
        form.report(&ApiError::new(refused.code(), refused.to_string()), "tags");
    }
    steps.extend(tag_steps(resource_arn, &fields::parse_tags(form.initial("tags")), tags));

    let encryption = &repository.encryption_configuration;
    let about = facts(vec![
        ("URI", code(&repository.repository_uri)),
        ("ARN", code(resource_arn)),
        ("Encryption", fields::describe_encryption(encryption) + encryption.kms_key.as_ref().map(detail)),
        ("Created", ago(cx, repository.created_at)),
    ]);
    let may_delete = cx.allows::<DeleteRepository>(Scope::Repository(name));
    let delete = may_delete.then(|| button(Tone::Bad, "Delete repository", &repository_url("/delete", name)));
    let page = repository_page(cx, name).action(delete).add(card("", None, about));
    form.finish(page, steps, &cx.url_with(&[]), "saved").await
}

/// Returns the calls that turn the resource tags `old` into `new`.
fn tag_steps(resource_arn: &str, old: &[Tag], mut new: Vec<Tag>) -> impl Iterator<Item = Step> {
    let removed: Vec<String> =
        old.iter().map(|tag| tag.key.clone()).filter(|key| new.iter().all(|it| it.key != *key)).collect();
    new.retain(|tag| !old.contains(tag));
    let resource_arn = || resource_arn.to_owned();
    let untag = (!removed.is_empty()).then(|| {
        Step::new::<UntagResource>(&UntagResourceInput { resource_arn: resource_arn(), tag_keys: Some(removed) })
    });
    let tag = (!new.is_empty())
        .then(|| Step::new::<TagResource>(&TagResourceInput { resource_arn: resource_arn(), tags: Some(new) }));
    untag.into_iter().chain(tag).map(|step| step.about("tags"))
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let force = Field::checkbox("force", "Also delete its images", false).blamed_for(&["RepositoryNotEmptyException"]);
    let warning = format!("This deletes the repository `{name}` with its settings and policies, in all regions.");
    let form = Form::confirm(cx, "Delete repository", &warning, vec![force]);
    let input =
        DeleteRepositoryInput { repository_name: name.to_owned(), registry_id: None, force: form.is_on("force") };
    let page = page_below("Delete repository", name, "/settings");
    let page = page.add(super::image_uses::deletion_warning(cx, name, None).await);
    form.finish(page, vec![Step::new::<DeleteRepository>(&input)], &url("/repositories", &[]), "deleted").await
}
