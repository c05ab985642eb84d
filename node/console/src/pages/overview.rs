//! The first page: the cluster's health, its traffic, its upstreams, and what needs attention.

use flotilla_base::Timestamp;

use super::{agents, cache_rules, durability, prelude::*};
use crate::{chart::Chart, format::percent};

/// The times that the charts can show: the value in the URL, the label, a bar's seconds, and the number of bars.
const RANGES: [(&str, &str, u64, u64); 4] = [
    ("1h", "1 hour", 300, 12),
    ("", "24 hours", 1_800, 48),
    ("7d", "7 days", 14_400, 42),
    ("30d", "30 days", 86_400, 30),
];
/// The first level that records traffic.
const TRAFFIC_LEVEL: u64 = 10;

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let input = GetStatusInput { attention: true, largest: false };
    let Some(status) = cx.call_if_allowed::<GetStatus>(Scope::Cluster, &input).await? else {
        return Ok(Outcome::redirect(url("/repositories", &[])));
    };
    let upstreams = cx.call_if_allowed::<DescribeUpstreams>(Scope::Cluster, &NoInput {}).await?;
    let upstreams = upstreams.as_ref().map_or(&status.upstreams, |all| &all.upstreams);
    let problems: Vec<Html> = status.attention.iter().flatten().map(|it| concern(cx, it)).collect();
    let mut page = Page::new("Overview").live().add(health(&status, problems.len()));
    page.parts.extend((!problems.is_empty()).then(|| card("Needs attention", None, list(problems))));
    if status.counts.repositories == 0 {
        page = page.add(next_step(cx).await?);
    } else if status.cluster.level < TRAFFIC_LEVEL {
        page = page.add(notice(Tone::Plain, "The charts appear once `flotilla upgrade finalize` has run."));
    } else {
        page.parts.extend(traffic(cx).await?);
    }
    page.parts.extend(status.agents.as_ref().and_then(agents::summary));
    let rows = upstreams.iter().map(|upstream| {
        let left = upstream.rate_limit_remaining.map_or_else(|| muted("Not reported"), |left| text(number(left)));
        [text(&upstream.host), upstream_badge(upstream), left]
    });
    let upstreams = table(["Registry", "State", "Pulls left"], rows, "There is no pull through cache rule yet.");
    page = page.add(card("Upstreams", None, upstreams));
    Ok(page.add(durability::cards(cx, &status)).into())
}

fn health(status: &GetStatusOutput, problems: usize) -> Html {
    let (nodes, silent) = (status.nodes.len() as u64, status.nodes.iter().filter(|node| node.report.is_none()).count());
    let repositories = count(status.counts.repositories, "repository");
    let serving = match (nodes, status.counts.repositories) {
        (1, 0) => "The only node is ready".to_owned(),
        (_, 0) => format!("All {nodes} nodes are ready"),
        (1, _) => format!("One node serves {repositories}"),
        _ => format!("All {nodes} nodes serve {repositories}"),
    };
    match (silent, problems) {
        _ if status.cluster.isolated => notice(Tone::Bad, "This node is cut off, and serves only what it has."),
        (0, 0) => notice(Tone::Good, format!("{serving}, and the cluster is healthy.")),
        (0, 1) => notice(Tone::Warning, format!("{serving}, but one thing needs attention.")),
        (0, _) => notice(Tone::Warning, format!("{serving}, but {problems} things need attention.")),
        _ => notice(Tone::Bad, format!("Only {} of {nodes} nodes can be reached.", nodes - silent as u64)),
    }
}

/// Shows a concern with a link to the page that says more, if the user may open that.
fn concern(cx: &Context<'_>, concern: &Concern) -> Html {
    let (topic, page, is_allowed) = match concern.topic {
        ConcernTopic::Cluster => ("Cluster", "/cluster", true),
        ConcernTopic::Disks => ("Disks", "/cluster", true),
        ConcernTopic::Zones => ("Zones", "/cluster", true),
        ConcernTopic::Replication => ("Replication", "/cluster", true),
        ConcernTopic::Backups => ("Backups", "/cluster/backups", cx.allows::<ListBackups>(Scope::Cluster)),
        ConcernTopic::Findings => ("Findings", "/findings", true),
        ConcernTopic::Upstreams => {
            ("Upstreams", "/registry/cache-rules", cx.allows::<DescribePullThroughCacheRules>(Scope::Registry))
        }
    };
    let topic = format!("{topic}:");
    let topic = if is_allowed { link(topic, &url(page, &[])) } else { text(topic) };
    topic + prose(sentence(&concern.message))
}

