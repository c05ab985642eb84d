//! Stops this node from using its old Raft group once a node has taken over the cluster by force (a forced promotion).
//! The process must then restart, or rejoin first. This module signals the restart and its reason. See
//! `docs/protocols.md#losing-the-majority`.

use std::sync::Arc;

use flotilla_base::NodeId;
use flotilla_peer::{FaultKind, PeerError};
use flotilla_runtime::Published;
use flotilla_state::View;
use tokio::sync::watch;

use crate::{halt::Halt, types::Raft};

/// The reason why the process has to restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartReason {
    /// This node was chosen to take over the cluster in a forced promotion. The next start makes it the only member.
    Promoted,
    /// Another node took over the cluster in a disaster recovery, and this node is no longer a member. It can rejoin
    /// under a new id. `by` is the node that reported this.
    LeftBehind { by: NodeId },
    /// A disk error has halted this node. The next start opens the log and the state anew.
    DiskError,
}

/// The error that halts this node when another node has taken over the cluster without it, in a disaster recovery.
#[derive(Debug, thiserror::Error)]
#[error("the cluster has continued without this node, which serves what it has until it has rejoined")]
pub(crate) struct LeftBehind;

/// Signals that the process must restart because of a disaster recovery. Either this node was chosen to take over the
/// cluster, or another node took over without it. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Fence {
    node: NodeId,
    view: Published<View>,
    halt: Halt,
    reason: Arc<watch::Sender<Option<RestartReason>>>,
}

impl Fence {
    pub(crate) fn new(node: NodeId, view: Published<View>, halt: Halt) -> Self {
        Self { node, view, halt, reason: Arc::default() }
    }

    /// Checks an error that the node `from` returned. Halts this node if the error says that the cluster has continued
    /// without this node.
    pub(crate) fn check_error(&self, from: NodeId, error: &PeerError) {
        if error.fault() == Some(FaultKind::Fenced) {
            self.left_behind(from);
        }
    }

    /// Halts this node, because the cluster has moved on without it. `by` is the node that reported this. The halted
    /// node acknowledges no more changes (invariant 15 in `docs/invariants.md`), but keeps serving what it has stored.
    ///
    /// Returns whether it halted. A node that is still joining the cluster does not halt.
    pub(crate) fn left_behind(&self, by: NodeId) -> bool {
        // If the replicated state does not list this node yet, the node is still joining. The report is then a false
        // alarm: the node simply has not replayed the log as far as the latest disaster recovery.
        if self.view.load().cluster.get(self.node).is_none() {
            return false;
        }
        self.give_up(by);
        true
    }

    /// Halts this node even if its state does not list it. A voter that has lost its log must not vote.
    pub(crate) fn give_up(&self, by: NodeId) {
        self.halt.set(&LeftBehind);
        self.request_restart(RestartReason::LeftBehind { by });
    }

    pub(crate) fn request_restart(&self, reason: RestartReason) {
        self.reason.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(reason);
            }
            is_first
        });
    }

    pub(crate) fn restart_reason(&self) -> Option<RestartReason> {
        *self.reason.borrow()
    }

    /// Waits until the process has to restart, and returns the reason. Cancel safe.
    pub(crate) async fn wait(&self) -> RestartReason {
        let mut reason = self.reason.subscribe();
        let turned = reason.wait_for(Option::is_some).await.map(|reason| *reason);
        match turned {
            Ok(Some(reason)) => reason,
            // This is unreachable, because `self` holds the sender.
            _ => std::future::pending().await,
        }
    }

    /// Waits until this node learns that the cluster has continued without it, and then shuts Raft down. Otherwise this
    /// node could help commit entries that the cluster will discard.
    ///
    /// If the node stops, or must restart for another reason, this returns without touching Raft.
    pub(crate) async fn run(self, raft: Raft, mut stopping: watch::Receiver<bool>) {
        let stopped = async { stopping.wait_for(|stopping| *stopping).await.is_ok() };
        let reason = tokio::select! {
            _ = stopped => return,
            reason = self.wait() => reason,
        };
        if matches!(reason, RestartReason::LeftBehind { .. }) && raft.try_shutdown().await.is_err() {
            tracing::warn!("consensus ended with a panic");
        }
    }
}
