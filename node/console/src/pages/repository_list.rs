//! Lists the repositories with their figures, in the order that the user chooses.

use super::{cache_rules, findings, prelude::*, repositories::list_page, repository_fields as fields, usage};

/// Each order, with its value in the URL and its label.
const ORDERS: [(RepositoryOrder, &str, &str); 5] = [
    (RepositoryOrder::Name, "", "By name"),
    (RepositoryOrder::Size, "size", "Largest"),
    (RepositoryOrder::Pulls, "pulls", "Most pulled"),
    (RepositoryOrder::LastPull, "last-pull", "Last pulled"),
    (RepositoryOrder::WorstFinding, "worst-finding", "Worst finding"),
];

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let (order, ..) = ORDERS.into_iter().find(|(_, value, _)| *value == cx.query.get("sort")).unwrap_or(ORDERS[0]);
    let input = ListRepositorySummariesInput {
        text: cx.query.optional("q"),
        prefix: cx.query.optional("prefix"),
        sort_by: Some(order),
        next_token: cx.query.optional("after"),
        max_results: Some(PAGE_SIZE),
    };
    let search = vec![
        Field::text("q", "Search repositories").placeholder("Part of a name"),
        Field::text("prefix", "Below the prefix").placeholder("Prefix, such as team/"),
        Field::new("sort", "Order", Control::Hidden),
    ];
    let page = list_page(cx).add(filter(cx, search, "Search")).add(order_choice(cx, order));
    let found = match cx.call::<ListRepositorySummaries>(&input).await {
        Ok(found) => found,
        Err(error) => return Ok(page.failed(&error).into()),
    };
    let rules = cache_rules::visible_rules(cx).await?;
    let rows = found.repositories.iter().map(|summary| {
        let (repository, name) = (&summary.repository, &summary.repository.repository_name);
        let may_open = cx.allows::<DescribeImages>(Scope::Repository(name));
        // The size needs the same permission as the last pull, so it tells "never" from "not shown". A pull's time is
        // recorded later than its count, and not at all for an excluded principal.
        let never =
            summary.size_bytes.map(|_| muted(if summary.pulls > Some(0) { "Not recorded yet" } else { "Never" }));
        [
            link(name, &repository_url(if may_open { "" } else { "/settings" }, name)),
            cache_rules::upstream_of(&rules, name).map(|host| badge(Tone::Accent, host)).unwrap_or_default(),
            summary.size_bytes.map(|size| text(bytes(size))).unwrap_or_default(),
            summary.pulls.map(|pulls| text(number(pulls))).unwrap_or_default(),
            summary.last_pulled_at.map(|at| ago(cx, at)).or(never).unwrap_or_default(),
            summary.worst_finding.as_deref().map(finding_badge).unwrap_or_default(),
            fields::describe_mutability(&repository.image_tag_mutability),
            fields::describe_encryption(&repository.encryption_configuration),
            ago(cx, repository.created_at),
        ]
    });
    let columns = [
        "Name",
        "Cached from",
        "Size",
        "Pulls in 30 days",
        "Last pull",
        "Worst finding",
        "Tag mutability",
        "Encryption",
        "Created",
    ];
    let table = table(columns, rows, why_empty(&input, &found));
    let usage = match input.prefix.as_deref().or_else(|| shared_prefix(&input, &found)) {
        Some(prefix) => usage::of_prefix(cx, prefix).await,
        None => None,
    };
    Ok(page.live().add(usage).add(card("", None, table)).add(pager(cx, found.next_token.as_deref())).into())
}

fn order_choice(cx: &Context<'_>, current: RepositoryOrder) -> Html {
    let to = |(order, value, label): (RepositoryOrder, &str, &str)| Link {
        text: label.to_owned(),
        href: cx.url_with(&[("sort", value), ("after", "")]),
        is_current: order == current,
    };
    choice("Order", ORDERS.map(to).into())
}

fn finding_badge(worst: &str) -> Html {
    match worst {
        "NONE" => badge(Tone::Good, "No findings"),
        "NOT_SCANNED" | "PARTLY_SCANNED" => muted(words(worst)),
        severity => findings::severity_badge(severity),
    }
}

/// Returns the longest prefix of all names, if the page is the whole list. A team's member thus sees its usage.
fn shared_prefix<'a>(
    input: &ListRepositorySummariesInput,
    found: &'a ListRepositorySummariesOutput,
) -> Option<&'a str> {
    let is_whole = input.text.is_none() && input.next_token.is_none() && found.next_token.is_none();
    let names = || found.repositories.iter().map(|summary| summary.repository.repository_name.as_str());
    let first = names().next().filter(|_| is_whole)?;
    first.rmatch_indices('/').map(|(at, _)| &first[..=at]).find(|prefix| names().all(|name| name.starts_with(prefix)))
}

fn why_empty(input: &ListRepositorySummariesInput, found: &ListRepositorySummariesOutput) -> &'static str {
    if found.next_token.is_some() {
        "Nothing was found so far. Search for a longer part of a name, or go to the next page."
    } else if input.sort_by != Some(RepositoryOrder::Name) {
        "No repository was found whose figure you may see."
    } else if input.text.is_some() {
        "No repository has this text in its name."
    } else if input.prefix.is_some() {
        "There are no repositories below this prefix."
    } else {
        "There are no repositories yet. A pull through a cache rule creates one, or you can."
    }
}
