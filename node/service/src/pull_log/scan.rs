//! Searches this node's files, newest lines first, for a limited time.

use std::{cmp::Reverse, collections::BTreeMap, io, ops::ControlFlow};

use flotilla_base::Timestamp;
use flotilla_runtime::LogFile;
use serde::{Deserialize, Serialize};

use super::{PullQuery, files::Snapshot, filter::Filter, line::Line};

/// The limits of one node's answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Coverage {
    pub is_disabled: bool,
    /// Set if the search ran out of time. Lines up to this time may be unread.
    pub unread_until: Option<Timestamp>,
    pub dropped_until: Option<Timestamp>,
    pub deleted_until: Option<Timestamp>,
}

/// A file with the times of its first and last line.
struct DatedFile {
    file: LogFile,
    first: Timestamp,
    last: Timestamp,
}

/// The newest matching lines, by their times and numbers.
type Matches = BTreeMap<(Timestamp, u64), String>;

/// Returns the newest `query.limit` matching lines of the node `node`, and one more to show whether others follow.
pub(super) fn scan(
    snapshot: &Snapshot,
    node: &str,
    query: &PullQuery,
    filter: &mut Filter<'_>,
    is_late: &dyn Fn() -> bool,
) -> io::Result<(Coverage, String)> {
    let (since, until) = query.period();
    let mut coverage = Coverage { dropped_until: snapshot.last_drop(since, until)?, ..Coverage::default() };
    let mut files = Vec::new();
    for lane in &snapshot.lanes {
        let dated = lane.files().filter_map(|file| dated(file).transpose()).collect::<io::Result<Vec<_>>>()?;
        let deleted_until = dated.last().filter(|_| lane.has_deleted()).map(|oldest| oldest.first);
        coverage.deleted_until = coverage.deleted_until.max(deleted_until);
        files.extend(dated.into_iter().filter(|file| file.first <= until && since <= file.last));
    }
    files.sort_by_key(|file| Reverse(file.last));

    let mut found = Matches::new();
    for file in files {
        if file.last < oldest_wanted(&found, query) {
            break;
        }
        // The next page begins just after `unread_until`. That must be earlier than this page's start, or it would be
        // the same page again.
        if file.last.0 < until.0.saturating_sub(1) && is_late() {
            coverage.unread_until = Some(file.last);
            break;
        }
        scan_file(&file.file, node, query, filter, &mut found)?;
    }
    Ok((coverage, found.into_values().flat_map(|line| [line, "\n".to_owned()]).collect()))
}

fn scan_file(
    file: &LogFile,
    node: &str,
    query: &PullQuery,
    filter: &mut Filter<'_>,
    found: &mut Matches,
) -> io::Result<()> {
    let ((_, until), mut failure) = (query.period(), None);
    file.for_each_line_backwards(&mut |text| {
        let Some(time) = Line::time_of(text).filter(|time| *time <= until) else { return ControlFlow::Continue(()) };
        if time < oldest_wanted(found, query) {
            return ControlFlow::Break(());
        }
        let is_unseen = |line: &Line<'_>| {
            query.after.as_ref().is_none_or(|it| (time, node, line.number) < (it.time, it.node.as_str(), it.number))
        };
        match filter.matching(text) {
            Ok(Some(line)) if is_unseen(&line) => drop(found.insert((time, line.number), text.to_owned())),
            Ok(_) => {}
            Err(error) => failure = Some(error),
        }
        if found.len() > usize::from(query.limit) + 1 {
            found.pop_first();
        }
        if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    failure.map_or(Ok(()), |error| Err(io::Error::other(error)))
}

/// Returns the time before which no line can get into the answer.
fn oldest_wanted(found: &Matches, query: &PullQuery) -> Timestamp {
    let oldest = found.first_key_value().filter(|_| found.len() > usize::from(query.limit));
    oldest.map_or(query.since.unwrap_or_default(), |((time, _), _)| *time)
}

/// Dates a file, or returns `None` if it has no valid line.
fn dated(file: LogFile) -> io::Result<Option<DatedFile>> {
    let first = file.first_line()?.and_then(|line| Line::time_of(&String::from_utf8_lossy(&line)));
    let mut last = None;
    file.for_each_line_backwards(&mut |line| {
        last = Line::time_of(line);
        if last.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(last.map(|last| DatedFile { file, first: first.unwrap_or_default(), last }))
}
