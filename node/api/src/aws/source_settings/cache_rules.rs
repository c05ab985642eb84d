//! The source's cache rules, and the repositories that they have filled.
//!
//! A copied tag is never checked against an upstream, and a rule refuses pushes. A cache therefore moves as its rule,
//! without its images.

use flotilla_aws::{ecr::*, flotilla::MigrationMode};
use flotilla_oci::Name;
use flotilla_registry::{Prefix, Quota, upstream};
use flotilla_service::ServiceError;

use super::step::{Problem, Step};

/// The place from which a rule fetches.
#[derive(PartialEq)]
struct Origin {
    host: String,
    prefix: Option<Name>,
}

impl Origin {
    fn of(rule: &PullThroughCacheRule) -> Option<Self> {
        let url = upstream::parse_url(&rule.upstream_registry_url).ok()?;
        let prefix = match rule.upstream_repository_prefix.as_deref().unwrap_or("ROOT").parse().ok()? {
            Prefix::Root => url.prefix,
            Prefix::Below(name) => Some(name),
        };
        Some(Self { host: url.host, prefix })
    }

    /// Returns the command that adds a rule. All of its parts have been parsed, so none needs quotes.
    fn command(&self, prefix: &Prefix) -> String {
        let below = self.prefix.as_ref().map(|name| format!(" --upstream-prefix {name}")).unwrap_or_default();
        format!("flotilla rule create {prefix} {}{below}", self.host)
    }
}

async fn read(step: &Step<'_>) -> Result<Vec<PullThroughCacheRule>, Problem> {
    step.list_there::<DescribePullThroughCacheRules, _>(
        |next_token| DescribePullThroughCacheRulesInput { next_token, ..Default::default() },
        |page| (page.pull_through_cache_rules, page.next_token),
    )
    .await
}

/// Refuses a repository that the source caches by a rule which the migration selects. A `ROOT` rule also covers the
/// source's own repositories, and nothing tells the two kinds apart.
pub(super) async fn check_not_cached(step: &Step<'_>, source: &Name) -> Result<(), Problem> {
    let rules = step.job.cache_rules.get_or_try_init(|| async {
        match read(step).await {
            // `bring` notes the denial.
            Err(problem) if problem.is_denial => Ok(Vec::new()),
            result => result,
        }
    });
    let prefixes = rules.await?.iter().filter_map(|rule| rule.ecr_repository_prefix.parse::<Prefix>().ok());
    match prefixes.filter(|prefix| prefix.rest(source).is_some()).max_by_key(Prefix::precedence) {
        Some(prefix @ Prefix::Below(_)) if step.selects(&prefix) => Err(Problem::lasting(format!(
            "it is a cache of the source's rule {prefix}, and pulls fill it again. To copy its images instead, \
             migrate it by name to a prefix without a rule"
        ))),
        _ => Ok(()),
    }
}

pub(super) async fn bring(step: &mut Step<'_>) {
    let listed = match read(step).await {
        Ok(listed) => listed,
        Err(problem) => return step.note("cache rules", "", problem),
    };
    let mut unselected = 0;
    for theirs in listed {
        let result = match theirs.ecr_repository_prefix.parse() {
            Ok(prefix) if step.selects(&prefix) => bring_one(step, &prefix, &theirs).await,
            Ok(_) => {
                unselected += 1;
                Ok(())
            }
            Err(_) => Err(Problem::lasting("its prefix is not valid here")),
        };
        step.note_if_failed(&format!("cache rule {}", theirs.ecr_repository_prefix), "", result);
    }
    step.note_unselected("cache rules", unselected);
}

async fn bring_one(step: &mut Step<'_>, source: &Prefix, theirs: &PullThroughCacheRule) -> Result<(), Problem> {
    let prefix = step.target_prefix(source)?;
    let origin = Origin::of(theirs).ok_or_else(|| Problem::lasting("its upstream is not valid here"))?;
    let named = Some(vec![prefix.to_string()]);
    let input = DescribePullThroughCacheRulesInput { ecr_repository_prefixes: named, ..Default::default() };
    let own = step.here::<DescribePullThroughCacheRules>(&input).await?.unwrap_or_default();
    if let Some(own) = own.pull_through_cache_rules.first() {
        return if Origin::of(own).as_ref() != Some(&origin) {
            Err(step.differs(format!("the rule {prefix} here keeps its own upstream")))
        } else if signs_in(theirs) && own.credential_arn.is_none() && own.custom_role_arn.is_none() {
            Err(step.differs(format!("the rule {prefix} here has no credential; see `flotilla rule update --secret`")))
        } else {
            Ok(())
        };
    }
    let covers_pushes =
        *source == Prefix::Root || has_repositories(step, &prefix).map_err(|error| step.service_problem(&error))?;
    let add = origin.command(&prefix) + if covers_pushes { " --allow-push" } else { "" };
    if signs_in(theirs) {
        let secret = prefix.as_str().replace('/', "-");
        let user = if is_ecr(theirs) { "--aws-access-key-id ID" } else { "--username USER" };
        return Err(Problem::lasting(format!(
            "its credential cannot be read. Run `flotilla secret create {secret} {user} --password-stdin` and \
             `{add} --secret {secret}`"
        )));
    }
    if covers_pushes {
        return Err(Problem::lasting(format!("it would also cover repositories with pushed images. Run `{add}`")));
    }
    let input = CreatePullThroughCacheRuleInput {
        ecr_repository_prefix: prefix.to_string(),
        upstream_registry_url: theirs.upstream_registry_url.clone(),
        upstream_repository_prefix: theirs.upstream_repository_prefix.clone(),
        ..Default::default()
    };
    if step.job.mode == MigrationMode::DryRun {
        step.app
            .services
            .rules
            .allowed_upstream(&input.upstream_registry_url)
            .map_err(|it| step.service_problem(&it))?;
    }
    step.make_within::<CreatePullThroughCacheRule>(Some((Quota::CacheRules, prefix.as_str())), &input).await
}

fn is_ecr(rule: &PullThroughCacheRule) -> bool {
    rule.upstream_registry.as_deref() == Some("ecr")
}

/// Returns whether a rule needs a credential. ECR needs none for another ECR registry of its own account, but we do.
fn signs_in(rule: &PullThroughCacheRule) -> bool {
    is_ecr(rule) || [&rule.credential_arn, &rule.custom_role_arn].into_iter().flatten().any(|arn| !arn.is_empty())
}

fn has_repositories(step: &Step<'_>, prefix: &Prefix) -> Result<bool, ServiceError> {
    // No name below the prefix sorts before this one.
    let Ok(lowest) = format!("{}0", prefix.beginning()).parse::<Name>() else { return Ok(false) };
    let view = step.job.view.load();
    let next = view.tables().repositories(Some(&lowest), 1)?;
    Ok(view.tables().repository(&lowest)?.is_some() || next.iter().any(|next| prefix.rest(&next.name).is_some()))
}
