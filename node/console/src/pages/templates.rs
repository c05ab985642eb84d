//! Repository creation templates.

use flotilla_aws::other_accounts;

use super::{permissions::account_warning, prelude::*, repository_fields as fields};

const PATH: &str = "/registry/templates";
const TITLE: &str = "Repository creation templates";
/// The ways in which a repository is created, with their labels.
const SCENARIOS: [(&str, &str); 4] = [
    ("PULL_THROUGH_CACHE", "Pull through cache"),
    ("CREATE_ON_PUSH", "Create on push"),
    ("CREATE_REPOSITORY", "Create repository"),
    ("REPLICATION", "Replication"),
];

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let (next_token, max_results) = (cx.query.optional("after"), Some(PAGE_SIZE));
    let input = DescribeRepositoryCreationTemplatesInput { prefixes: None, next_token, max_results };
    let found = cx.call::<DescribeRepositoryCreationTemplates>(&input).await?;
    let may_edit = cx.allows::<UpdateRepositoryCreationTemplate>(Scope::Registry);
    let may_delete = cx.allows::<DeleteRepositoryCreationTemplate>(Scope::Registry);
    let rows = found.repository_creation_templates.iter().map(|template| {
        let to = |page: &str| url(&format!("{PATH}{page}"), &[("prefix", &template.prefix)]);
        let applies = SCENARIOS.iter().filter(|(name, _)| template.applied_for.iter().any(|it| it == name));
        let settings = [
            ("Immutable tags", template.image_tag_mutability.starts_with("IMMUTABLE")),
            ("Scan on push", template.image_scanning_configuration.as_ref().is_some_and(|it| it.scan_on_push)),
            ("KMS key", template.encryption_configuration.as_ref().is_some_and(|it| it.encryption_type != "AES256")),
            ("Permissions", template.repository_policy.is_some()),
            ("Lifecycle policy", template.lifecycle_policy.is_some()),
            ("Resource tags", template.resource_tags.as_ref().is_some_and(|tags| !tags.is_empty())),
        ];
        let settings: Html =
            settings.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| badge(Tone::Plain, name)).collect();
        let policy = template.repository_policy.as_deref().unwrap_or_default();
        let names_other = other_accounts::warning(policy, &cx.request.account_id).is_some();
        [
            text(&template.prefix) + template.description.as_ref().map(detail),
            applies.map(|(_, label)| badge(Tone::Accent, label)).collect(),
            settings.or("Defaults") + names_other.then(|| badge(Tone::Warning, "Policy names another account")),
            Html::default()
                + may_edit.then(|| button(Tone::Plain, "Edit", &to("/edit")))
                + may_delete.then(|| button(Tone::Bad, "Delete", &to("/delete"))),
        ]
    });
    let table = table(["Prefix", "Applied for", "Settings", "Actions"], rows, "There are no templates yet.");
    let may_create = cx.allows::<CreateRepositoryCreationTemplate>(Scope::Registry);
    Ok(Page::new(TITLE)
        .intro("A new repository gets the settings of the template with the longest prefix that covers its name.")
        .action(may_create.then(|| button(Tone::Accent, "Create template", &url("/registry/templates/create", &[]))))
        .add(card("", None, table))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

fn template_fields(prefix: Field, template: &RepositoryCreationTemplate) -> Vec<Field> {
    let scenarios = SCENARIOS.map(|(name, label)| Choice::new(name, label));
    let applied =
        SCENARIOS.map(|(name, _)| name).into_iter().filter(|name| template.applied_for.iter().any(|it| it == name));
    let policy = |name, label, text: &Option<String>| Field::json(name, label, 5, text.as_deref().unwrap_or_default());
    let [mutability, exclusions] =
        fields::mutability_fields(&template.image_tag_mutability, &template.image_tag_mutability_exclusion_filters);
    let mut inputs = vec![
        prefix,
        Field::text("description", "Description").value(template.description.as_deref().unwrap_or_default()),
        Field::new("appliedFor", "Applied for", Control::Checkboxes(scenarios.into()))
            .value(applied.collect::<Vec<_>>().join("\n")),
        mutability.starts_section("Settings of new repositories"),
        exclusions,
        fields::scan_field(template.image_scanning_configuration.as_ref().is_some_and(|it| it.scan_on_push)),
    ];
    inputs.extend(fields::encryption_fields(template.encryption_configuration.as_ref()));
    inputs.extend([
        policy("repositoryPolicy", "Repository policy (JSON)", &template.repository_policy).blamed_for(&["policyText"]),
        policy("lifecyclePolicy", "Lifecycle policy (JSON)", &template.lifecycle_policy)
            .blamed_for(&["lifecyclePolicyText"]),
        fields::tags_field(template.resource_tags.as_deref().unwrap_or_default()),
    ]);
    inputs
}

/// Returns the settings that the user changed, except for scan on push.
fn changes(form: &Form<'_>) -> UpdateRepositoryCreationTemplateInput {
    let changed = |name| form.has_changed(&[name]).then(|| form.get(name).to_owned());
    let (mode, exclusions) = form.has_changed(fields::MUTABILITY).then(|| fields::mutability(form)).unzip();
    UpdateRepositoryCreationTemplateInput {
        prefix: form.get("prefix").to_owned(),
        description: changed("description"),
        encryption_configuration: form.has_changed(fields::ENCRYPTION).then(|| fields::encryption(form)),
        resource_tags: form.has_changed(&["tags"]).then(|| fields::tags(form)),
        image_tag_mutability: mode,
        image_tag_mutability_exclusion_filters: exclusions.flatten(),
        repository_policy: changed("repositoryPolicy"),
        lifecycle_policy: changed("lifecyclePolicy"),
        applied_for: form.has_changed(&["appliedFor"]).then(|| form.list("appliedFor")),
        ..Default::default()
    }
}

/// Adds a change of scan on push to the command of `step`. ECR's templates lack that setting, so the `aws` command
/// has no option for it.
fn with_scanning(cx: &Context<'_>, form: &Form<'_>, step: Step, shown: &Step) -> Step {
    let mut commands = vec![shown.command(cx)];
    let option = format!("--scan-on-push={}", form.is_on("scanOnPush"));
    let update = flotilla_command(cx, &["template", "update", form.get("prefix"), &option]);
    commands.extend(form.has_changed(&["scanOnPush"]).then_some(update));
    step.shown_as(commands.join("\n"))
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let prefix = Field::text("prefix", "Prefix")
        .placeholder("docker-hub")
        .help("The template covers the repositories below this prefix. `ROOT` covers all that have no other template.")
        .blamed_for(&["TemplateAlreadyExistsException"]);
    let initial = RepositoryCreationTemplate { applied_for: vec![SCENARIOS[0].0.to_owned()], ..Default::default() };
    let form = Form::new(cx, "Create template", template_fields(prefix, &initial));
    let changes = changes(&form);
    let mut input = CreateRepositoryCreationTemplateInput {
        prefix: changes.prefix,
        description: changes.description,
        encryption_configuration: changes.encryption_configuration,
        resource_tags: changes.resource_tags,
        image_tag_mutability: changes.image_tag_mutability,
        image_tag_mutability_exclusion_filters: changes.image_tag_mutability_exclusion_filters,
        repository_policy: changes.repository_policy,
        lifecycle_policy: changes.lifecycle_policy,
        applied_for: Some(form.list("appliedFor")),
        ..Default::default()
    };
    let shown = Step::new::<CreateRepositoryCreationTemplate>(&input);
    input.image_scanning_configuration = form.is_on("scanOnPush").then(|| fields::scanning(&form));
    let step = with_scanning(cx, &form, Step::new::<CreateRepositoryCreationTemplate>(&input), &shown);
    let page = Page::new("Create template").add(account_warning(cx, form.get("repositoryPolicy")));
    form.finish(page.below(TITLE, url(PATH, &[])), vec![step], &url(PATH, &[]), "created").await
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let prefix = cx.query.get("prefix");
    let input =
        DescribeRepositoryCreationTemplatesInput { prefixes: Some(vec![prefix.to_owned()]), ..Default::default() };
    let found = cx.call::<DescribeRepositoryCreationTemplates>(&input).await?.repository_creation_templates.pop();
    let template = found.ok_or_else(|| ApiError::new(ErrorCode::TEMPLATE_NOT_FOUND, "There is no such template."))?;
    let form = Form::new(cx, "Save", template_fields(Field::text("prefix", "Prefix").value(prefix).fixed(), &template));
    let mut input = changes(&form);
    let shown = Step::new::<UpdateRepositoryCreationTemplate>(&input);
    input.image_scanning_configuration = form.has_changed(&["scanOnPush"]).then(|| fields::scanning(&form));
    let step = with_scanning(cx, &form, Step::new::<UpdateRepositoryCreationTemplate>(&input), &shown);
    let page = Page::new(format!("Edit template: {prefix}")).intro("Existing repositories keep their settings.");
    let page = page.add(account_warning(cx, form.get("repositoryPolicy")));
    form.finish(page.below(TITLE, url(PATH, &[])), vec![step], &url(PATH, &[]), "saved").await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let prefix = cx.query.get("prefix");
    let warning = format!("This deletes the template `{prefix}`. Existing repositories keep their settings.");
    let step = Step::new::<DeleteRepositoryCreationTemplate>(&DeleteRepositoryCreationTemplateInput {
        prefix: prefix.to_owned(),
    });
    let page = Page::new("Delete template").below(TITLE, url(PATH, &[]));
    Form::confirm(cx, "Delete template", &warning, Vec::new())
        .finish(page, vec![step], &url(PATH, &[]), "deleted")
        .await
}
