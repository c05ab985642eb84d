//! Pull through cache rules.

use flotilla_aws::secretsmanager::{PutSecretValue, PutSecretValueInput};
use flotilla_registry::upstream::DOCKER_HUB;

use super::{credential_fields as credential, prelude::*};

const PATH: &str = "/registry/cache-rules";
const TITLE: &str = "Pull through cache";
/// The page size that holds all rules that a registry can have.
const ALL: Option<i64> = Some(1_000);

/// Each upstream's name, the prefix that is suggested for it, and its host. Capitals mark what the user must fill in.
const PRESETS: [(&str, &str, &str); 16] = [
    ("Docker Hub", "docker-hub", DOCKER_HUB),
    ("GitHub Container Registry", "ghcr", "ghcr.io"),
    ("Quay", "quay", "quay.io"),
    ("Kubernetes", "k8s", "registry.k8s.io"),
    ("Amazon ECR Public", "ecr-public", "public.ecr.aws"),
    ("GitLab Container Registry", "gitlab", "registry.gitlab.com"),
    ("Chainguard", "chainguard", "cgr.dev"),
    ("Microsoft Artifact Registry", "mcr", "mcr.microsoft.com"),
    ("Google Container Registry", "gcr", "gcr.io"),
    ("Red Hat", "redhat", "registry.access.redhat.com"),
    ("Red Hat (with an account)", "redhat-io", "registry.redhat.io"),
    ("NVIDIA NGC", "nvcr", "nvcr.io"),
    ("LinuxServer.io", "lscr", "lscr.io"),
    ("Azure Container Registry", "azure", "NAME.azurecr.io"),
    ("Amazon ECR", "ecr", "ACCOUNT.dkr.ecr.REGION.amazonaws.com"),
    ("Another registry", "other", ""),
];

/// Returns all rules, or none if the user may not see them.
pub(super) async fn visible_rules(cx: &Context<'_>) -> Result<Vec<PullThroughCacheRule>, ApiError> {
    let input = DescribePullThroughCacheRulesInput { max_results: ALL, ..Default::default() };
    let found = cx.call_if_allowed::<DescribePullThroughCacheRules>(Scope::Registry, &input).await?;
    Ok(found.unwrap_or_default().pull_through_cache_rules)
}

/// Returns the upstream of the rule with the longest prefix that covers a repository.
pub(super) fn upstream_of<'a>(rules: &'a [PullThroughCacheRule], repository: &str) -> Option<&'a str> {
    let length = |rule: &PullThroughCacheRule| match rule.ecr_repository_prefix.trim_end_matches('/') {
        "ROOT" => Some(0),
        prefix => repository.strip_prefix(prefix)?.starts_with('/').then_some(prefix.len()),
    };
    rules.iter().filter_map(|rule| Some((length(rule)?, rule.upstream_registry_url.as_str()))).max().map(|(_, url)| url)
}

/// Lists the rules. A POST request validates the one that `prefix` names.
pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let input = DescribePullThroughCacheRulesInput { max_results: ALL, ..Default::default() };
    let rules = cx.call::<DescribePullThroughCacheRules>(&input).await?.pull_through_cache_rules;
    let may = [
        cx.allows::<ValidatePullThroughCacheRule>(Scope::Registry),
        cx.allows::<UpdatePullThroughCacheRule>(Scope::Registry) || cx.allows::<PutCacheRuleOptions>(Scope::Registry),
        cx.allows::<DeletePullThroughCacheRule>(Scope::Registry),
    ];
    let rows = rules.iter().map(|rule| {
        let prefix = &rule.ecr_repository_prefix;
        let to = |page: &str| url(&format!("{PATH}{page}"), &[("prefix", prefix)]);
        let actions = [
            post_button(cx, "Validate", &to("")),
            button(Tone::Plain, "Edit", &to("/edit")),
            button(Tone::Bad, "Delete", &to("/delete")),
        ];
        let signs_in_with = rule.credential_arn.as_ref().or(rule.custom_role_arn.as_ref());
        [
            link(prefix, &url("/repositories", &[("q", if prefix == "ROOT" { "" } else { prefix })])),
            text(&rule.upstream_registry_url) + rule.upstream_repository_prefix.as_ref().map(detail),
            text(signs_in_with.map_or("", |arn| credential::short_name(arn))).or("None"),
            ago(cx, rule.created_at),
            actions.into_iter().zip(may).filter_map(|(action, is_allowed)| is_allowed.then_some(action)).collect(),
        ]
    });
    let table = table(["Prefix", "Upstream", "Credential", "Created", "Actions"], rows, "There are no rules yet.");
    let may_create = cx.allows::<CreatePullThroughCacheRule>(Scope::Registry);
    let page = Page::new(TITLE)
        .intro(format!("A pull of `{}/PREFIX/IMAGE` fetches the image from the rule's upstream once.", cx.request.host))
        .action(may_create.then(|| button(Tone::Accent, "Add rule", &url("/registry/cache-rules/create", &[]))));
    let validation = if cx.submission.is_some() { Some(validate(cx, cx.query.get("prefix")).await) } else { None };
    Ok(page.add(validation).add(card("", None, table)).into())
}

