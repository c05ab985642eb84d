//! Per-rule disk budgets: how much space a rule's cached blobs may take on each node, and which blobs count towards it.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{Prefix, document::CacheRuleContent};
use flotilla_runtime::{Drain, Published};
use flotilla_state::View;
use flotilla_storage::{BlobSelection, BlobStore, EvictionEnd, EvictionGoal, EvictionRequest, StorageError};
use tokio::time::{Instant, sleep_until};

use super::{CacheRuleContentUpdate, Rules};
use crate::{Permit, ServiceError};

/// Number of links read from the state at a time.
const PAGE_SIZE: usize = 1_000;
/// The time limit of one eviction call, which also bounds how long shutdown waits for it.
const EVICTION_TIME_LIMIT: Duration = Duration::from_secs(2);

impl Rules {
    /// Sets a rule's disk budget per node. `None` removes the budget.
    ///
    /// # Errors
    /// `Refused(NoRule)` if no rule has this prefix.
    pub async fn set_budget(
        &self,
        permit: Permit<'_>,
        prefix: &Prefix,
        max_bytes: Option<ByteLen>,
    ) -> Result<(), ServiceError> {
        let update = CacheRuleContentUpdate { max_bytes: Some(max_bytes), ..CacheRuleContentUpdate::default() };
        self.update_content(permit, prefix, &update).await
    }
}

/// Returns the disk budget per node for a rule's cached blobs, if one is set.
pub fn budget_of(view: &View, rule: &Prefix) -> Option<ByteLen> {
    view.documents.get::<CacheRuleContent>(rule.as_str())?.max_bytes
}

/// Evicts the blobs of each rule that exceeds its budget, but none before `not_before`.
///
/// # Errors
/// Fails on a disk error.
pub async fn enforce_budgets(
    blobs: &BlobStore,
    view: &Published<View>,
    drain: &Drain,
    not_before: Instant,
) -> Result<(), StorageError> {
    let now = view.load();
    let budgets = now.rules.iter().filter_map(|rule| Some((rule.prefix.clone(), budget_of(&now, &rule.prefix)?)));
    let budgets: Vec<(Prefix, ByteLen)> = budgets.collect();
    drop(now);
    for (rule, budget) in budgets {
        let among = blobs_of(view.clone(), rule.clone());
        let held = blobs.count(among.clone()).await;
        if held.bytes <= budget.0 {
            continue;
        }
        sleep_until(not_before).await;
        let target_bytes = budget.0 / 100 * u64::from(blobs.watermarks().low_percent);
        let (mut excess_bytes, mut evicted_blobs) = (held.bytes - target_bytes, 0);
        while excess_bytes > 0 && !drain.is_begun() {
            let goal = EvictionGoal::Freed(ByteLen(excess_bytes));
            let selection = Some(among.clone());
            let eviction = EvictionRequest {
                goal,
                selection,
                is_dry_run: false,
                prefers_used_once: false,
                time_limit: EVICTION_TIME_LIMIT,
            };
            let evicted = blobs.evict(eviction).await?;
            excess_bytes = excess_bytes.saturating_sub(evicted.bytes());
            evicted_blobs += evicted.blobs();
            if evicted.end != EvictionEnd::OutOfTime {
                break;
            }
        }
        tracing::info!(%rule, %budget, held = held.bytes, blobs = evicted_blobs, "evicted blobs of a cache rule that exceeded its budget");
    }
    Ok(())
}

/// Returns a function that lists the evictable blobs in the rule's repositories. This includes blobs that are shared
/// with repositories outside the rule.
pub fn blobs_of(view: Published<View>, rule: Prefix) -> BlobSelection {
    Arc::new(move |visit| {
        if let Err(error) = visit_links(&view.load(), &rule, visit) {
            tracing::error!(%error, "failed to read the replicated state; some blobs of a cache rule were skipped");
        }
    })
}

fn visit_links(view: &View, rule: &Prefix, visit: &mut dyn FnMut(&[Digest])) -> Result<(), StoreError> {
    // Each row is one blob of one repository, and the rows are sorted by repository name. So skip straight to the names
    // that begin with the rule's prefix.
    let (start, mut after) = match rule {
        Prefix::Root => ("", None),
        Prefix::Below(name) => (name.as_str(), Some((name.clone(), Digest::Sha256([0; 32])))),
    };
    let tables = view.tables();
    let mut repository: Option<(Name, bool)> = None;
    loop {
        let page = tables.links_page(after.as_ref(), PAGE_SIZE)?;
        let mut digests = Vec::new();
        for ((name, digest), _) in &page {
            let is_covered = match &repository {
                Some((known, is_covered)) if known == name => *is_covered,
                _ => {
                    let is_covered = view.rules.rule_of(name).is_some_and(|covering| covering.prefix == *rule);
                    repository = Some((name.clone(), is_covered));
                    is_covered
                }
            };
            let is_durable = || tables.blob(digest).map(|record| record.is_some_and(|record| record.is_durable()));
            if is_covered && !is_durable()? {
                digests.push(*digest);
            }
        }
        visit(&digests);
        let is_last = page.len() < PAGE_SIZE;
        match page.into_iter().next_back() {
            Some((last, _)) if !is_last && last.0.as_str().starts_with(start) => after = Some(last),
            _ => return Ok(()),
        }
    }
}
