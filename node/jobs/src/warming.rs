//! Runs the background warming jobs on the leader, so that only one node works on a job at a time. The work itself is
//! implemented in `service`.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::Host;
use flotilla_service::Warmings;

use crate::{Govern, rounds::Rounds};

/// The pause between two steps. Fills that have started continue during it.
const EVERY: Duration = Duration::from_secs(2);

/// Starts the job, which runs until the node stops. The next leader picks up any unfinished work.
pub fn fetch_ahead(host: &Host, group: Arc<dyn Govern>, warmings: Arc<Warmings>) {
    let rounds = Rounds::new(host, group, EVERY);
    host.tasks.spawn("warming", async move {
        while rounds.next().await {
            let outcome = tokio::select! {
                () = rounds.ended() => return,
                outcome = warmings.work() => outcome,
            };
            if let Err(error) = outcome {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to run a warming job");
            }
        }
    });
}
