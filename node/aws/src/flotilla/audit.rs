//! The operation that lists the audit log of changes and denied requests.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    validate::{self, Checked, InvalidParameter},
};

const PAGE_MAX: i64 = 1000;

operation!(
    /// Lists the audit records of all nodes or of one node, newest first.
    Flotilla::ListAuditRecords(ListAuditRecordsInput) -> ListAuditRecordsOutput, check = check_list
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListAuditRecordsInput {
    /// Only records whose principal contains this text. `action` and `resource` also match substrings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// Only records from this time on, in seconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<f64>,
    /// Only records before this time, in seconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<f64>,
    /// Whether to list only denied requests and failed authentications.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub denied_only: Option<bool>,
    /// The name or id of the only node to query.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_results: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListAuditRecordsOutput {
    pub audit_records: Vec<AuditRecord>,
    /// The names of the nodes that did not answer. Their records are missing.
    pub nodes_not_heard: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AuditRecord {
    pub time: f64,
    pub node_name: String,
    /// The record's sequence number on its node. Numbers have no gaps.
    pub number: u64,
    /// One of `DONE`, `UNKNOWN`, `DENIED`, `WRONG_KEY` and `LOST`.
    pub outcome: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// If present, this record is a summary of this many events, which were not recorded individually.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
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
