//! Runs the warming jobs, which fetch lists of images into the cache in advance. They run on the leader, so that only
//! one node works on a job at a time. The work itself is implemented in `service`.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::{Host, Period, Periodic};
use flotilla_service::BackgroundWarmer;

use crate::{RaftGroup, leader::spawn_leader_job};

/// The pause between two rounds of work on the warming jobs. Fills that have started continue during it.
const STEP_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the background task that fetches the images of warming jobs into the cache. It runs until the node stops, but
/// works only while this node is the leader. A new leader continues any unfinished jobs.
pub fn spawn_warming_job(host: &Host, group: Arc<dyn RaftGroup>, warmings: Arc<BackgroundWarmer>) {
    spawn_leader_job(host, group, "warming", (host.clone(), warmings), |(host, warmings)| async move {
        let mut job = Periodic::begin(&host, "warming", Period::of(STEP_INTERVAL));
        loop {
            job.due().await;
            if let Err(error) = job.run(warmings.work()).await {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to run a warming job");
            }
        }
    });
}
