//! Searches the audit logs of all nodes, newest lines first.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_registry::NodeRecord;
use flotilla_runtime::{ByteStream, RotatingLogSnapshot};
use serde::{Deserialize, Serialize};

use super::{Audit, AuditOutcome, AuditRecord};
use crate::{LogPosition, Permit, ServiceError, ask_nodes, departed_nodes, searched_nodes};

/// Prevents a search from skipping a log file by mistake. A search skips files that are too old, judging by their
/// modification time. But the lines get their timestamps from a different clock, so they may be slightly newer than
/// their file. This margin allows for that.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// The number of a line that only describes a loss to the searching node. The numbers in a log begin with 1.
const UNWRITTEN: u64 = 0;

/// A filter for audit records. The text fields match substrings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditQuery {
    pub principal: Option<String>,
    pub action: Option<String>,
    pub resource: Option<String>,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// Whether to return only denied requests and failed sign-ins.
    pub denied: bool,
    /// The position to continue from: only older lines are returned.
    pub after: Option<AuditPosition>,
    pub limit: u64,
}

pub type AuditPosition = LogPosition;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditPage {
    /// The matching records, newest first.
    pub records: Vec<AuditRecord>,
    /// Names of the nodes that did not respond, and whose lines are therefore missing.
    pub unreachable: Vec<String>,
    /// Names of the nodes that may have lost lines of the period.
    pub with_losses: BTreeSet<String>,
}

/// Peer request for the matching lines of a node's audit log. The lines are sent in the response body.
pub struct SearchAuditLog;

impl Protocol for SearchAuditLog {
    const KIND: Kind = Kind(0x0304);
    const CLASS: Class = Class::Control;
    /// The deadline is long, because the other node may have to read its entire audit log.
    const DEADLINE: Duration = Duration::from_secs(10);
    const AFTER_SEEN: bool = false;
    type Request = AuditQuery;
    type Response = ();
}

type Matches = BTreeMap<AuditPosition, AuditRecord>;

impl Serve<SearchAuditLog> for Audit {
    async fn serve(self: Arc<Self>, _: Peer, query: AuditQuery, _: ByteStream) -> Result<Answer<()>, Fault> {
        let found = self.search(query).await.map_err(|error| Fault::new(FaultKind::Failed, error.to_string()))?;
        let mut text = Vec::new();
        for record in found.values() {
            serde_json::to_writer(&mut text, record)
                .map_err(|error| Fault::new(FaultKind::Failed, error.to_string()))?;
            text.push(b'\n');
        }
        Ok(Answer { head: (), body: Bytes::from(text).into() })
    }
}

impl Audit {
    /// Returns at most `query.limit` matching records from all nodes, or only from `node` if given.
    ///
    /// # Errors
    /// `NoNode` if `node` is not a member of the cluster. `Unexpected` if this node's own log cannot be read.
    pub async fn list(&self, _: Permit<'_>, query: AuditQuery, node: Option<&str>) -> Result<AuditPage, ServiceError> {
        let (own, others): (Vec<_>, _) = self.nodes_to_query(node)?.into_iter().partition(|it| it.id == self.node);
        let own = async { if own.is_empty() { Ok(Matches::new()) } else { self.search(query.clone()).await } };
        let health = self.health.load();
        let (own, answers) = tokio::join!(own, ask_nodes::<SearchAuditLog>(&self.peers, &health, others, &query));
        let mut found = own.map_err(|error| {
            tracing::error!(%error, "failed to read the audit log");
            ServiceError::Unexpected("reading the audit log")
        })?;
        let mut page = AuditPage::default();
        for (name, answer) in answers {
            match answer {
                Ok(((), lines)) => found.extend(lines.split(|byte| *byte == b'\n').filter_map(read)),
                Err(_) => page.unreachable.push(name),
            }
        }
        page.unreachable.sort_unstable();
        let limit = usize::try_from(query.limit).unwrap_or(usize::MAX);
        let is_match = |(position, record): &(&AuditPosition, &AuditRecord)| {
            record.number != UNWRITTEN && query.matches(position, record)
        };
        page.records = found.iter().rev().filter(is_match).take(limit).map(|(_, record)| record.clone()).collect();
        let page_start = page.records.last().filter(|_| page.records.len() == limit).map(|oldest| oldest.time);
        let losses = found.into_values().filter(|it| query.is_affected_by(it) && Some(it.time) >= page_start);
        page.with_losses = losses.map(|lost| lost.node).collect();
        Ok(page)
    }

