//! The latest image events.

use flotilla_base::Timestamp;
use serde_json::Value;

use super::{findings, prelude::*};

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    // The page is newest first, so it continues below the number of the previous page's oldest event.
    let end: Option<u64> = cx.query.get("after").parse().ok();
    let from_number = end.map(|end| end.saturating_sub(PAGE_SIZE as u64));
    let mut found = cx.call::<ListEvents>(&ListEventsInput { from_number, max_results: Some(PAGE_SIZE) }).await?;
    found.events.retain(|event| end.is_none_or(|end| event.number < end));
    // A page is empty if its events concern only repositories that the user is denied.
    let latest = found.next_number.checked_sub(PAGE_SIZE as u64);
    let oldest = from_number.or(found.events.first().map(|event| event.number)).or(latest);
    let nothing = if oldest.is_some() { "There are no events on this page." } else { "There are no events." };
    let next = oldest.filter(|number| *number > 0 && (found.missed == 0 || !found.events.is_empty()));
    let rows = found.events.iter().rev().map(|numbered| row(&numbered.event));
    let page = Page::new("Events").intro("What happened to images, newest first. Webhooks receive the same events.");
    Ok(Page { is_live: end.is_none(), ..page }
        .add(card("", None, table(["Time (UTC)", "Event", "Image", "Details"], rows, nothing)))
        .add(pager(cx, next.map(|number| number.to_string()).as_deref()))
        .into())
}

fn row(event: &Value) -> [Html; 4] {
    let at = |path: &str| event.pointer(path).and_then(Value::as_str).unwrap_or_default();
    let of = |key: &str| at(&format!("/detail/{key}"));
    let of_finding = |key: &str| at(&format!("/detail/resources/0/details/awsEcrContainerImage/{key}"));
    let what = match at("/detail-type") {
        "ECR Pull Through Cache Action" => "Import".to_owned(),
        "ECR Image Scan" | "Inspector2 Scan" => "Scan".to_owned(),
        "Inspector2 Finding" if of("status") == "CLOSED" => "Finding closed".to_owned(),
        "Inspector2 Finding" => "Finding".to_owned(),
        _ => words(of("action-type")),
    };
    let has_failed = ["sync-status", "result", "scan-status"].iter().any(|key| of(key).starts_with("FAIL"));
    let what = if has_failed { badge(Tone::Bad, format!("{what} failed")) } else { badge(Tone::Plain, what) };

    let repository = [of("repository-name"), of_finding("repositoryName")].concat();
    let repository = repository.split_once(":repository/").map_or(repository.as_str(), |(_, name)| name);
    let digest = [of("image-digest"), of_finding("imageHash")].concat();
    let tag = [of("image-tag"), of("image-tags/0")].concat();
    let name = if tag.is_empty() { repository.to_owned() } else { format!("{repository}:{tag}") };
    let image = match repository {
        "" => text(of("image")),
        _ if digest.is_empty() || has_failed || of("action-type") == "DELETE" => text(name),
        _ => link(name, &image_url("", repository, &digest)),
    };

    let region = (of("action-type") == "REPLICATE").then(|| text(format!("to {}", at("/region"))));
    let upstream =
        Some(of("upstream-registry-url")).filter(|host| !host.is_empty()).map(|host| text(format!("from {host}")));
    let notes = ["failure-reason", "reason", "target-storage-class", "node-name", "title"].map(|key| detail(of(key)));
    let counts = findings::count_badges(|severity| event["detail"]["finding-severity-counts"][severity].as_u64());
    [
        Timestamp::from_rfc3339(at("/time")).map(exact_time).unwrap_or_default(),
        what,
        image + detail(short_digest(&[&digest, of("blob-digest")].concat())),
        counts + region + upstream + notes.into_iter().collect::<Html>(),
    ]
}
