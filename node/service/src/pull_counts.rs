//! Counts image pulls by repository and hour, for CloudWatch's `RepositoryPullCount`.
//!
//! Each node adds its counts to the replicated state in batches of a bounded size, oldest hour first. A node that
//! serves more repositories than fit into a batch sends fewer and larger counts, later. A crash loses the counts that
//! were not sent.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_oci::{MediaType, Name};
use flotilla_runtime::{Clock, Published};
use flotilla_state::{HOUR_MS, MAX_PULL_COUNTS, Op, PART_LIMIT, View};
use parking_lot::Mutex;

use crate::{Batch, Parts, Permit, Proposer, ServiceError, TrafficCounter};

/// Maximum number of counts that wait on one node, as new ones and again as the backlog. Further pulls are not counted.
const MAX_WAITING: usize = 250_000;
/// The pause between two flushes grows with the number of nodes, so that the cluster's rate of log entries does not.
const PAUSE_PER_NODE: Duration = Duration::from_secs(3);
const MIN_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of operations in one flush. Two a minute cover 100,000 repositories an hour.
const OPERATIONS_PER_FLUSH: usize = 2;
/// The most that an entry adds to an operation, apart from the repository's name.
const ENTRY_BYTES: u64 = 18;
const PAGE_SIZE: usize = 500;

pub struct PullCounter {
    clock: Clock,
    view: Published<View>,
    proposer: Proposer,
    /// The pulls since the last flush, as hours with their counts.
    new: Batch<Name, Vec<(u64, u64)>, MAX_WAITING>,
    backlog: Mutex<BTreeMap<(u64, Name), u64>>,
    pub traffic: TrafficCounter,
}

impl PullCounter {
    pub(crate) fn start(parts: &Parts, proposer: Proposer) -> Arc<Self> {
        let (clock, view, drain) = (parts.host.clock.clone(), parts.view.clone(), parts.host.tasks.drain());
        let traffic = TrafficCounter::new(parts, proposer.clone());
        let counter =
            Arc::new(Self { clock, view, proposer, new: Batch::default(), backlog: Mutex::default(), traffic });
        let running = counter.clone();
        parts.host.tasks.spawn("pull counts", async move {
            loop {
                let nodes = u32::try_from(running.view.load().cluster.present().count()).unwrap_or(u32::MAX);
                tokio::select! {
                    () = drain.begun() => return,
                    () = tokio::time::sleep(PAUSE_PER_NODE.saturating_mul(nodes).clamp(MIN_PAUSE, MAX_PAUSE)) => {}
                }
                running.flush().await;
            }
        });
        counter
    }

    /// Counts the download of a manifest. An index does not count, because the client goes on to pull one of its
    /// images.
    pub fn count(&self, repository: &Name, media_type: &MediaType) {
        if media_type.is_index() {
            return;
        }
        self.traffic.count_pull();
        let now = self.clock.now().0 / HOUR_MS;
        let add = |counts: &mut Vec<(u64, u64)>| match counts.last_mut() {
            Some((hour, pulls)) if *hour == now => *pulls += 1,
            _ => counts.push((now, 1)),
        };
        self.new.update_or_insert(repository, add, || Some(vec![(now, 1)]));
    }

    pub(crate) async fn flush(&self) {
        tokio::join!(self.flush_repositories(), self.traffic.flush());
    }

    /// Proposes the oldest counts. They keep waiting while the cluster has no majority or is not upgraded.
    async fn flush_repositories(&self) {
        if !self.move_to_backlog() || !self.view.load().meta.counts_pulls() || self.proposer.is_isolated() {
            return;
        }
        for batch in std::iter::from_fn(|| self.next_batch()).take(OPERATIONS_PER_FLUSH) {
            // A failed proposal may still be applied, so repeating it could count pulls twice.
            if let Err(error) = self.proposer.propose_as_node(Op::CountPulls(batch)).await {
                tracing::debug!(error = causes(&error), "failed to record pull counts");
                return;
            }
        }
    }

    /// Returns whether there is anything to propose.
    fn move_to_backlog(&self) -> bool {
        let mut backlog = self.backlog.lock();
        for (name, counts) in self.new.take() {
            for (hour, pulls) in counts {
                let key = (hour, name.clone());
                if backlog.len() < MAX_WAITING || backlog.contains_key(&key) {
                    *backlog.entry(key).or_default() += pulls;
                }
            }
        }
        !backlog.is_empty()
    }

    fn next_batch(&self) -> Option<Vec<(Name, u64, u64)>> {
        let mut backlog = self.backlog.lock();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < MAX_PULL_COUNTS && bytes < PART_LIMIT.0 {
            let Some(((hour, name), pulls)) = backlog.pop_first() else { break };
            bytes += name.as_str().len() as u64 + ENTRY_BYTES;
            batch.push((name, hour, pulls));
        }
        (!batch.is_empty()).then_some(batch)
    }

    /// Returns a repository's pulls in the last 30 days, by hour since 1970.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn by_hour(&self, _: Permit<'_>, repository: &Name) -> Result<BTreeMap<u64, u64>, ServiceError> {
        Ok(self.view.load().tables().pull_counts(repository)?.by_hour(self.clock.now()))
    }

    /// Returns a page of the repositories that had a pull in the hour `since` or later, and the name after which the
    /// next page starts.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn pulled_since(
        &self,
        _: Permit<'_>,
        since: u64,
        after: Option<&str>,
    ) -> Result<(Vec<Name>, Option<Name>), ServiceError> {
        let page = self.view.load().tables().pull_counts_page(after, PAGE_SIZE)?;
        let next = page.last().filter(|_| page.len() == PAGE_SIZE).map(|(name, _)| name.clone());
        let pulled = page.into_iter().filter(|(_, it)| it.by_hour(self.clock.now()).range(since..).next().is_some());
        Ok((pulled.map(|(name, _)| name).collect(), next))
    }
}
