//! Shuts a node down, and decides whether the process then exits or restarts.

use std::{net::TcpListener, time::Duration};

use flotilla_consensus::{Consensus, RestartReason};
use flotilla_peer::PeerRefusal;
use flotilla_runtime::{Host, TASKS_DEADLINE};
use flotilla_server::Server;
use flotilla_service::Services;
use futures_util::future::OptionFuture;

use super::NodeError;
use crate::{PeerPort, StartError, assemble::peer_port::Refusals, member::Rejoin};

/// How long shutdown waits to save what recent pulls have recorded: usage counters, and links. If these writes are
/// lost, the next pull recreates them.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of each shutdown step when this node restarts for a promotion or a rejoin, or after a disk error.
///
/// It is short, because new clients wait until the node is back. Slower downloads are cut off, and
/// clients resume them with a range request.
const FAST_RESTART_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) enum StopOutcome {
    Stopped,
    /// Restart immediately, to complete a promotion or a rejoin, or to recover from a disk error. The listening sockets
    /// stay open for the new process.
    Restart(Vec<TcpListener>),
}

/// Waits until this process can no longer continue. A node that must rejoin first gets its new state, and serves
/// meanwhile.
///
/// # Errors
/// Fails if the cluster has removed this node, or refuses to admit it again.
pub(super) async fn until_restart(
    consensus: &Consensus,
    member: Option<(&PeerPort, &Rejoin)>,
) -> Result<StopOutcome, NodeError> {
    let refusals = member.map(|(port, _)| port.refusals());
    tokio::select! {
        Some(()) = OptionFuture::from(refusals.as_ref().map(Refusals::wait)) => {}
        _ = consensus.restart_required() => {}
    }
    match (consensus.restart_reason(), refusals.and_then(|refusals| refusals.current()), member) {
        // The promoted node continues without the nodes that refuse it.
        (Some(RestartReason::Promoted), ..) => tracing::warn!("restarting, to continue without the others"),
        (_, Some(PeerRefusal::Removed), _) => return Err(NodeError::NotAdmitted(PeerRefusal::Removed)),
        (Some(RestartReason::DiskError), ..) | (.., None) => {
            tracing::warn!("restarting, to open the log and the state again after a disk error");
        }
        // The next start fails, and tells the operator what to choose between.
        _ if consensus.is_forked() => {}
        (.., Some((port, rejoin))) => match rejoin.prepare(&port.refusals()).await {
            Ok(()) => tracing::warn!("restarting, to continue with the cluster's state"),
            Err(error) => return Err(StartError::from(error).into()),
        },
    }
    Ok(StopOutcome::Restart(Vec::new()))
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
    let is_urgent = consensus.restart_reason().is_some();
    let step_timeout = if is_urgent { FAST_RESTART_TIMEOUT } else { TASKS_DEADLINE };
    // Ask all tasks to finish. This ends the fills that no client is reading. Consensus keeps running for now, because
    // recent pulls may still have to be recorded in the replicated state.
    host.tasks.begin_drain();
    // Use a timeout, because without a majority the pending writes can never be committed.
    let _ = tokio::time::timeout(FLUSH_TIMEOUT.min(step_timeout), services.pull.finish_pending_writes()).await;
    // Stop consensus before closing the peer port, because handing over leadership needs the other nodes.
    consensus.stop().await;
    // A hung disk must not keep the node from stopping.
    let _ = tokio::time::timeout(step_timeout, services.audit.close()).await;
    if let Some(port) = port {
        // Give other nodes time to finish reading blobs from this node, including those of running fills.
        let _ = tokio::time::timeout(step_timeout, services.pull.until_free()).await;
        port.close().await;
    }
    host.tasks.finish(step_timeout).await
}
