//! Keeps state time current while nothing else is written, and lets expired rows be deleted.

use std::{sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_registry::access::PrincipalArn;
use flotilla_state::Op;
use openraft::async_runtime::WatchReceiver;
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use crate::{
    Consensus,
    lone_clock::MIN_STEP,
    proposal::{proposal_batcher::PendingOp, writer::LeaderWriter},
    ticker::Ticker,
};

/// The leader records its current time in the replicated state at least this often.
const TICK_INTERVAL: Duration = Duration::from_secs(60);
/// How often the leader looks for a jump of its clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(crate) async fn run(writer: Arc<LeaderWriter>, queue: mpsc::Sender<PendingOp>, stopping: watch::Receiver<bool>) {
    let mut ticker = Ticker::every(CHECK_INTERVAL, stopping);
    let (mut next_tick, mut was_due, mut has_led) = (Instant::now(), false, false);
    // Dropping the receiver of a tick's result would cancel the queued tick.
    let mut _last_tick = None;
    while ticker.tick().await {
        let mut is_minute = Instant::now() >= next_tick;
        if is_minute {
            next_tick = Instant::now() + TICK_INTERVAL;
        }
        let view = writer.view.load();
        if !view.is_founded() || writer.check_leadership(&writer.raft.metrics().borrow_watched()).is_err() {
            continue;
        }
        let reading = writer.read_clock();
        // A node that restarts every minute would otherwise never tick, because it does not lead at its first check.
        is_minute |= !std::mem::replace(&mut has_led, true) && reading.now.since(view.meta.time) >= TICK_INTERVAL;
        let is_due = reading.undoes_step || (reading.certain.is_some() && reading.now.since(view.meta.time) > MIN_STEP);
        drop(view);
        // Only the first check acts at once, because the cluster may be unable to take the step.
        let has_become_due = is_due && !was_due;
        was_due = is_due;
        if reading.certain.is_some() && (is_minute || has_become_due) {
            // An entry without commands records the time, but unlike a tick it deletes nothing.
            tokio::select! {
                _ = writer.write(Vec::new()) => {}
                () = ticker.stopped() => return,
            }
        } else if is_minute && let Ok((tick, answer)) = PendingOp::new(PrincipalArn::system(), None, Op::Tick) {
            // If the queue is full the tick can be dropped, because the queued operations record the time too.
            _last_tick = queue.try_send(tick).ok().map(|()| answer);
        }
    }
}

impl Consensus {
    /// Returns the latest time that is certain to have come, while the only voter doubts its own clock. Nothing may be
    /// deleted for its age by a later time. Returns `None` if there is no doubt.
    pub fn time_in_doubt_after(&self) -> Option<Timestamp> {
        self.leader_client.writer.read_clock().certain
    }
}