    /// Returns the sorted names of the removed and replaced nodes that may have taken lines of the period along.
    pub fn removed_nodes(
        &self,
        _: Permit<'_>,
        since: Option<Timestamp>,
        until: Option<Timestamp>,
        node: Option<&str>,
    ) -> Vec<String> {
        let period = (since.unwrap_or_default(), until.unwrap_or(Timestamp(u64::MAX)));
        let departed = departed_nodes(&self.view.load(), period, |it| is_selected(it, node));
        departed.into_iter().map(|(name, _)| name).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn nodes_to_query(&self, node: Option<&str>) -> Result<Vec<NodeRecord>, ServiceError> {
        let mut selected = searched_nodes(&self.view.load().cluster);
        selected.retain(|it| is_selected(it, node));
        match node {
            Some(wanted) if selected.is_empty() => Err(ServiceError::NoNode(wanted.to_owned())),
            _ => Ok(selected),
        }
    }

    /// Searches this node's log, after flushing the queued records. Besides the matches, the result has a line
    /// about the period's latest loss, because the lost records may have matched too.
    async fn search(&self, query: AuditQuery) -> io::Result<Matches> {
        self.flush().await;
        let Some(logs) = self.logs.clone() else { return Ok(Matches::new()) };
        let unwritten = self.queue.lock().loss.into_record(self.host.clock.now());
        let node = self.name.clone();
        let search = move || {
            let read = logs.lock().lines_to_read()?;
            let found = RefCell::new(Matches::new());
            let deletions = read.iter().map(deletion).collect::<io::Result<Vec<_>>>()?;
            let losses = deletions.into_iter().chain([unwritten]).flatten().filter(|lost| query.is_affected_by(lost));
            let latest = losses.max_by_key(|lost| lost.time);
            let mut loss = latest.map(|lost| AuditRecord { node, number: UNWRITTEN, ..lost });
            read.iter().try_for_each(|lines| search(lines, &query, &found, &mut loss))?;
            let mut found = found.into_inner();
            found.extend(loss.map(|lost| (AuditPosition::of(&lost), lost)));
            Ok(found)
        };
        self.host.blocking.run(search).await
    }
}

fn is_selected(node: &NodeRecord, wanted: Option<&str>) -> bool {
    wanted.is_none_or(|wanted| node.name == wanted || node.id.to_string() == wanted)
}

/// Returns the loss of the files that the log has deleted to make room, if there are any.
fn deletion(lines: &RotatingLogSnapshot) -> io::Result<Option<AuditRecord>> {
    let Some(oldest) = lines.files().last().filter(|_| lines.has_deleted()) else { return Ok(None) };
    let first = oldest.first_line()?.and_then(|line| read(&line));
    Ok(first.map(|(first, _)| AuditRecord { time: first.time, outcome: AuditOutcome::Lost, ..AuditRecord::default() }))
}

/// Adds the matching lines to `found`, keeping only the newest `query.limit`. Keeps the period's latest loss
/// in `loss`.
fn search(
    lines: &RotatingLogSnapshot,
    query: &AuditQuery,
    found: &RefCell<Matches>,
    loss: &mut Option<AuditRecord>,
) -> io::Result<()> {
    let limit = usize::try_from(query.limit).unwrap_or(usize::MAX);
    let may_have_matches = |written: Timestamp| {
        let written = written.plus(CLOCK_TOLERANCE);
        let found = found.borrow();
        let oldest = found.first_key_value().filter(|_| found.len() >= limit);
        query.since.is_none_or(|since| since <= written) && oldest.is_none_or(|(oldest, _)| oldest.time <= written)
    };
    lines.for_each_line(may_have_matches, |line| {
        let Some((position, record)) = read(line) else { return };
        if query.is_affected_by(&record) && loss.as_ref().is_none_or(|known| known.time < record.time) {
            *loss = Some(record.clone());
        }
        if !query.matches(&position, &record) {
            return;
        }
        let mut found = found.borrow_mut();
        found.insert(position, record);
        if found.len() > limit {
            found.pop_first();
        }
    })
}

/// Parses a line. Returns `None` if it is not a valid audit record.
fn read(line: &[u8]) -> Option<(AuditPosition, AuditRecord)> {
    let record: AuditRecord = serde_json::from_slice(line).ok()?;
    Some((AuditPosition::of(&record), record))
}

impl AuditQuery {
    /// Returns whether `record` reports a loss that reaches into the period.
    fn is_affected_by(&self, record: &AuditRecord) -> bool {
        record.outcome == AuditOutcome::Lost
            && self.since.is_none_or(|since| record.time >= since)
            && self.until.is_none_or(|until| record.lost_since < Some(until))
    }

    fn matches(&self, position: &AuditPosition, record: &AuditRecord) -> bool {
        let has = |wanted: &Option<String>, text: &str| wanted.as_ref().is_none_or(|wanted| text.contains(wanted));
        self.after.as_ref().is_none_or(|after| position < after)
            && self.since.is_none_or(|since| record.time >= since)
            && self.until.is_none_or(|until| record.time < until)
            && (!self.denied || matches!(record.outcome, AuditOutcome::Denied | AuditOutcome::WrongKey))
            && has(&self.principal, &record.principal)
            && has(&self.action, &record.action)
            && has(&self.resource, &record.resource)
    }
}

impl AuditPosition {
    pub fn of(record: &AuditRecord) -> Self {
        Self { time: record.time, node: record.node.clone(), number: record.number }
    }
}
