//! Runs the lifecycle policies on the leader, once an hour. The policies themselves are evaluated in `service`.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::Host;
use flotilla_service::Lifecycle;

use crate::{Govern, rounds::Rounds};

/// How often the policies run. They count in days, and AWS takes up to a day, so an hour is frequent enough.
const EVERY: Duration = Duration::from_secs(3600);

/// Starts the job, which runs until the node stops. The next leader picks up any unfinished work.
pub fn obey_lifecycles(host: &Host, group: Arc<dyn Govern>, lifecycle: Arc<Lifecycle>) {
    let rounds = Rounds::new(host, group, EVERY);
    host.tasks.spawn("lifecycle", async move {
        while rounds.next().await {
            let outcome = tokio::select! {
                () = rounds.ended() => return,
                outcome = lifecycle.run_all() => outcome,
            };
            if let Err(error) = outcome {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to apply the lifecycle policies");
            }
        }
    });
}
