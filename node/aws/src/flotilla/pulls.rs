//! The operation that searches the pull log.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const PAGE_MAX: i64 = 1000;

operation!(
    /// Lists the pulls that all nodes have served, or those that failed, newest first. A page may be short or empty
    /// although more follow.
    Flotilla::ListPulls(ListPullsInput) -> ListPullsOutput, check = check_list
);

shapes! {
    ListPullsInput {
        + /// Only pulls from this repository.
        repository_name: String,
        + /// Only repositories whose name begins with these whole path segments.
        prefix: String,
        + /// Only pulls that named this tag, whichever image it meant then.
        image_tag: String,
        + /// Only pulls of this manifest, and of the indexes that list it.
        image_digest: String,
        + /// Only pulls whose principal contains this text.
        principal: String,
        + /// Only pulls from this address or network, such as `10.1.0.0/16`.
        source_ip: String,
        + /// Only pulls from this time on, in seconds since the Unix epoch.
        since: f64,
        + /// Only pulls before this time, in seconds since the Unix epoch.
        until: f64,
        + next_token: String,
        + max_results: i64,
        + /// Whether to list the failed pulls instead of the served ones.
        failed: bool,
    }

    ListPullsOutput {
        /// The served pulls; empty with `failed`.
        pulls: Vec<PullRecord>,
        + /// The answer to `failed`. A node of an older release leaves it out.
        failures: Vec<FailedPullRecord>,
        /// The reasons for which this page may lack pulls.
        gaps: Vec<PullGap>,
        + next_token: String,
    }

    PullRecord {
        /// The time of the first request. The same client's repeats within ten seconds share the record.
        time: f64,
        /// The client's ARN.
        principal: String,
        + /// The principal's account, if it is another one than the cluster's.
        other_account_id: String,
        + source_ip: String,
        repository_name: String,
        + /// Absent if the client named only the digest.
        image_tag: String,
        image_digest: String,
        /// Whether the manifest is an index. The pull of its platform's image is a record of its own.
        is_index: bool,
        /// The number of times that the client received the manifest.
        downloads: u64,
        /// The number of times that the client only asked for the digest, as it does for an image that it has.
        checks: u64,
        /// The node that served the pull.
        node_name: String,
    }

    FailedPullRecord {
        /// The time of the first request. The same client's repeats within ten seconds share the record.
        time: f64,
        + /// Absent if the client could not sign in.
        principal: String,
        + /// The principal's account, if it is another one than the cluster's.
        other_account_id: String,
        + source_ip: String,
        /// The repository, which need not exist. With `namespace`, the name that the client sent.
        repository_name: String,
        + /// The registry that the client of a mirror wanted, if the name maps to no repository.
        namespace: String,
        + image_tag: String,
        + /// The manifest that the client named, or the stored one that its tag meant.
        image_digest: String,
        + /// Set if the request was for a layer or another blob.
        layer_digest: String,
        + /// The input `image` with which `ExplainImage` follows this request. Absent if it named no manifest.
        image: String,
        /// The stable `reason` of the registry's error, such as `blocked`.
        reason: String,
        /// The error in words.
        message: String,
        + /// The error behind a failure of the node or the upstream. Needs `flotilla:ExplainImage`.
        cause: String,
        /// The number of requests that share the record.
        requests: u64,
        /// The node that answered them.
        node_name: String,
    }

    PullGap {
        reason: PullGapReason,
        /// The nodes whose pulls may be missing.
        node_names: Vec<String>,
        + /// For `DROPPED` and `DELETED`, the time up to which pulls are missing.
        until: f64,
        /// The same in a sentence.
        message: String,
    }
}

/// Shortens a principal's ARN to `root` or `user/ci`. Another account's key is named by that account.
fn short_name(arn: &str, other_account_id: Option<&str>) -> String {
    match other_account_id {
        Some(id) => format!("account {id}"),
        None => arn.splitn(6, ':').last().unwrap_or_default().to_owned(),
    }
}

impl PullRecord {
    /// Returns the principal's name for people.
    pub fn principal_name(&self) -> String {
        short_name(&self.principal, self.other_account_id.as_deref())
    }
}

impl FailedPullRecord {
    /// Returns the principal's name for people, if the client could sign in.
    pub fn principal_name(&self) -> Option<String> {
        Some(short_name(self.principal.as_deref()?, self.other_account_id.as_deref()))
    }

    /// Returns whether an explanation has to ask the upstream in order to meet the same failure.
    pub fn involves_upstream(&self) -> bool {
        self.reason.starts_with("upstream-") || matches!(self.reason.as_str(), "no-manifest" | "mismatch" | "timeout")
    }

    /// Returns the repository with the tag or digest that the client named.
    pub fn requested(&self) -> String {
        match (&self.image_tag, &self.image_digest) {
            (Some(tag), _) => format!("{}:{tag}", self.repository_name),
            (None, Some(digest)) => format!("{}@{digest}", self.repository_name),
            (None, None) => self.repository_name.clone(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum PullGapReason {
    /// The node runs a release that does not record such pulls.
    OlderRelease,
    /// The node's configuration turns the log off.
    Disabled,
    /// The node crashed, its log was off for a time, or its disk was full, too slow or rolled back.
    Dropped,
    /// The node has deleted its oldest records to make room.
    Deleted,
    /// The node was removed or replaced, and took its records along.
    Removed,
    /// The node did not answer, or could not read its log.
    #[default]
    #[serde(other)]
    NoAnswer,
}

crate::shape::leaves!(PullGapReason);

fn check_list(input: &ListPullsInput) -> Checked {
    if let Some(name) = &input.repository_name {
        validate::repository_name("repositoryName", name)?;
    }
    let texts = [
        ("prefix", &input.prefix),
        ("imageTag", &input.image_tag),
        ("imageDigest", &input.image_digest),
        ("principal", &input.principal),
        ("sourceIp", &input.source_ip),
        ("nextToken", &input.next_token),
    ];
    for (member, text) in texts {
        if let Some(text) = text {
            validate::length(member, text, 1, 2048)?;
        }
    }
    for (member, at) in [("since", input.since), ("until", input.until)] {
        if at.is_some_and(|at| !(0.0..1e11).contains(&at)) {
            return Err(InvalidParameter::new(member, "must be seconds since 1970"));
        }
    }
    if input.since.zip(input.until).is_some_and(|(since, until)| until < since) {
        return Err(InvalidParameter::new("until", "must not be earlier than since"));
    }
    validate::max_results(input.max_results, PAGE_MAX)
}
