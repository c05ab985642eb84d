//! Shuts a node down, and decides whether the process then exits, restarts or rejoins.

use std::{net::TcpListener, time::Duration};

use flotilla_api::Server;
use flotilla_base::{Epoch, NodeId};
use flotilla_consensus::{Consensus, RestartReason};
use flotilla_peer::PeerRefusal;
use flotilla_runtime::{Host, TASKS_DEADLINE};
use flotilla_service::Services;

use super::NodeError;
use crate::{
    PeerPort,
    member::{self, SeedPeer},
};

/// How long shutdown waits to save what recent pulls have recorded: usage counters, and links. If these writes are
/// lost, the next pull recreates them.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of each shutdown step when this node restarts for a promotion or after a disk error.
///
/// It is short, because the node accepts no changes until it is back. Slower downloads are cut off, and
/// clients resume them with a range request.
const FAST_RESTART_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) enum StopOutcome {
    Stopped,
    /// Restart immediately, to complete a promotion or to recover from a disk error. The listening sockets stay open
    /// for the new process.
    Restart(Vec<TcpListener>),
    /// Rejoin under a new id, because the other nodes refuse the current one. Either this node's log lacks entries that
    /// it had acknowledged, or the node was declared lost.
    Rejoin {
        others: Vec<SeedPeer>,
        is_lost: bool,
        /// The last cluster epoch that this node knew. Each forced promotion raises the epoch.
        epoch: Epoch,
    },
}

/// Decides what this node does when the other nodes permanently refuse it:
/// - If it has just taken over the cluster, it restarts.
/// - If its disk was rolled back, or the cluster has declared it lost, it rejoins under a new id.
/// - Otherwise it stops with an error.
pub(super) fn after_refusal(
    refusal: PeerRefusal,
    consensus: &Consensus,
    node: NodeId,
) -> Result<StopOutcome, NodeError> {
    match refusal {
        // An operator has chosen this node to take over the cluster after a disaster. It continues without the nodes
        // that refuse it, so the refusal does not matter. Restart to complete the takeover.
        _ if consensus.restart_reason() == Some(RestartReason::Promoted) => Ok(StopOutcome::Restart(Vec::new())),
        PeerRefusal::RolledBack | PeerRefusal::Lost => Ok(rejoin(consensus, node, refusal == PeerRefusal::Lost)),
        refusal => Err(NodeError::NotAdmitted(refusal)),
    }
}

/// Decides what this node does when consensus asks for a restart. A node that a promotion has left behind joins the
/// cluster again under a new id.
pub(super) fn after_restart_request(restart_reason: RestartReason, consensus: &Consensus, node: NodeId) -> StopOutcome {
    match restart_reason {
        RestartReason::Promoted => {
            tracing::warn!("restarting, to continue without the others");
            StopOutcome::Restart(Vec::new())
        }
        RestartReason::DiskError => {
            tracing::warn!("restarting, to open the log and the state again after a disk error");
            StopOutcome::Restart(Vec::new())
        }
        RestartReason::LeftBehind { by } => {
            tracing::warn!(%by, "the others continued without this node: it joins them again under a new id");
            rejoin(consensus, node, true)
        }
    }
}

fn rejoin(consensus: &Consensus, node: NodeId, is_lost: bool) -> StopOutcome {
    // The next start fails, and tells the operator what to choose between.
    if consensus.is_forked() {
        return StopOutcome::Restart(Vec::new());
    }
    let epoch = consensus.view().load().meta.cluster_epoch;
    StopOutcome::Rejoin { others: member::others(consensus, node), is_lost, epoch }
}

/// Stops the HTTP listeners.
///
/// If the node is about to restart, the sockets stay open and are stored in `outcome` for the next run. Otherwise the
/// server shuts down gradually, so that clients have time to move to other nodes.
pub(super) async fn close_listeners(server: &Server, outcome: &mut Result<StopOutcome, NodeError>) {
    if let Ok(StopOutcome::Restart(sockets)) = outcome {
        *sockets = server.hand_over(FAST_RESTART_TIMEOUT).await;
    } else {
        server.drain().await;
    }
}

/// Stops the services, consensus, the peer port and the tasks, after the HTTP listeners are closed. Returns whether all
/// tasks finished in time.
pub(super) async fn shut_down(
    host: &Host,
    services: &Services,
    consensus: &Consensus,
    port: Option<&PeerPort>,
) -> bool {
    let is_urgent = matches!(consensus.restart_reason(), Some(RestartReason::Promoted | RestartReason::DiskError));
    let step_timeout = if is_urgent { FAST_RESTART_TIMEOUT } else { TASKS_DEADLINE };
    // Ask all tasks to finish. This ends the fills that no client is reading. Consensus keeps running for now, because
    // recent pulls may still have to be recorded in the replicated state.
    host.tasks.begin_drain();
    // Use a timeout, because without a majority the pending writes can never be committed.
    let _ = tokio::time::timeout(FLUSH_TIMEOUT.min(step_timeout), services.pull.finish_pending_writes()).await;
    // Stop consensus before closing the peer port, because handing over leadership needs the other nodes.
    consensus.stop().await;
    services.audit.flush().await;
    if let Some(port) = port {
        // Give other nodes time to finish reading blobs from this node, including those of running fills.
        let _ = tokio::time::timeout(step_timeout, services.pull.until_free()).await;
        port.close().await;
    }
    host.tasks.finish(step_timeout).await
}
