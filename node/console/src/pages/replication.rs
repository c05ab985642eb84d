//! Replication rules, and the progress of replication.

use std::collections::BTreeSet;

use super::{image, prelude::*};

const PATH: &str = "/registry/replication";
const TITLE: &str = "Replication";
/// The API refuses a destination in the region for which the call is signed. To name the home region, a call must be
/// signed for one that does not exist (`docs/ecr.md#replicate-images`).
const NO_REGION: &str = "any-1";

/// Shows an image's state in each region to which it is replicated.
pub(super) async fn of_image(cx: &Context<'_>, image: &ImageDetail) -> Result<Html, ApiError> {
    if !cx.allows::<DescribeImageReplicationStatus>(Scope::Repository(&image.repository_name)) {
        return Ok(Html::default());
    }
    let found = cx.find::<DescribeImageReplicationStatus>(&image::input(image)).await?.unwrap_or_default();
    let of = |ImageReplicationStatus { region, status, failure_code, .. }| {
        let tone = match String::as_str(&status) {
            "COMPLETE" => Tone::Good,
            "FAILED" => Tone::Bad,
            _ => Tone::Accent,
        };
        badge(tone, format!("{region}: {}", words(&status).to_lowercase()))
            + failure_code.map(|code| detail(words(&code)))
    };
    Ok(found.replication_statuses.into_iter().map(of).collect())
}

/// Shows how far each destination is behind, if there is one and the user may know.
pub(super) async fn lag(cx: &Context<'_>) -> Result<Option<Html>, ApiError> {
    let found = cx.call_if_allowed::<DescribeReplication>(Scope::Registry, &DescribeReplicationInput {}).await?;
    let regions = found.unwrap_or_default().regions;
    let rows = regions.iter().map(|region| {
        let failures =
            region.failures.iter().map(|it| detail(format!("{}: {}", count(it.images, "image"), it.failure_reason)));
        let state = match (region.waiting_images, region.failures.is_empty()) {
            (0, _) => badge(Tone::Good, "Up to date"),
            (_, true) => badge(Tone::Accent, "Copying"),
            (_, false) => badge(Tone::Bad, "Failing") + failures.collect::<Html>(),
        };
        let lag = region.oldest_at.map(|at| crate::format::duration((cx.request.now.seconds() - at) as u64));
        let waiting =
            format!("{}{}", if region.has_more { "over " } else { "" }, count(region.waiting_images, "image"));
        [
            text(&region.region),
            state,
            text(lag.unwrap_or_default()).or("None"),
            text(waiting),
            text(bytes(region.waiting_bytes)),
        ]
    });
    let table = table(["Region", "State", "Lag", "Waiting", "Size"], rows, "");
    Ok((!regions.is_empty()).then(|| card("Replication lag", None, table)))
}

async fn rules(cx: &Context<'_>) -> Result<Vec<ReplicationRule>, ApiError> {
    Ok(cx.call::<DescribeRegistry>(&NoInput {}).await?.replication_configuration.rules)
}

/// Rules have no names, and their positions shift when one is deleted. So a URL names a rule by its content.
fn fingerprint(rule: &ReplicationRule) -> String {
    blake3::hash(&flotilla_aws::json::encode(rule)).to_hex()[..16].to_owned()
}

fn position(cx: &Context<'_>, rules: &[ReplicationRule]) -> Result<usize, ApiError> {
    let gone = || ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "This rule has been changed or deleted meanwhile.");
    rules.iter().position(|rule| fingerprint(rule) == cx.query.get("rule")).ok_or_else(gone)
}

fn prefixes(rule: &ReplicationRule) -> Vec<&str> {
    rule.repository_filters.iter().flatten().map(|it| it.filter.as_str()).collect()
}

fn put(cx: &Context<'_>, rules: Vec<ReplicationRule>) -> Step {
    let names_home = rules.iter().flat_map(|rule| &rule.destinations).any(|to| to.region == cx.request.home_region);
    let input =
        PutReplicationConfigurationInput { replication_configuration: Some(ReplicationConfiguration { rules }) };
    Step::new::<PutReplicationConfiguration>(&input).signed_for(names_home.then_some(NO_REGION))
}

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let may_change = cx.allows::<PutReplicationConfiguration>(Scope::Registry);
    let rules = rules(cx).await?;
    let rows = rules.iter().map(|rule| {
        let to = |page: &str| url(&format!("{PATH}{page}"), &[("rule", &fingerprint(rule))]);
        let actions = button(Tone::Plain, "Edit", &to("/edit")) + button(Tone::Bad, "Delete", &to("/delete"));
        [
            rule.destinations.iter().map(|to| badge(Tone::Accent, &to.region)).collect(),
            prefixes(rule)
                .into_iter()
                .map(|prefix| badge(Tone::Plain, prefix))
                .collect::<Html>()
                .or("All repositories"),
            if may_change { actions } else { Html::default() },
        ]
    });
    Ok(Page::new(TITLE)
        .intro("Every node serves every image. A rule also copies the layers of new images to another region.")
        .live()
        .action(may_change.then(|| button(Tone::Accent, "Add rule", &url("/registry/replication/create", &[]))))
        .add(card(
            "Rules",
            None,
            table(["Destinations", "Repository prefixes", "Actions"], rows, "There are no rules yet."),
        ))
        .add(lag(cx).await?)
        .into())
}

