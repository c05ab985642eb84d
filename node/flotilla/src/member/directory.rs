use std::sync::{Arc, OnceLock, Weak};

use flotilla_admin::{IntroducedNodes, node_with_key};
use flotilla_base::NodeId;
use flotilla_consensus::Consensus;
use flotilla_peer::{Departure, Directory, DirectoryEntry};
use flotilla_registry::NodeState;
use flotilla_runtime::{BoxFuture, Published};
use flotilla_state::View;

use super::seed_peers::KnownPeers;

/// Looks up the addresses and keys of other nodes, so that this node can connect to them.
///
/// They normally come from the replicated state. But a node that has just joined has an incomplete or outdated copy of
/// that state. Until its copy lists the node itself, it prefers `seeds`. A node that was away also finds the nodes
/// that have joined or moved meanwhile, in `seeds` or `introduced`.
pub(crate) struct MemberDirectory {
    node: NodeId,
    view: Published<View>,
    seeds: KnownPeers,
    introduced: IntroducedNodes,
    consensus: Arc<OnceLock<Weak<Consensus>>>,
}

impl MemberDirectory {
    /// Creates the directory. `consensus` is filled in later, once consensus has started.
    pub(crate) fn new(
        node: NodeId,
        view: Published<View>,
        seeds: KnownPeers,
        introduced: IntroducedNodes,
        consensus: Arc<OnceLock<Weak<Consensus>>>,
    ) -> Self {
        Self { node, view, seeds, introduced, consensus }
    }

    fn seeds(&self, node: NodeId) -> Option<DirectoryEntry> {
        let seeds = self.seeds.read();
        let seed = seeds.iter().find(|seed| seed.node == node)?;
        Some(DirectoryEntry { addresses: seed.addresses.clone(), spki: seed.spki, gone: None })
    }
}

impl Directory for MemberDirectory {
    fn lookup(&self, node: NodeId) -> Option<DirectoryEntry> {
        let view = self.view.load();
        if view.cluster.get(self.node).is_none()
            && let Some(known) = self.seeds(node)
        {
            return Some(known);
        }
        let introduced = self.introduced.get(node);
        let Some(known) = view.cluster.get(node) else {
            let introduced =
                introduced.map(|it| DirectoryEntry { addresses: it.peer_addresses, spki: it.spki, gone: None });
            return self.seeds(node).or(introduced);
        };
        // A node that started out standalone has no `member` data until it announces its addresses. It cannot be
        // contacted before then.
        let member = known.member.as_ref()?;
        let gone = match known.record.state {
            NodeState::Lost if view.cluster.may_resume(node) => None,
            NodeState::Lost => Some(Departure::Lost),
            // A copy of the node's folder may have rejoined, which must not lock out the original.
            NodeState::Removed if node_with_key(&view, &member.spki).is_some() => Some(Departure::Lost),
            NodeState::Removed => Some(Departure::Removed),
            NodeState::Joining | NodeState::Active | NodeState::Draining => None,
        };
        // The recorded addresses come first, because a copy of the node's folder may have introduced itself.
        let moved =
            introduced.into_iter().flat_map(|it| it.peer_addresses).filter(|it| !member.peer_addresses.contains(it));
        Some(DirectoryEntry {
            addresses: member.peer_addresses.iter().cloned().chain(moved).collect(),
            spki: member.spki,
            gone,
        })
    }

    fn expects_key(&self, spki: &[u8; 32]) -> bool {
        let view = self.view.load();
        let mut expected = view.cluster.present().chain(view.cluster.missing());
        node_with_key(&view, spki).is_some_and(|owner| expected.any(|node| node.id() == owner))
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
