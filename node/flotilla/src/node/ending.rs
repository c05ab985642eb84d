//! How a node's life ends, and what it is afterwards.

use std::{net::TcpListener, time::Duration};

use flotilla_api::Server;
use flotilla_base::{Epoch, NodeId};
use flotilla_consensus::{Consensus, Turn};
use flotilla_peer::Refusal;
use flotilla_runtime::{Host, TASKS_DEADLINE};
use flotilla_service::Services;

use super::NodeError;
use crate::{
    PeerPort,
    member::{self, Told},
};

/// What counters and links of the last moment may take; they are known again by the next pull.
const SETTLE_WITHIN: Duration = Duration::from_secs(3);
/// For each thing that a promoted node waits for before it restarts: nobody can change anything until it is back, and new clients
/// wait. Downloads that take longer are cut, and resumed with a range.
const HURRIED: Duration = Duration::from_secs(1);

pub(super) enum End {
    Stopped,
    /// What it is to be from now on its next start makes of it, which comes at once and takes these sockets over.
    Again(Vec<TcpListener>),
    /// The others refuse it under its id: its log is shorter than what it gave its word for, or they count it as lost.
    Rejoin {
        others: Vec<Told>,
        is_lost: bool,
        /// The cluster's, as this node knew it.
        epoch: Epoch,
    },
}

/// A rolled-back disk and a long absence can be mended here; the rest cannot.
pub(super) fn refused_for_good(refusal: Refusal, consensus: &Consensus, node: NodeId) -> Result<End, NodeError> {
    match refusal {
        // It has been decided that those who refuse it count no more.
        _ if consensus.turn() == Some(Turn::Alone) => Ok(End::Again(Vec::new())),
        Refusal::RolledBack | Refusal::Lost => Ok(rejoin(consensus, node, refusal == Refusal::Lost)),
        refusal => Err(NodeError::NotLetIn(refusal)),
    }
}

/// The cluster was parted: this node goes on without the others, or they went on without it.
pub(super) fn after_turn(turn: Turn, consensus: &Consensus, node: NodeId) -> End {
    match turn {
        Turn::Alone => {
            tracing::warn!("restarting, to continue without the others");
            End::Again(Vec::new())
        }
        Turn::LeftBehind { by } => {
            tracing::warn!(%by, "the others continued without this node: it joins them again under a new id");
            rejoin(consensus, node, true)
        }
    }
}

fn rejoin(consensus: &Consensus, node: NodeId, is_lost: bool) -> End {
    let epoch = consensus.view().load().meta.cluster_epoch;
    End::Rejoin { others: member::others(consensus, node), is_lost, epoch }
}

/// A node that is back at once keeps its ports open; any other gives its clients time to go elsewhere.
pub(super) async fn close_doors(server: &Server, outcome: &mut Result<End, NodeError>) {
    if let Ok(End::Again(sockets)) = outcome {
        *sockets = server.hand_over(HURRIED).await;
    } else {
        server.drain().await;
    }
}

/// What comes after the doors are closed. Whether all tasks ended in time.
pub(super) async fn end(host: &Host, services: &Services, consensus: &Consensus, port: Option<&PeerPort>) -> bool {
    let patience = if consensus.turn() == Some(Turn::Alone) { HURRIED } else { TASKS_DEADLINE };
    // Fills that nobody follows end now. Links and counters are changes: they go while changes are still taken.
    host.tasks.begin_drain();
    // Without a majority they are taken by nobody.
    let _ = tokio::time::timeout(SETTLE_WITHIN.min(patience), services.pull.settle()).await;
    // Hands over, for which it needs the others.
    consensus.stop().await;
    services.audit.flush().await;
    if let Some(port) = port {
        // What others follow here goes on for a while; so does what they read.
        let _ = tokio::time::timeout(patience, services.pull.until_free()).await;
        port.close().await;
    }
    host.tasks.finish(patience).await
}