async fn validate(cx: &Context<'_>, prefix: &str) -> Html {
    let input = ValidatePullThroughCacheRuleInput { ecr_repository_prefix: prefix.to_owned(), registry_id: None };
    let why = match cx.call::<ValidatePullThroughCacheRule>(&input).await {
        Ok(found) if found.is_valid => {
            let credential = if found.credential_arn.is_some() { " and accepts the credential" } else { "" };
            return notice(Tone::Good, format!("The rule `{prefix}` is valid: its upstream answers{credential}."));
        }
        Ok(found) => found.failure.unwrap_or_default(),
        Err(error) => error.message,
    };
    notice(Tone::Bad, format!("The rule `{prefix}` could not be validated. {}", sentence(&why)))
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let page = Page::new("Add rule").below(TITLE, url(PATH, &[]));
    let Some((title, prefix, host)) = PRESETS.into_iter().find(|preset| preset.1 == cx.query.get("upstream")) else {
        let presets =
            PRESETS.into_iter().map(|(title, prefix, host)| (title, host, url(cx.path, &[("upstream", prefix)])));
        return Ok(page.intro("Choose the registry to cache.").add(tiles(presets)).into());
    };
    let url_help = match prefix {
        "other" => "A registry that is not built in must be listed in the nodes' setting `rules.allowed_upstreams`.",
        "ecr" => "Amazon ECR needs AWS keys as its credential.",
        _ => "",
    };
    let mut inputs = vec![
        Field::text("upstreamRegistryUrl", "Upstream registry URL")
            .value(host)
            .help(url_help)
            .blamed_for(&["UnsupportedUpstreamRegistryException", "upstreamRegistry"]),
        Field::text("ecrRepositoryPrefix", "Cache repository prefix")
            .value(if host.is_empty() { "" } else { prefix })
            .help("Clients put this before an image's name. Use lowercase letters, digits and `-`, or `ROOT` for none.")
            .blamed_for(&["PullThroughCacheRuleAlreadyExistsException"]),
        Field::text("upstreamRepositoryPrefix", "Upstream namespace")
            .help("If you give one, such as `my-org`, the rule reaches only the repositories below it."),
    ];
    inputs.extend(credential::fields(cx, None).await?);
    let mut form = Form::new(cx, "Add rule", inputs);
    let ecr_repository_prefix = form.get("ecrRepositoryPrefix").to_owned();
    let (credential_arn, new_secret) = credential::chosen(cx, &mut form, &ecr_repository_prefix);
    let input = CreatePullThroughCacheRuleInput {
        ecr_repository_prefix,
        upstream_registry_url: form.get("upstreamRegistryUrl").to_owned(),
        upstream_repository_prefix: form.optional("upstreamRepositoryPrefix"),
        credential_arn,
        ..Default::default()
    };
    let steps = new_secret.into_iter().chain([Step::new::<CreatePullThroughCacheRule>(&input)]).collect();
    form.finish(Page { title: format!("Add rule: {title}"), ..page }, steps, &url(PATH, &[]), "created").await
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let prefix = cx.query.get("prefix");
    let prefixes = || Some(vec![prefix.to_owned()]);
    let input = DescribePullThroughCacheRulesInput { ecr_repository_prefixes: prefixes(), ..Default::default() };
    let rule =
        cx.call::<DescribePullThroughCacheRules>(&input).await?.pull_through_cache_rules.pop().unwrap_or_default();
    let input = DescribeCacheRuleOptionsInput { ecr_repository_prefixes: prefixes(), ..Default::default() };
    let options = cx.call_if_allowed::<DescribeCacheRuleOptions>(Scope::Registry, &input).await?;
    let options = options.and_then(|mut found| found.cache_rule_options.pop());
    let mut inputs = vec![Field::text("upstream", "Upstream registry URL").value(&rule.upstream_registry_url).fixed()];
    inputs.extend(credential::fields(cx, rule.credential_arn.as_deref()).await?);
    inputs.extend(options.iter().flat_map(option_fields));
    let mut form = Form::new(cx, "Save", inputs);
    let (credential_arn, new_secret) = credential::chosen(cx, &mut form, prefix);
    let input = UpdatePullThroughCacheRuleInput {
        ecr_repository_prefix: prefix.to_owned(),
        credential_arn,
        ..Default::default()
    };
    let update = Step::new::<UpdatePullThroughCacheRule>(&input).only_if(input.credential_arn.is_some());
    let new_token = |secret_id| Step::watch::<PutSecretValue>(&PutSecretValueInput { secret_id, ..Default::default() });
    let steps = [new_secret, Some(update), options_step(cx, &form, prefix), rule.credential_arn.map(new_token)];
    let steps = steps.into_iter().flatten().collect();
    let page = Page::new(format!("Edit rule: {prefix}")).below(TITLE, url(PATH, &[]));
    form.finish(page, steps, &url(PATH, &[]), "saved").await
}