/// Adds a rule, or changes the one that the URL names.
pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let mut rules = rules(cx).await?;
    let was_open = cx.submission.as_ref().is_some_and(|it| it.optional("seen").is_some());
    // If the rule has gone while its form was open, the input is offered as a new rule.
    let is_gone = cx.path.ends_with("/edit") && was_open && position(cx, &rules).is_err();
    let is_new = cx.path.ends_with("/create") || is_gone;
    rules.extend(is_new.then(ReplicationRule::default));
    let at = if is_new { rules.len() - 1 } else { position(cx, &rules)? };
    let rule = &mut rules[at];
    let current: Vec<&str> = rule.destinations.iter().map(|to| to.region.as_str()).collect();
    let nodes = cx.call_if_allowed::<ListNodes>(Scope::Cluster, &ListNodesInput::default()).await?;
    let regions =
        nodes.as_ref().map(|found| found.nodes.iter().map(|node| node.region.as_str()).chain(current.clone()));
    let destinations = match regions.map(BTreeSet::from_iter) {
        Some(regions) => {
            let choices = regions.into_iter().map(|region| Choice::new(region, region)).collect();
            Field::new("destinations", "Destination regions", Control::Checkboxes(choices)).value(current.join("\n"))
        }
        None => Field::text("destinations", "Destination regions").value(current.join(", ")),
    };
    let filters = Field::text("repositoryFilters", "Repository prefixes")
        .value(prefixes(rule).join(", "))
        .help("For example `prod/, docker-hub/`. If this is empty, the rule covers all repositories.");
    let title = if is_new { "Add rule" } else { "Edit rule" };
    let mut inputs = vec![destinations, filters];
    if let Some(submission) = cx.submission.as_ref().filter(|_| is_gone) {
        // No stored rule replaces the values that the user left as they were.
        let seen = ["was.destinations", "was.repositoryFilters"].map(|name| submission.get(name));
        inputs = inputs.into_iter().zip(seen).map(|(field, seen)| field.value(seen)).collect();
    }
    let mut form = Form::new(cx, if is_new { title } else { "Save" }, inputs);
    let regions = form.list("destinations");
    if regions.is_empty() {
        form.refuse("destinations", "Choose at least one region.");
    }
    // Existing destinations are kept as they are, because they may name another account.
    rule.destinations.retain(|to| regions.contains(&to.region));
    for region in regions {
        if rule.destinations.iter().all(|to| to.region != region) {
            rule.destinations.push(ReplicationDestination { region, registry_id: cx.request.account_id.clone() });
        }
    }
    let filter = |filter| RepositoryFilter { filter, filter_type: "PREFIX_MATCH".to_owned() };
    let filters: Vec<_> = form.list("repositoryFilters").into_iter().map(filter).collect();
    rule.repository_filters = (!filters.is_empty()).then_some(filters);
    let edited = fingerprint(rule);
    if is_new && rules[..at].iter().any(|other| fingerprint(other) == edited) {
        form.refuse("", "This rule exists already.");
    }
    let page = Page::new(title)
        .below(TITLE, url(PATH, &[]))
        .intro("A rule covers the images that arrive from now on. `flotilla replication backfill` copies older ones.");
    form.finish(page, vec![put(cx, rules)], &url(PATH, &[]), if is_new { "created" } else { "saved" }).await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let mut rules = rules(cx).await?;
    let rule = rules.remove(position(cx, &rules)?);
    let regions: Vec<&str> = rule.destinations.iter().map(|to| to.region.as_str()).collect();
    let warning =
        format!("This rule will no longer copy images to {}. Copies of pushed images stay.", regions.join(", "));
    let (form, page) = (Form::confirm(cx, "Delete rule", &warning, Vec::new()), Page::new("Delete rule"));
    form.finish(page.below(TITLE, url(PATH, &[])), vec![put(cx, rules)], &url(PATH, &[]), "deleted").await
}
