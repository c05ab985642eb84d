//! Keeps up with the deleted images whose time for a restore has ended. A tick removes only a few of them, and comes
//! once a minute, so the leader proposes further ticks while any are left.

use std::{sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_runtime::{Host, Period, Periodic, Published};
use flotilla_state::{Op, View};
use tokio::time::{Instant, sleep};

use crate::{RaftGroup, leader::spawn_leader_job, run_error::RunError};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a tick, as a multiple of the time that it took. Other changes have the log to themselves meanwhile.
const PAUSE_FACTOR: u32 = 3;

/// Starts the job, which runs until the node stops. It only does work on the leader.
pub fn spawn_expiry_job(host: &Host, group: Arc<dyn RaftGroup>, view: Published<View>) {
    spawn_leader_job(host, group.clone(), "expiry", (host.clone(), group, view), |(host, group, view)| async move {
        let mut job = Periodic::begin(&host, "expiry", Period::of(CHECK_INTERVAL));
        loop {
            match catch_up(&*group, &view).await {
                Ok(true) => job.succeeded(),
                Ok(false) => {}
                Err(error) => tracing::warn!(error = causes(&error), "failed to expire deleted images"),
            }
            sleep(CHECK_INTERVAL).await;
        }
    });
}

/// Returns whether no expired image is left.
async fn catch_up(group: &dyn RaftGroup, view: &Published<View>) -> Result<bool, RunError> {
    // Images that expire later wait for the next run, so that a steady trickle does not cause a tick for each.
    let now = view.load().meta.time;
    let is_behind = |view: &View| view.tables().has_expired_images(now.min(view.meta.time));
    while !group.is_time_in_doubt() && is_behind(&view.load())? {
        let began = Instant::now();
        group.propose(Op::Tick).await?;
        sleep(began.elapsed() * PAUSE_FACTOR).await;
    }
    Ok(!is_behind(&view.load())?)
}
