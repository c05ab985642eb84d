//! Evicts cached blobs in advance, so that fills rarely wait for disk space. Above the high watermark, blobs are
//! evicted until the low watermark is reached. The blobs of a cache rule that exceeds its disk budget are evicted too.
//! `storage` decides which blobs can be evicted, and in which order.

use std::time::Duration;

use flotilla_runtime::{Drain, Host, Period, Periodic, Published};
use flotilla_service::enforce_budgets;
use flotilla_state::View;
use flotilla_storage::{BlobStore, EvictionEnd, EvictionOutcome, StorageError};
use tokio::time::Instant;

/// How often to check whether the disk is full enough to start evicting. Little can change between two checks: even
/// fills at 1 GiB/s take only about 1 % of a 500 GB disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The longer pause after nothing more could be evicted, or after a disk error.
const BACKOFF: Duration = Duration::from_secs(60);
/// Minimum pause between two checks of how much disk space each cache rule uses. The pause is also at least
/// [`PAUSE_FACTOR`] times as long as the last check took, so that slow checks run less often.
const BUDGET_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const PAUSE_FACTOR: u32 = 20;
/// The time limit of one eviction call, which also bounds how long shutdown waits for it.
const EVICTION_TIME_LIMIT: Duration = Duration::from_secs(2);

/// Starts the job that keeps disk usage below the high watermark. It runs until the node stops.
pub fn spawn_watermark_eviction(host: &Host, blobs: BlobStore) {
    host.tasks.spawn_job("eviction", (host.clone(), blobs), |(host, blobs)| async move {
        let (drain, mut job) = (host.tasks.drain(), Periodic::begin(&host, "eviction", Period::of(CHECK_INTERVAL)));
        let mut pause = CHECK_INTERVAL;
        loop {
            tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(pause) => {}
            }
            pause = match job.run(evict_ahead(&blobs, &drain)).await {
                Ok(EvictionEnd::NothingLeft) => BACKOFF,
                Ok(_) => CHECK_INTERVAL,
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "failed to evict cached blobs");
                    BACKOFF
                }
            };
        }
    });
}

async fn evict_ahead(blobs: &BlobStore, drain: &Drain) -> Result<EvictionEnd, StorageError> {
    if !blobs.is_above_high_watermark().await? {
        return Ok(EvictionEnd::Reached);
    }
    let (mut evicted_blobs, mut edge_bytes, mut replica_bytes) = (0, 0u64, 0u64);
    loop {
        let evicted = blobs.evict_to_low_watermark(EVICTION_TIME_LIMIT).await?;
        let EvictionOutcome { edge_copies, replicas, end } = evicted;
        evicted_blobs += evicted.blobs();
        edge_bytes = edge_bytes.saturating_add(edge_copies.bytes);
        replica_bytes = replica_bytes.saturating_add(replicas.bytes);
        // If this round evicted blobs but ran out of time, start another. If it evicted nothing, stop: the remaining
        // blobs are too new to evict, and must wait for a later run.
        if end == EvictionEnd::OutOfTime && evicted.blobs() > 0 && !drain.is_begun() {
            continue;
        }
        if evicted_blobs > 0 {
            let is_enough = end == EvictionEnd::Reached;
            tracing::info!(
                blobs = evicted_blobs,
                edge_bytes,
                replica_bytes,
                is_enough,
                "evicted cached blobs in advance"
            );
        }
        return Ok(end);
    }
}

/// Starts the job that enforces the disk budgets of cache rules. It runs until the node stops.
pub fn spawn_budget_eviction(host: &Host, blobs: BlobStore, view: Published<View>) {
    host.tasks.spawn_job("budgets", (host.clone(), blobs, view), |(host, blobs, view)| async move {
        let drain = host.tasks.drain();
        let mut job = Periodic::begin(&host, "budgets", Period::of(BUDGET_CHECK_INTERVAL));
        while drain.unless_begun(job.due()).await.is_some() {
            let began = Instant::now();
            if let Err(error) = job.run(enforce_budgets(&blobs, &view, &drain, Instant::now())).await {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to enforce the budgets of cache rules"
                );
            }
            drain.unless_begun(tokio::time::sleep(began.elapsed() * PAUSE_FACTOR)).await;
        }
    });
}
