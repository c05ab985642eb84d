use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time at which each member last answered an append or a snapshot from this node. The leader uses it to detect
/// unresponsive members. Clones share the same data.
#[derive(Clone, Default)]
pub(crate) struct MemberContacts(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl MemberContacts {
    pub(crate) fn record(&self, node: NodeId) {
        self.0.lock().insert(node, Instant::now());
    }

    /// Returns the time since `node` was last heard from. Silence before `begin` is not counted.
    pub(crate) fn silent_for(&self, node: NodeId, begin: Instant) -> Duration {
        self.0.lock().get(&node).copied().unwrap_or(begin).max(begin).elapsed()
    }

    /// Removes the nodes that are no longer members.
    pub(crate) fn retain(&self, mut is_member: impl FnMut(NodeId) -> bool) {
        self.0.lock().retain(|node, _| is_member(*node));
    }
}
