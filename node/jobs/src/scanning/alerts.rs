//! Reports the findings of enhanced scans as `Inspector2 Finding` events.

use std::collections::BTreeMap;

use flotilla_base::codec;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::{ScanType, Scanning},
    event::{Event, EventKind, FindingEvent},
    scan::{Finding, Package, Report, Severity},
};
use flotilla_state::{MAX_EVENTS, Op, PART_LIMIT, PendingScan};

use super::ScanningParts;
use crate::run_error::RunError;

/// Maximum number of events about one image of one repository, for one scan. The most severe findings come first.
const MAX_EVENTS_PER_IMAGE: usize = 1_000;

/// Maximum number of packages in one event. That many fit into a log entry with the longest names.
const MAX_PACKAGES: usize = 12;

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
        let mut changes = changes(old, new, is_first);
        changes.retain(|(group, _)| group[0].severity == Severity::Critical || !subscriptions.is_empty());
        let events = changes.into_iter().filter_map(|(group, is_closed)| {
            let finding = old.filter(|_| is_closed).unwrap_or(new).with_texts(&group[0]);
            let others: Vec<Package> = group.iter().take(MAX_PACKAGES).skip(1).map(|it| it.package.clone()).collect();
            let (repository, tags, os) = (repository.clone(), tags.clone(), new.os.clone());
            let (digest, pushed_at) = (*digest, image.pushed_at);
            let event = Box::new(FindingEvent { repository, digest, tags, os, pushed_at, finding, is_closed });
            let is_group = !others.is_empty() && view.meta.has_scan_details();
            let what = if is_group { EventKind::FindingGroup(event, others) } else { EventKind::Finding(event) };
            let event = Event { at: now, what };
            let is_wanted = group[0].severity == Severity::Critical
                || subscriptions.iter().any(|subscription| subscription.wants(&registry, 0, &event));
            is_wanted.then_some(event.what)
        });
        record(parts, events.take(MAX_EVENTS_PER_IMAGE).collect()).await?;
    }
    Ok(())
}

/// Returns the groups of findings to report, most severe first, each with whether it is closed.
fn changes<'a>(old: Option<&'a Report>, new: &'a Report, is_first: bool) -> Vec<(&'a [Finding], bool)> {
    let groups = |report: &'a Report| report.findings.chunk_by(|a, b| a.is_grouped_with(b, ScanType::Enhanced));
    let facts = |group: &'a [Finding]| group.iter().map(|finding| (finding.key(), &finding.package.fixed_version));
    let mut gone: BTreeMap<_, _> = old.into_iter().flat_map(groups).map(|old| (old[0].identity(), old)).collect();
    let mut changes = Vec::new();
    for group in groups(new) {
        let is_same = gone.remove(&group[0].identity()).is_some_and(|old| facts(old).eq(facts(group)));
        if is_first || !is_same {
            changes.push((group, false));
        }
    }
    changes.extend(gone.into_values().filter(|_| !is_first).map(|group| (group, true)));
    changes.sort_by_key(|(group, _)| group[0].key());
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
