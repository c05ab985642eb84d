//! Runs the lifecycle policies on the leader, once an hour. The policies themselves are evaluated in `service`.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::{Host, Period, Periodic};
use flotilla_service::Lifecycle;

use crate::{RaftGroup, leader::spawn_leader_job};

/// How often lifecycle policies are evaluated. Hourly is enough: policies measure age in days, and AWS takes up to a
/// day to apply them.
const RUN_INTERVAL: Duration = Duration::from_secs(3600);

/// Starts the job that applies the lifecycle policies while this node is the leader. If the leader changes during a
/// run, the new leader does the remaining work.
pub fn spawn_lifecycle_job(host: &Host, group: Arc<dyn RaftGroup>, lifecycle: Arc<Lifecycle>) {
    spawn_leader_job(host, group, "lifecycle", (host.clone(), lifecycle), |(host, lifecycle)| async move {
        let mut job = Periodic::begin(&host, "lifecycle", Period::of(RUN_INTERVAL));
        loop {
            job.due().await;
            if let Err(error) = job.run(lifecycle.run_all()).await {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to apply the lifecycle policies");
            }
        }
    });
}
