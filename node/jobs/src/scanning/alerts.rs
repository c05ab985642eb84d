//! Reports the findings of enhanced scans as `Inspector2 Finding` events.

use std::collections::BTreeMap;

use flotilla_base::codec;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::{ScanType, Scanning},
    event::{Event, EventKind, FindingEvent},
    scan::{Finding, Report, Severity},
};
use flotilla_state::{MAX_EVENTS, Op, PART_LIMIT, PendingScan};

use super::ScanningParts;
use crate::run_error::RunError;

/// Maximum number of events about one image of one repository, for one scan. The most severe findings come first.
const MAX_EVENTS_PER_IMAGE: usize = 1_000;

/// Records an event for each finding that is new to a repository, has another severity or fix than before, or is gone.
/// An event is recorded only if it is critical or a rule wants it.
///
/// `waiting` are the repositories whose scan is about to be completed. Call this before that, so that a crash repeats
/// events rather than losing them.
pub(super) async fn report_findings(
    parts: &ScanningParts,
    digest: &Digest,
    waiting: &[Name],
    old: Option<&Report>,
    new: &Report,
) -> Result<(), RunError> {
    let view = parts.view.load();
    if view.documents.only::<Scanning>().is_none_or(|scanning| scanning.scan_type != ScanType::Enhanced) {
        return Ok(());
    }
    let (subscriptions, registry, now) = (view.documents.subscriptions(), view.registrar(), parts.host.clock.now());
    for (repository, scan) in view.tables().scans_of_manifest(digest)? {
        let is_first = matches!(scan.pending, Some(PendingScan::Requested(_))) && waiting.contains(&repository);
        let follows = scan.has_result && scan.requested_at(ScanType::Enhanced).is_some();
        let Some(image) = view.tables().image(&repository, digest)?.filter(|_| is_first || follows) else { continue };
        let tags = view.tables().known_tags(&repository, digest)?;
        let events = changes(old, new, is_first).into_iter().filter_map(|(finding, is_closed)| {
            let (repository, tags, os) = (repository.clone(), tags.clone(), new.os.clone());
            let (digest, pushed_at) = (*digest, image.pushed_at);
            let event = FindingEvent { repository, digest, tags, os, pushed_at, finding: finding.clone(), is_closed };
            let event = Event { at: now, what: EventKind::Finding(Box::new(event)) };
            let is_wanted = finding.severity == Severity::Critical
                || subscriptions.iter().any(|subscription| subscription.wants(&registry, 0, &event));
            is_wanted.then_some(event.what)
        });
        record(parts, events.take(MAX_EVENTS_PER_IMAGE).collect()).await?;
    }
    Ok(())
}

/// Returns the findings to report, most severe first, each with whether it is closed.
fn changes<'a>(old: Option<&'a Report>, new: &'a Report, is_first: bool) -> Vec<(&'a Finding, bool)> {
    let mut gone: BTreeMap<_, _> = old.iter().flat_map(|old| &old.findings).map(|old| (old.identity(), old)).collect();
    let mut changes = Vec::new();
    for finding in &new.findings {
        let is_same = gone.remove(&finding.identity()).is_some_and(|old| {
            old.severity == finding.severity && old.package.fixed_version == finding.package.fixed_version
        });
        if is_first || !is_same {
            changes.push((finding, false));
        }
    }
    changes.extend(gone.into_values().filter(|_| !is_first).map(|finding| (finding, true)));
    changes.sort_by_key(|(finding, _)| finding.key());
    changes
}

/// Proposes the events in batches that fit into a log entry.
async fn record(parts: &ScanningParts, events: Vec<EventKind>) -> Result<(), RunError> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for event in events {
        let len = codec::encode(0, &event).map_or(0, |encoded| encoded.len() as u64);
        if !batch.is_empty() && (bytes + len > PART_LIMIT.0 || batch.len() == MAX_EVENTS) {
            parts.group.propose(Op::RecordEvents(std::mem::take(&mut batch))).await?;
            bytes = 0;
        }
        bytes += len;
        batch.push(event);
    }
    if !batch.is_empty() {
        parts.group.propose(Op::RecordEvents(batch)).await?;
    }
    Ok(())
}
