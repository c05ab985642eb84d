//! `flotilla audit`: lists the audit records of changes and denied requests.

use clap::Args;
use flotilla_aws::flotilla::{AuditRecord, ListAuditRecords, ListAuditRecordsInput, ListAuditRecordsOutput};
use flotilla_base::Timestamp;

use crate::{
    error::CliError,
    output::table,
    session::{Report, Session},
    time_arg,
};

/// Maximum number of records that a node returns per call.
const PAGE_SIZE: u64 = 1000;
const DEFAULT_LIMIT: u64 = 100;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla audit --denied --since 1h\n  \
    flotilla audit --principal user/ci --action DeleteRepository --json\n\n\
    The newest lines come first. If somebody is refused again and again, the first refusals of each minute are listed, \
    and the rest are counted.")]
pub struct AuditOptions {
    /// Show only records whose principal's ARN contains this text
    #[arg(long, value_name = "TEXT")]
    principal: Option<String>,
    /// Show only records whose action contains this text, such as DeleteRepository
    #[arg(long, value_name = "TEXT")]
    action: Option<String>,
    /// Show only records whose resource contains this text, such as repository/team/app
    #[arg(long, value_name = "TEXT")]
    resource: Option<String>,
    /// Show only requests that were denied or used invalid keys
    #[arg(long)]
    denied: bool,
    /// Show only records since this time: an age such as 30m, 1h or 7d, or a time such as 2027-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN")]
    since: Option<String>,
    /// Show only records up to this time, written as for --since
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,
    /// Ask only this node, by name or id
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// At most this many lines; default: 100, or all with --since
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

pub(crate) async fn run(options: AuditOptions, session: &Session) -> Result<Report, CliError> {
    let instant = |when: Option<&String>| when.map(|when| time_arg::ago(when, session.now)).transpose();
    let (since, until) = (instant(options.since.as_ref())?, instant(options.until.as_ref())?);
    let mut left = options.limit.unwrap_or(if since.is_some() { u64::MAX } else { DEFAULT_LIMIT });
    let mut input = ListAuditRecordsInput {
        principal: options.principal,
        action: options.action,
        resource: options.resource,
        since: since.map(Timestamp::seconds),
        until: until.map(Timestamp::seconds),
        denied_only: options.denied.then_some(true),
        node: options.node,
        ..ListAuditRecordsInput::default()
    };
    let mut all = ListAuditRecordsOutput::default();
    while left > 0 {
        input.max_results = i64::try_from(left.min(PAGE_SIZE)).ok();
        let page = session.call::<ListAuditRecords>(&input).await?;
        left = left.saturating_sub(page.audit_records.len() as u64);
        all.audit_records.extend(page.audit_records);
        for (known, found) in [
            (&mut all.nodes_not_heard, page.nodes_not_heard),
            (&mut all.removed_nodes, page.removed_nodes),
            (&mut all.nodes_with_lost_records, page.nodes_with_lost_records),
        ] {
            known.extend(found);
            known.sort_unstable();
            known.dedup();
        }
        if page.next_token.is_none() {
            break;
        }
        if page.next_token == input.next_token {
            return Err(CliError::Pages);
        }
        input.next_token = page.next_token;
    }
    let mut report = session.report(&all, || text(&all.audit_records));
    if !all.nodes_not_heard.is_empty() {
        report.notes.push(format!("lines of these nodes are missing: {}", all.nodes_not_heard.join(", ")));
    }
    if !all.removed_nodes.is_empty() {
        report
            .notes
            .push(format!("these removed or replaced nodes took their lines along: {}", all.removed_nodes.join(", ")));
    }
    if !all.nodes_with_lost_records.is_empty() {
        let nodes = all.nodes_with_lost_records.join(", ");
        report.notes.push(format!("these nodes may have lost lines, or have deleted them to make room: {nodes}"));
    }
    Ok(report)
}

fn text(records: &[AuditRecord]) -> String {
    let or_none = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
    table(
        ["TIME", "NODE", "OUTCOME", "WHO", "ACTION", "RESOURCE", "FROM"],
        records.iter().map(|record| {
            let outcome = match record.count {
                Some(count) => format!("{} x{count}", record.outcome),
                None => record.outcome.clone(),
            };
            // Drop the ARN's prefix, because the account is the cluster's unless the record names another.
            let principal = record.principal.as_deref().map(|arn| arn.rsplit(':').next().unwrap_or(arn).to_owned());
            let principal = record.other_account_id.as_ref().map(|id| format!("account {id}")).or(principal);
            [
                Timestamp((record.time * 1000.0) as u64).to_rfc3339(),
                record.node_name.clone(),
                outcome,
                or_none(&principal.or_else(|| record.access_key_id.clone())),
                or_none(&record.action),
                or_none(&record.resource),
                or_none(&record.source_ip),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const FIRST: &str = r#"{"auditRecords": [{"time": 1795373910.5, "nodeName": "n1", "outcome": "DONE",
        "principal": "arn:aws:iam::1:user/ci", "action": "ecr:DeleteRepository", "resource": "repository/a",
        "sourceIp": "10.0.0.1"}], "nodesNotHeard": ["n3"], "nextToken": "x"}"#;
    const SECOND: &str = r#"{"auditRecords": [{"time": 1795373909.0, "nodeName": "n2", "outcome": "DENIED", "count": 7}],
        "nodesNotHeard": ["n3"]}"#;

    #[tokio::test]
    async fn all_pages_are_shown_and_unreachable_nodes_are_noted() {
        let node = FakeNode::start(&[(200, FIRST), (200, SECOND)]).await;
        let report = execute_line(&node, &["audit", "--principal", "ci", "--since", "1h"]).await.unwrap();
        assert_eq!(
            report.text,
            "TIME                  NODE  OUTCOME    WHO      ACTION                RESOURCE      FROM\n\
             2026-11-22T18:58:30Z  n1    DONE       user/ci  ecr:DeleteRepository  repository/a  10.0.0.1\n\
             2026-11-22T18:58:29Z  n2    DENIED x7  -        -                     -             -\n"
        );
        assert!(report.notes.iter().any(|note| note.ends_with("are missing: n3")), "{:?}", report.notes);
        let calls = calls(&node);
        assert!(calls[0].1.contains(r#""principal":"ci""#) && calls[0].1.contains(r#""since":"#), "{calls:?}");
        assert!(calls[1].1.contains(r#""nextToken":"x""#), "{calls:?}");
    }

    #[tokio::test]
    async fn limit_caps_the_number_of_requested_records() {
        let node = FakeNode::start(&[(200, FIRST)]).await;
        let report = execute_line(&node, &["audit", "--limit", "1", "--denied", "--json"]).await.unwrap();
        assert!(report.text.contains("nodesNotHeard"));
        assert_eq!(calls(&node)[0].1, r#"{"deniedOnly":true,"maxResults":1}"#);
    }
}
