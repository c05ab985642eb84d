//! The audit log of all nodes.

use flotilla_base::Timestamp;

use super::prelude::*;
use crate::format::principal_name;

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let input = ListAuditRecordsInput {
        principal: cx.query.optional("principal"),
        action: cx.query.optional("operation"),
        resource: cx.query.optional("resource"),
        denied_only: cx.query.optional("denied").map(|_| true),
        next_token: cx.query.optional("after"),
        max_results: Some(PAGE_SIZE),
        ..Default::default()
    };
    let inputs = vec![
        Field::text("principal", "Principal"),
        Field::text("operation", "Action"),
        Field::text("resource", "Resource"),
        Field::checkbox("denied", "Only refusals", false),
    ];
    let page = Page::new("Audit log").intro("Changes, imports and refusals on all nodes, newest first.");
    let page = page.add(filter(cx, inputs, "Filter"));
    let found = match cx.call::<ListAuditRecords>(&input).await {
        Ok(found) => found,
        Err(error) => return Ok(page.failed(&error).into()),
    };
    let silent = format!(
        "The records of these nodes are missing, because they did not answer: {}.",
        found.nodes_not_heard.join(", ")
    );
    let removed =
        format!("These removed or replaced nodes took their records along: {}.", found.removed_nodes.join(", "));
    let lossy = found.nodes_with_lost_records.join(", ");
    let lost = format!("These nodes may have lost records, or have deleted them to make room: {lossy}.");
    let headings = ["Time (UTC)", "Principal", "Action", "Resource", "Outcome", "From"];
    Ok(page
        .add((!found.nodes_not_heard.is_empty()).then(|| notice(Tone::Warning, silent)))
        .add((!found.removed_nodes.is_empty()).then(|| notice(Tone::Warning, removed)))
        .add((!lossy.is_empty()).then(|| notice(Tone::Warning, lost)))
        .add(card("", None, table(headings, found.audit_records.iter().map(row), "No record matches.")))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

fn row(record: &AuditRecord) -> [Html; 6] {
    let optional = |value: &Option<String>| value.as_ref().map(text).unwrap_or_default();
    let tone = match record.outcome.as_str() {
        "DONE" => Tone::Good,
        "DENIED" | "WRONG_KEY" => Tone::Bad,
        _ => Tone::Warning,
    };
    let own = principal_name(record.principal.as_deref().unwrap_or_default());
    let who = record.other_account_id.as_ref().map_or_else(|| own.to_owned(), |id| format!("account {id}"));
    [
        exact_time(Timestamp((record.time * 1000.0) as u64)),
        text(who) + record.access_key_id.as_ref().map(detail),
        optional(&record.action),
        optional(&record.resource),
        badge(tone, words(&record.outcome)) + record.count.map(|times| detail(count(times, "time"))),
        optional(&record.source_ip) + detail(format!("on {}", record.node_name)),
    ]
}
