//! Treats a clean shutdown as maintenance. For a limited time the cluster does not declare the node lost, does not take
//! away its vote, and does not repair its replicas.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_consensus::Consensus;
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Backoff, Host};
use flotilla_state::{Op, View};
use tokio::time::{sleep, timeout};

/// How long maintenance lasts after a clean shutdown: enough for a restart, an upgrade or a disk replacement.
const MAINTENANCE_WINDOW: Duration = Duration::from_secs(15 * 60);
/// How long a stopping node waits for the cluster to record that it is in maintenance. Without a majority that cannot
/// succeed, so the wait is short.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };

/// Puts this node into maintenance, unless it is the only node or an operator has already set a longer window.
pub(crate) async fn begin(host: &Host, consensus: &Consensus, node: NodeId) {
    let (view, until) = (consensus.view().load(), cautious_time(host, consensus).plus(MAINTENANCE_WINDOW));
    if view.cluster.present().count() <= 1
        || maintenance_until(&view, node).is_some_and(|maintenance_until| maintenance_until >= until)
    {
        return;
    }
    let (by, op) = (PrincipalArn::system(), Op::SetMaintenance { node, until: Some(until) });
    let proposal = timeout(PROPOSE_TIMEOUT, consensus.propose(&by, None, op));
    if !matches!(proposal.await, Ok(Ok(_))) {
        tracing::info!("failed to record maintenance for this node before shutdown");
    }
}

/// Spawns a task that takes this node out of the maintenance mode that [`begin`] set at the last shutdown.
///
/// Maintenance that an operator set is left alone. It is recognized in two ways:
/// - It ends more than `MAINTENANCE_WINDOW` from now. `begin` never sets such a late end.
/// - Its end time changes while the task runs.
pub(crate) fn end(host: &Host, consensus: &Arc<Consensus>, node: NodeId) {
    let latest_own = host.clock.now().plus(MAINTENANCE_WINDOW);
    let (consensus, drain) = (consensus.clone(), host.tasks.drain());
    host.tasks.spawn("back", async move {
        let work = async {
            // The proposal of a node that stopped without a majority is committed only after the restart.
            while consensus.read_barrier().await.is_err() {
                sleep(RETRY.first).await;
            }
            let window = maintenance_until(&consensus.view().load(), node);
            let Some(own_window) = window.filter(|until| *until <= latest_own) else { return };
            let mut pause = RETRY.first;
            while maintenance_until(&consensus.view().load(), node) == Some(own_window) {
                let op = Op::SetMaintenance { node, until: None };
                if let Err(error) = consensus.propose(&PrincipalArn::system(), None, op).await {
                    tracing::debug!(%error, "failed to end this node's maintenance; retrying");
                    sleep(pause).await;
                    pause = RETRY.next(pause);
                }
            }
        };
        tokio::select! {
            () = work => {}
            () = drain.begun() => {}
        }
    });
}

/// Returns the time on this node's clock, but none that is later than the cluster's. A clock that is ahead would excuse
/// the node for too long, and its window would pass for an operator's once the clock is corrected.
fn cautious_time(host: &Host, consensus: &Consensus) -> Timestamp {
    let now = host.clock.now();
    match consensus.status().clock_offset_ms {
        Some(offset) => Timestamp(now.0.saturating_sub(u64::try_from(offset).unwrap_or(0))),
        None => now.min(consensus.view().load().meta.time),
    }
}

fn maintenance_until(view: &View, node: NodeId) -> Option<Timestamp> {
    view.cluster.get(node)?.member.as_ref()?.maintenance_until
}