/// The fields have the names of the options of `flotilla rule update`.
fn option_fields(options: &CacheRuleOptions) -> [Field; 6] {
    [
        Field::text("allow", "Allowed names")
            .value(options.allow.join(", "))
            .help("Patterns of upstream names, such as `library/*`. If this is empty, all names are allowed.")
            .starts_section("Options"),
        Field::text("deny", "Denied names").value(options.deny.join(", ")).help("These are never fetched."),
        Field::checkbox("mirror", "Act as a mirror", options.mirror)
            .help("Clients that use this registry as a mirror can pull by the original names."),
        Field::checkbox("anonymous", "Allow anonymous pulls despite a credential", options.anonymous_allowed),
        Field::checkbox("allow-push", "Allow pushes to the rule's repositories", options.allow_push),
        Field::checkbox("offline", "Offline", options.offline).help("The rule serves only the images that it has."),
    ]
}

/// Returns the step that sets the changed options, if there are any.
fn options_step(cx: &Context<'_>, form: &Form<'_>, prefix: &str) -> Option<Step> {
    let mut arguments = Vec::new();
    let [allow, deny] = ["allow", "deny"].map(|name| {
        let patterns = form.has_changed(&[name]).then(|| form.list(name))?;
        arguments.extend(patterns.iter().map(|pattern| format!("--{name}={pattern}")));
        arguments.extend(patterns.is_empty().then(|| format!("--no-{name}")));
        Some(patterns)
    });
    let [mirror, anonymous_allowed, allow_push, offline] =
        ["mirror", "anonymous", "allow-push", "offline"].map(|name| {
            let is_on = form.has_changed(&[name]).then(|| form.is_on(name))?;
            arguments.push(format!("--{name}={is_on}"));
            Some(is_on)
        });
    let options = OptionsToSet { allow, deny, mirror, anonymous_allowed, allow_push, offline, ..Default::default() };
    let input = PutCacheRuleOptionsInput { ecr_repository_prefix: prefix.to_owned(), options };
    let command: Vec<&str> =
        ["rule", "update", prefix].into_iter().chain(arguments.iter().map(String::as_str)).collect();
    (!arguments.is_empty()).then(|| Step::new::<PutCacheRuleOptions>(&input).shown_as_flotilla(cx, &command))
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let prefix = cx.query.get("prefix");
    let warning = format!("Without the rule `{prefix}`, no new images are fetched. Its repositories and images stay.");
    let input = DeletePullThroughCacheRuleInput { ecr_repository_prefix: prefix.to_owned(), registry_id: None };
    let (page, step) =
        (Page::new("Delete rule").below(TITLE, url(PATH, &[])), Step::new::<DeletePullThroughCacheRule>(&input));
    Form::confirm(cx, "Delete rule", &warning, Vec::new()).finish(page, vec![step], &url(PATH, &[]), "deleted").await
}

#[cfg(test)]
mod tests {
    use flotilla_registry::upstream::{ALSO_ALLOWED, KNOWN};

    use super::*;

    #[test]
    fn every_built_in_upstream_has_a_preset() {
        let hosts = PRESETS.map(|(.., host)| host.replace("ACCOUNT", "123456789012").to_lowercase());
        for known in KNOWN {
            assert!(hosts.iter().any(|host| known.host.matches(host)), "{}", known.id);
        }
        for host in ALSO_ALLOWED {
            assert!(hosts.contains(&host.to_owned()), "{host}");
        }
    }
}