fn upstream_badge(upstream: &UpstreamStatus) -> Html {
    match upstream.last_request {
        _ if upstream.circuit_open => badge(Tone::Bad, "Paused after failures"),
        _ if upstream.credential_failure.is_some() => badge(Tone::Bad, "Credential fails"),
        UpstreamContact::Failed => badge(Tone::Bad, "Not answering"),
        UpstreamContact::Answered => badge(Tone::Good, "Answering"),
        UpstreamContact::None | UpstreamContact::Unknown => badge(Tone::Plain, "Not asked yet"),
    }
}

/// Tells the user of an empty registry what to do first.
async fn next_step(cx: &Context<'_>) -> Result<Html, ApiError> {
    let (endpoint, region, host) =
        (shell_quote(&cx.endpoint()), shell_quote(&cx.request.home_region), shell_quote(&cx.request.host));
    let rules = cache_rules::visible_rules(cx).await?;
    let is_docker_hub = |rule: &&PullThroughCacheRule| rule.upstream_registry.as_deref() == Some("docker-hub");
    let Some(rule) = rules.iter().find(is_docker_hub).or(rules.first()) else {
        let input = CreatePullThroughCacheRuleInput {
            ecr_repository_prefix: "docker-hub".to_owned(),
            upstream_registry_url: flotilla_registry::upstream::DOCKER_HUB.to_owned(),
            ..Default::default()
        };
        let body = paragraph("A pull through cache rule fetches each image once, and then serves it from every node.")
            + command(&Step::new::<CreatePullThroughCacheRule>(&input).command(cx));
        let add = button(Tone::Accent, "Add rule", &url("/registry/cache-rules/create", &[]));
        return Ok(card("Next step: cache a registry", add, body));
    };
    let prefix =
        if rule.ecr_repository_prefix == "ROOT" { "" } else { rule.ecr_repository_prefix.trim_end_matches('/') };
    let name = [cx.request.host.as_str(), prefix, if is_docker_hub(&rule) { "library/alpine" } else { "IMAGE" }];
    let name: Vec<&str> = name.into_iter().filter(|part| !part.is_empty()).collect();
    let body = paragraph("Sign docker in, unless anonymous pulls are allowed:")
        + command(&format!(
            "aws ecr get-login-password --region {region} --endpoint-url {endpoint} |\n  \
             docker login --username AWS --password-stdin {host}"
        ))
        + paragraph("The first pull creates the repository:")
        + command(&format!("docker pull {}", shell_quote(&name.join("/"))));
    Ok(card("Next step: pull an image", None, body))
}

async fn traffic(cx: &Context<'_>) -> Result<Vec<Html>, ApiError> {
    let chosen = RANGES.into_iter().find(|range| range.0 == cx.query.get("range")).unwrap_or(RANGES[1]);
    let (_, label, period_seconds, periods) = chosen;
    let input = GetTrafficInput { period_seconds, periods };
    let Some(GetTrafficOutput { periods }) = cx.call_if_allowed::<GetTraffic>(Scope::Cluster, &input).await? else {
        return Ok(Vec::new());
    };
    let sum = |of: fn(&TrafficPeriod) -> u64| periods.iter().map(of).fold(0, u64::saturating_add);
    let values = |of: fn(&TrafficPeriod) -> Option<u64>| {
        periods.iter().map(|period| (Timestamp(period.start as u64 * 1000), of(period))).collect()
    };
    let (hits, misses) = (sum(|it| it.hits), sum(|it| it.misses));
    let (served, fetched) = (sum(|it| it.served_bytes), sum(|it| it.upstream_bytes));
    let charts = [
        Chart {
            title: "Image pulls",
            total: number(sum(|it| it.pulls)),
            note: format!("on all nodes in {label}"),
            values: values(|it| Some(it.pulls)),
            least_top: 10,
            format: number,
        },
        Chart {
            title: "Hit ratio",
            total: permille(hits, misses).map_or_else(|| "No requests".to_owned(), percent),
            note: format!("{} of {} came from the cache", number(hits), count(hits.saturating_add(misses), "request")),
            values: values(|it| permille(it.hits, it.misses)),
            least_top: 1_000,
            format: percent,
        },
        Chart {
            title: "Bytes saved",
            total: bytes(served.saturating_sub(fetched)),
            note: format!("{} served, {} downloaded", bytes(served), bytes(fetched)),
            values: values(|it| it.served_bytes.checked_sub(it.upstream_bytes)),
            least_top: 1 << 20,
            format: bytes,
        },
    ];
    let range = |(value, text, ..): (&str, &str, u64, u64)| Link {
        text: text.to_owned(),
        href: url("", &[("range", value)]),
        is_current: value == chosen.0,
    };
    Ok(vec![choice("Time range", RANGES.map(range).into()), columns(charts.iter().map(Chart::draw).collect())])
}

/// Rounds down, so that only a cache without any miss shows 100%.
fn permille(hits: u64, misses: u64) -> Option<u64> {
    hits.saturating_mul(1_000).checked_div(hits.saturating_add(misses))
}
