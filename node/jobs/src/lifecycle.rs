//! Runs the lifecycle policies on the leader, once an hour. The policies themselves are evaluated in `service`.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::Host;
use flotilla_service::Lifecycle;

use crate::{RaftGroup, leader_ticker::LeaderTicker};

/// How often lifecycle policies are evaluated. Hourly is enough: policies measure age in days, and AWS takes up to a
/// day to apply them.
const RUN_INTERVAL: Duration = Duration::from_secs(3600);

/// Starts the job that applies the lifecycle policies while this node is the leader. If the leader changes during a
/// run, the new leader does the remaining work.
pub fn spawn_lifecycle_job(host: &Host, group: Arc<dyn RaftGroup>, lifecycle: Arc<Lifecycle>) {
    let ticker = LeaderTicker::new(host, group, RUN_INTERVAL);
    host.tasks.spawn("lifecycle", async move {
        while ticker.next().await {
            let outcome = tokio::select! {
                () = ticker.stopped() => return,
                outcome = lifecycle.run_all() => outcome,
            };
            if let Err(error) = outcome {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to apply the lifecycle policies");
            }
        }
    });
}
