//! Counts backlogs and backfills for one reader, without the repositories that the reader is denied.

use std::collections::BTreeSet;

use flotilla_base::store::StoreError;
use flotilla_registry::document::Destination;
use flotilla_runtime::Published;
use flotilla_state::{Backfill, ReplicationState, View, WaitingImage};

use super::{MAX_PAGES, PAGE_SIZE, RegionBacklog, ReplicationFailure, has_nodes};
use crate::Visibility;

pub(super) fn remote_backlog(
    view: &Published<View>,
    to: &Destination,
    visibility: &Visibility<'_>,
) -> Result<RegionBacklog, StoreError> {
    let (images, view) = (backlog(view, to.queue_name(), visibility)?, view.load());
    let tables = view.tables();
    let mut counts = tables.remote_deletion_counts(to)?;
    let (mut oldest, mut after) = (images.oldest, None);
    while let page @ [.., last] = &*tables.remote_deletions(to, after, PAGE_SIZE)? {
        after = Some(last.number);
        for deletion in page {
            match visibility.shows(&deletion.repository) {
                true => oldest = oldest.into_iter().chain([deletion.deleted_at]).min(),
                false => counts.waiting = counts.waiting.saturating_sub(1),
            }
        }
        if visibility.shows_all() {
            break;
        }
    }
    let mut after = None;
    while !visibility.shows_all()
        && let page @ [.., (last, _)] = &*tables.refused_deletions(to, after.as_ref())?
    {
        after = Some(last.clone());
        let hidden = page.iter().filter(|(deletion, _)| !visibility.shows(&deletion.repository));
        counts.dropped = counts.dropped.saturating_sub(hidden.count() as u64);
    }
    let comparison = tables.comparisons(to)?.last;
    Ok(RegionBacklog {
        oldest,
        comparison,
        waiting_deletions: counts.waiting,
        dropped_deletions: counts.dropped,
        ..images
    })
}

pub(super) fn backlog(
    view: &Published<View>,
    region: String,
    visibility: &Visibility<'_>,
) -> Result<RegionBacklog, StoreError> {
    let (mut backlog, mut after): (_, Option<WaitingImage>) = (RegionBacklog::default(), None);
    for _ in 0..MAX_PAGES {
        let view = view.load();
        let tables = view.tables();
        let is_deserted = Destination::from_queue_name(&region).is_none() && !has_nodes(&view, &region);
        let page = tables.waiting_page(&region, after.as_ref(), PAGE_SIZE)?;
        for (image, size) in page.iter().filter(|(image, _)| visibility.shows(&image.repository)) {
            if tables.is_left_out(&region, image)? {
                continue;
            }
            backlog.images += 1;
            backlog.bytes = backlog.bytes.saturating_add(size.0);
            backlog.oldest = backlog.oldest.or(Some(image.wanted_at));
            let state = match is_deserted {
                true => Some(ReplicationState::Failed(ReplicationFailure::NoNodes)),
                false => tables.replication(&image.repository, &image.digest, &region)?.map(|record| record.state),
            };
            if let Some(ReplicationState::Failed(why)) = state {
                *backlog.failures.entry(why).or_default() += 1;
            }
        }
        match page.last() {
            Some((last, _)) if page.len() == PAGE_SIZE => after = Some(last.clone()),
            _ => return Ok(RegionBacklog { region, ..backlog }),
        }
    }
    Ok(RegionBacklog { region, has_more: true, ..backlog })
}

/// Takes the hidden repositories' finished and waiting images out of a backfill's counts.
pub(super) fn backfill(view: &View, backfill: Backfill, visibility: &Visibility<'_>) -> Result<Backfill, StoreError> {
    if visibility.shows_all() {
        return Ok(backfill);
    }
    let tables = view.tables();
    // The sums must come from the same view as the rows.
    let mut shown = Backfill { failures: BTreeSet::new(), ..tables.backfill(backfill.number)?.unwrap_or(backfill) };
    let mut after = None;
    while let page @ [.., (name, digest, _)] = &*tables.backfill_results(shown.number, after.as_ref(), PAGE_SIZE)? {
        after = Some((name.clone(), *digest));
        for (repository, _, failure) in page {
            if visibility.shows(repository) {
                shown.failures.extend(*failure);
            } else {
                let count = if failure.is_some() { &mut shown.failed } else { &mut shown.completed };
                *count = count.saturating_sub(1);
                shown.total = shown.total.saturating_sub(1);
            }
        }
    }
    let mut after = None;
    while !shown.is_finished()
        && let page @ [.., (last, _)] = &*tables.waiting_page(&shown.region, after.as_ref(), PAGE_SIZE)?
    {
        after = Some(last.clone());
        for (image, _) in page.iter().filter(|(image, _)| !visibility.shows(&image.repository)) {
            let record = tables.replication(&image.repository, &image.digest, &shown.region)?;
            if record.is_some_and(|record| record.backfill == Some(shown.number)) {
                shown.total = shown.total.saturating_sub(1);
            }
        }
    }
    Ok(shown)
}
