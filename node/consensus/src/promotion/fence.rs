//! Takes this node out of its Raft group after a forced promotion, in which one node takes over the cluster. The
//! process must then restart, and this module reports the reason. See `docs/protocols.md#losing-the-majority`.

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
    /// Node `by` reported that the cluster has continued without this node after a forced promotion. This node can
    /// rejoin under a new id.
    LeftBehind { by: NodeId },
}

/// The reason for halting a node when the cluster has continued without it after a forced promotion.
#[derive(Debug, thiserror::Error)]
#[error("node {0} continued the cluster without this node, which will rejoin as a new node")]
struct LeftBehind(NodeId);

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

    /// Halts this node if `error` shows that the cluster has continued without it, as reported by the node `from`.
    pub(crate) fn check_error(&self, from: NodeId, error: &PeerError) {
        if error.fault() == Some(FaultKind::Fenced) {
            self.left_behind(from);
        }
    }

    /// Halts this node, because the cluster has continued without it. The node acknowledges no more changes (invariant
    /// 15 in `docs/invariants.md`), but keeps serving what it has stored.
    ///
    /// Does nothing and returns `false` if this node is still joining the cluster.
    pub(crate) fn left_behind(&self, by: NodeId) -> bool {
        // A node without a record is still joining, and has not been left behind. Its epoch is old only because it has
        // not yet replayed the log up to the latest promotion.
        if self.view.load().cluster.get(self.node).is_none() {
            return false;
        }
        self.halt.set(&LeftBehind(by));
        self.request_restart(RestartReason::LeftBehind { by });
        true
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

    /// Shuts Raft down if the cluster continues without this node, so that it does not help commit entries that the
    /// cluster will discard. Runs until then, or until the node stops.
    pub(crate) async fn run(self, raft: Raft, mut stopping: watch::Receiver<bool>) {
        let stopped = async { stopping.wait_for(|stopping| *stopping).await.is_ok() };
        let reason = tokio::select! {
            _ = stopped => return,
            reason = self.wait() => reason,
        };
        if matches!(reason, RestartReason::LeftBehind { .. }) && raft.shutdown().await.is_err() {
            tracing::warn!("consensus ended with a panic");
        }
    }
}
