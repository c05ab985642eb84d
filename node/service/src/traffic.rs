//! Counts this node's traffic, and adds it to the cluster's history in the replicated state.
//!
//! Requests only add to atomic counters. Each flush of [`crate::PullCounter`] moves their values into the bucket of
//! that moment, so traffic may be booked up to a minute late. A crash loses the counts that were not sent.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use flotilla_base::{Timestamp, causes};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::{Clock, Published};
use flotilla_state::{KEPT_TRAFFIC_BUCKETS, MAX_TRAFFIC_BUCKETS, Op, TRAFFIC_BUCKET_MS, Traffic, View};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::{Freshness, Parts, Permit, Proposer, ServiceError};

pub struct TrafficCounter {
    clock: Clock,
    view: Published<View>,
    proposer: Proposer,
    pulls: Counter,
    hits: Counter,
    misses: Counter,
    served_bytes: Counter,
    upstream_bytes: Counter,
    /// The buckets that are not sent yet. They expire as they would in the state, which bounds their number.
    backlog: Mutex<BTreeMap<u64, Traffic>>,
}

impl TrafficCounter {
    pub(crate) fn new(parts: &Parts, proposer: Proposer) -> Self {
        Self {
            clock: parts.host.clock.clone(),
            view: parts.view.clone(),
            proposer,
            pulls: Counter::default(),
            hits: Counter::default(),
            misses: Counter::default(),
            served_bytes: Counter::default(),
            upstream_bytes: parts.upstreams.received_bytes(),
            backlog: Mutex::default(),
        }
    }

    pub(crate) fn count_pull(&self) {
        self.pulls.inc();
    }

    /// Counts a successful request for a manifest or blob, if a cache rule covers the repository.
    pub(crate) fn count_request(&self, target: &Target, freshness: Freshness) {
        if target.rule().is_some() {
            match freshness {
                Freshness::Hit | Freshness::Stale => self.hits.inc(),
                Freshness::Miss | Freshness::Passthrough => self.misses.inc(),
            };
        }
    }

    /// Returns the counter for the bytes that are sent to a client, if a cache rule covers the repository.
    pub fn served_bytes(&self, target: &Target) -> Option<Counter> {
        target.rule().map(|_| self.served_bytes.clone())
    }

    /// Proposes the oldest buckets. They keep waiting while the cluster has no majority or is not upgraded.
    pub(crate) async fn flush(&self) {
        let can_propose = self.view.load().meta.counts_traffic() && !self.proposer.is_isolated();
        let batch = self.next_batch(if can_propose { MAX_TRAFFIC_BUCKETS } else { 0 });
        // A failed proposal may still be applied, so repeating it could count traffic twice.
        if !batch.is_empty()
            && let Err(error) = self.proposer.propose_as_node(Op::CountTraffic(batch)).await
        {
            tracing::debug!(error = causes(&error), "failed to record traffic");
        }
    }

    /// Moves the counters' values into the backlog, and takes up to `limit` buckets out of it.
    fn next_batch(&self, limit: usize) -> Vec<(u64, Traffic)> {
        let take = |counter: &Counter| counter.inner().swap(0, Ordering::Relaxed);
        let new = Traffic {
            pulls: take(&self.pulls),
            hits: take(&self.hits),
            misses: take(&self.misses),
            served_bytes: take(&self.served_bytes),
            upstream_bytes: take(&self.upstream_bytes),
        };
        let now = self.clock.now().0 / TRAFFIC_BUCKET_MS;
        let mut backlog = self.backlog.lock();
        if new != Traffic::default() {
            backlog.entry(now).or_default().add(new);
        }
        *backlog = backlog.split_off(&now.saturating_sub(KEPT_TRAFFIC_BUCKETS));
        std::iter::from_fn(|| backlog.pop_first()).take(limit).collect()
    }

    /// Returns the start and the traffic of `count` consecutive periods, of which the last contains the present.
    /// `period` is rounded down to whole buckets.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn history(
        &self,
        _: Permit<'_>,
        period: Duration,
        count: u64,
    ) -> Result<Vec<(Timestamp, Traffic)>, ServiceError> {
        let width = (period.as_secs() / (TRAFFIC_BUCKET_MS / 1000)).max(1);
        let end = self.clock.now().0 / TRAFFIC_BUCKET_MS / width + 1;
        let first = end.saturating_sub(count);
        let mut periods: BTreeMap<u64, Traffic> = (first..end).map(|number| (number, Traffic::default())).collect();
        for (bucket, traffic) in self.view.load().tables().traffic_since(first * width)? {
            periods.entry(bucket / width).and_modify(|sum| sum.add(traffic));
        }
        Ok(periods.into_iter().map(|(number, sum)| (Timestamp(number * width * TRAFFIC_BUCKET_MS), sum)).collect())
    }
}
