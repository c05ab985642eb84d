//! The operation that lists the audit log of changes and denied requests.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const PAGE_MAX: i64 = 1000;

operation!(
    /// Lists the audit records of all nodes or of one node, newest first.
    Flotilla::ListAuditRecords(ListAuditRecordsInput) -> ListAuditRecordsOutput, check = check_list
);

shapes! {
    ListAuditRecordsInput {
        + /// Only records whose principal contains this text.
        principal: String,
        + /// Only records whose action contains this text.
        action: String,
        + /// Only records whose resource contains this text.
        resource: String,
        + /// Only records from this time on, in seconds since the Unix epoch.
        since: f64,
        + /// Only records before this time, in seconds since the Unix epoch.
        until: f64,
        + /// Whether to list only denied requests and failed authentications.
        denied_only: bool,
        + /// The name or id of the only node to query.
        node: String,
        + next_token: String,
        + max_results: i64,
    }

    ListAuditRecordsOutput {
        audit_records: Vec<AuditRecord>,
        /// The names of the nodes that did not answer. Their records are missing.
        nodes_not_heard: Vec<String>,
        /// The names of the removed and replaced nodes that may have taken records of this period along.
        removed_nodes: Vec<String>,
        /// The names of the nodes that may have lost records of this period, or have deleted them to make room.
        nodes_with_lost_records: Vec<String>,
        + next_token: String,
    }

    AuditRecord {
        time: f64,
        /// The node that wrote the record.
        node_name: String,
        /// The record's sequence number on its node. Numbers have no gaps.
        number: u64,
        /// `DONE`, `DENIED`, `WRONG_KEY`, `UNKNOWN` for a change that may have been applied, or `LOST` for records that
        /// the node could not write.
        outcome: String,
        + /// The caller's ARN.
        principal: String,
        + /// The principal's account, if it is another one than the cluster's.
        other_account_id: String,
        + access_key_id: String,
        + /// The action as policies name it, such as `ecr:PutImage`.
        action: String,
        + resource: String,
        + source_ip: String,
        + request_id: String,
        + /// If present, this record is a summary of this many events, which were not recorded individually.
        count: u64,
    }
}

fn check_list(input: &ListAuditRecordsInput) -> Checked {
    let texts = [("principal", &input.principal), ("action", &input.action), ("resource", &input.resource)];
    for (member, text) in texts.into_iter().chain([("node", &input.node), ("nextToken", &input.next_token)]) {
        if let Some(text) = text {
            validate::length(member, text, 1, 2048)?;
        }
    }
    for (member, at) in [("since", input.since), ("until", input.until)] {
        if at.is_some_and(|at| !(at.is_finite() && (0.0..1e11).contains(&at))) {
            return Err(InvalidParameter::new(member, "must be seconds since 1970"));
        }
    }
    validate::max_results(input.max_results, PAGE_MAX)
}
