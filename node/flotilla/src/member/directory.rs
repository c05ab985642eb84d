use std::sync::{Arc, OnceLock, Weak};

use flotilla_base::NodeId;
use flotilla_consensus::Consensus;
use flotilla_peer::{Directory, Gone, Known};
use flotilla_registry::NodeState;
use flotilla_runtime::{BoxFuture, Published};
use flotilla_state::View;

use super::bootstrap::Told;

/// Looks up members for the peer transport. It prefers the seed peers until this node's own record appears in the
/// state, and uses the state from then on. An earlier state predates this node's joining, so it may lack members or
/// have outdated addresses.
pub(crate) struct Members {
    node: NodeId,
    view: Published<View>,
    told: Vec<Told>,
    consensus: Arc<OnceLock<Weak<Consensus>>>,
}

impl Members {
    /// Creates the directory. `consensus` is filled in later, once consensus has started.
    pub(crate) fn new(
        node: NodeId,
        view: Published<View>,
        told: Vec<Told>,
        consensus: Arc<OnceLock<Weak<Consensus>>>,
    ) -> Self {
        Self { node, view, told, consensus }
    }

    fn told(&self, node: NodeId) -> Option<Known> {
        let told = self.told.iter().find(|told| told.node == node)?;
        Some(Known { addresses: told.addresses.clone(), spki: told.spki, gone: None })
    }
}

impl Directory for Members {
    fn lookup(&self, node: NodeId) -> Option<Known> {
        let view = self.view.load();
        if view.cluster.get(self.node).is_none()
            && let Some(known) = self.told(node)
        {
            return Some(known);
        }
        let known = view.cluster.get(node)?;
        // A node that was founded standalone has no member record until it announces its addresses, and cannot be
        // contacted.
        let member = known.member.as_ref()?;
        let gone = match known.record.state {
            NodeState::Lost => Some(Gone::Lost),
            NodeState::Removed => Some(Gone::Removed),
            NodeState::Joining | NodeState::Active | NodeState::Draining => None,
        };
        Some(Known { addresses: member.peer_addresses.clone(), spki: member.spki, gone })
    }

    fn refresh(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(consensus) = self.consensus.get().and_then(Weak::upgrade) {
                // Without a leader the state cannot be refreshed, so keep using the current one.
                let _ = consensus.read_barrier().await;
            }
        })
    }
}
