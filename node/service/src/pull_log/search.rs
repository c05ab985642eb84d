//! Searches the pull logs of all nodes, and says what the result lacks.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_aws::flotilla::{FailedPullRecord, PullGap, PullGapReason, PullRecord};
use flotilla_base::Timestamp;
use flotilla_oci::Name;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::access::Resource;
use flotilla_runtime::ByteStream;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::{
    LIST_PULLS, PullLog, PullOutcome, PullQuery,
    filter::{Filter, Reader},
    line::Line,
    scan::{Coverage, scan},
};
use crate::{Answered, LogPosition, Permit, Unanswered, ask_nodes, departed_nodes, searched_nodes};

/// A node returns what it has found when it has searched for this long.
const TIME_PER_CALL: Duration = Duration::from_secs(2);

/// How long a search may take on one node, including the waits for its turn and for the disk.
const NODE_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PullPage {
    /// The matching records, newest first.
    pub pulls: Vec<PullRecord>,
    pub failures: Vec<FailedPullRecord>,
    pub gaps: Vec<PullGap>,
    /// The position from which the search continues, if more may follow.
    pub next: Option<LogPosition>,
}

/// Peer request for the matching lines of a node's pull log. The lines are sent in the response body. The node first
/// catches up with the caller, so that it applies the same policies.
pub(super) struct SearchPullLog;

impl Protocol for SearchPullLog {
    const KIND: Kind = Kind(0x0340);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(10);
    type Request = Search;
    type Response = Coverage;
}

/// The same request for the failed pulls.
pub(super) struct SearchFailedPulls;

impl Protocol for SearchFailedPulls {
    const KIND: Kind = Kind(0x0348);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = SearchPullLog::DEADLINE;
    type Request = Search;
    type Response = Coverage;
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Search {
    query: PullQuery,
    reader: Reader,
}

impl Serve<SearchPullLog> for PullLog {
    async fn serve(self: Arc<Self>, _: Peer, search: Search, _: ByteStream) -> Result<Answer<Coverage>, Fault> {
        let (head, lines) = self.search(PullOutcome::Served, search).await.map_err(|error| Fault::failed(&error))?;
        Ok(Answer { head, body: lines.into() })
    }
}

impl Serve<SearchFailedPulls> for PullLog {
    async fn serve(self: Arc<Self>, _: Peer, search: Search, _: ByteStream) -> Result<Answer<Coverage>, Fault> {
        let (head, lines) = self.search(PullOutcome::Failed, search).await.map_err(|error| Fault::failed(&error))?;
        Ok(Answer { head, body: lines.into() })
    }
}

impl PullLog {
    /// Returns at most `query.limit` matching records from all nodes. Leaves out the repositories whose pulls the
    /// caller may not list.
    pub async fn list(&self, permit: Permit<'_>, outcome: PullOutcome, query: PullQuery) -> PullPage {
        let search = Search { query, reader: Reader::of(permit.caller()) };
        let mut others = searched_nodes(&self.view.load().cluster);
        others.retain(|node| node.id != self.node);
        let health = self.health.load();
        let asked = async {
            match outcome {
                PullOutcome::Served => ask_nodes::<SearchPullLog>(&self.peers, &health, others, &search).await,
                PullOutcome::Failed => ask_nodes::<SearchFailedPulls>(&self.peers, &health, others, &search).await,
            }
        };
        let (own, mut answers) = tokio::join!(self.search(outcome, search.clone()), asked);
        answers.push((self.name.clone(), own.map_err(|_| Unanswered::Failed)));
        let mut page = merge(&answers, outcome, &search.query);
        let (view, (since, until)) = (self.view.load(), search.query.period());
        let departed = departed_nodes(&view, (page.next.as_ref().map_or(since, |next| next.time), until), |_| true);
        if let Some(last) = departed.iter().map(|(_, left_at)| *left_at).max() {
            let names = departed.into_iter().map(|(name, _)| name).collect();
            page.gaps.push(gap(outcome, PullGapReason::Removed, names, Some(last)));
        }
        page
    }

    /// Searches this node's log, including the records that were still in memory.
    async fn search(&self, outcome: PullOutcome, search: Search) -> io::Result<(Coverage, Bytes)> {
        let found = timeout(NODE_TIMEOUT, self.search_in_turn(outcome, search)).await;
        let found = found.unwrap_or_else(|elapsed| Err(elapsed.into()));
        found.inspect_err(|error| tracing::warn!(%error, "failed to search the pull log"))
    }

    async fn search_in_turn(
        &self,
        outcome: PullOutcome,
        Search { query, reader }: Search,
    ) -> io::Result<(Coverage, Bytes)> {
        let turn = self.searches.clone().acquire_owned().await.map_err(io::Error::other)?;
        let Some(mut files) = self.flush(0).await else {
            return Ok((Coverage { is_disabled: true, ..Coverage::default() }, Bytes::new()));
        };
        let (node, view, access) = (self.name.clone(), self.view.load(), self.access.clone());
        let deadline = Instant::now() + TIME_PER_CALL;
        let search = move || {
            // The turn ends with the work, even if the caller has given up before.
            let (_turn, snapshot, caller) = (turn, files.snapshot(outcome)?, reader.into_caller());
            drop(files);
            let visible = access.visibility(access.allow_unchecked(&caller, LIST_PULLS)).map_err(io::Error::other)?;
            let may_see = |name: &Name| {
                access.would_allow(&caller, LIST_PULLS, &Resource::Repository(name.clone())) && visible.shows(name)
            };
            let mut filter = Filter::new(&query, outcome, &view, &may_see);
            let (coverage, lines) = scan(&snapshot, &node, &query, &mut filter, &|| Instant::now() > deadline)?;
            Ok((coverage, Bytes::from(lines)))
        };
        self.host.blocking.run(search).await
    }
}

/// Makes one page of the nodes' answers.
pub(super) fn merge(answers: &[(String, Answered<Coverage>)], outcome: PullOutcome, query: &PullQuery) -> PullPage {
    let answered = || answers.iter().filter_map(|(node, answer)| Some((node, answer.as_ref().ok()?)));
    // The page must end where the slowest node has stopped reading. The empty name sorts before that of every node.
    let unread_until = answered().filter_map(|(_, (coverage, _))| coverage.unread_until).max();
    let mut next = unread_until.map(|time| LogPosition { time: Timestamp(time.0 + 1), node: String::new(), number: 0 });
    let mut found = BTreeMap::new();
    for (node, (_, lines)) in answered() {
        let lines = str::from_utf8(lines).unwrap_or_default().lines().filter_map(Line::read);
        for line in lines.filter(|line| Some(line.time) > unread_until) {
            found.insert(LogPosition { time: line.time, node: node.clone(), number: line.number }, line);
            if found.len() > usize::from(query.limit) {
                found.pop_first();
                next = found.first_key_value().map(|(position, _)| position.clone());
            }
        }
    }
    let page_start = next.as_ref().map_or(query.period().0, |next| next.time);
    let mut page = PullPage { gaps: gaps(answers, outcome, page_start), next, ..PullPage::default() };
    for (position, line) in found.into_iter().rev() {
        match outcome {
            PullOutcome::Served => page.pulls.push(line.into_shape(&position.node)),
            PullOutcome::Failed => page.failures.extend(line.into_failure_shape(&position.node)),
        }
    }
    page
}

/// Returns the gaps in the time from `page_start` on, with the nodes that share a reason in one entry.
fn gaps(answers: &[(String, Answered<Coverage>)], outcome: PullOutcome, page_start: Timestamp) -> Vec<PullGap> {
    let mut gaps: BTreeMap<PullGapReason, (Vec<String>, Option<Timestamp>)> = BTreeMap::new();
    for (node, answer) in answers {
        let mut add = |reason, until: Option<Timestamp>| {
            if until.is_none_or(|until| until >= page_start) {
                let (nodes, latest) = gaps.entry(reason).or_default();
                nodes.push(node.clone());
                *latest = until.max(*latest);
            }
        };
        match answer {
            Err(Unanswered::Failed) => add(PullGapReason::NoAnswer, None),
            Err(Unanswered::OlderRelease) => add(PullGapReason::OlderRelease, None),
            Ok((coverage, _)) if coverage.is_disabled => add(PullGapReason::Disabled, None),
            Ok((coverage, _)) => {
                coverage.dropped_until.into_iter().for_each(|until| add(PullGapReason::Dropped, Some(until)));
                coverage.deleted_until.into_iter().for_each(|until| add(PullGapReason::Deleted, Some(until)));
            }
        }
    }
    gaps.into_iter().map(|(reason, (nodes, until))| gap(outcome, reason, nodes, until)).collect()
}

fn gap(outcome: PullOutcome, reason: PullGapReason, mut node_names: Vec<String>, until: Option<Timestamp>) -> PullGap {
    node_names.sort_unstable();
    node_names.dedup();
    let cause = match reason {
        PullGapReason::NoAnswer => "no answer",
        PullGapReason::OlderRelease if outcome == PullOutcome::Failed => "an older release does not record them",
        PullGapReason::OlderRelease => "an older release keeps no pull log",
        PullGapReason::Disabled => "pull_log.max_bytes is 0",
        PullGapReason::Dropped => "the node crashed, its log was off, or its disk was full, slow or rolled back",
        PullGapReason::Deleted => "the oldest records were deleted to make room",
        PullGapReason::Removed => "a removed or replaced node takes its records along",
    };
    let nodes = node_names.join(", ");
    let pulls = if outcome == PullOutcome::Failed { "failed pulls" } else { "pulls" };
    let message = match until {
        Some(until) => format!("{pulls} through {nodes} up to {} may be missing: {cause}", until.to_rfc3339()),
        None => format!("the {pulls} through {nodes} are missing: {cause}"),
    };
    PullGap { reason, node_names, until: until.map(Timestamp::seconds), message }
}
