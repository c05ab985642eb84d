use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time at which each member last answered an append or a snapshot from this node. The leader uses it to detect
/// unresponsive members. Clones share the same data.
#[derive(Clone, Default)]
pub(crate) struct MemberContacts(Arc<Mutex<Contacts>>);

#[derive(Default)]
struct Contacts {
    heard: BTreeMap<NodeId, Instant>,
    /// The members that can take no entries until a snapshot has reached them. They count as silent meanwhile.
    awaiting_snapshot: BTreeSet<NodeId>,
    /// The members whose latest append has failed, however long ago that was.
    failing: BTreeSet<NodeId>,
}

impl MemberContacts {
    /// Records an answer. `is_empty` says that the request had neither entries nor a snapshot.
    pub(crate) fn record(&self, node: NodeId, is_empty: bool) {
        let mut contacts = self.0.lock();
        if !is_empty || !contacts.awaiting_snapshot.contains(&node) {
            contacts.awaiting_snapshot.remove(&node);
            contacts.heard.insert(node, Instant::now());
        }
    }

    pub(crate) fn set_failing(&self, node: NodeId, is_failing: bool) {
        let failing = &mut self.0.lock().failing;
        let _changed = if is_failing { failing.insert(node) } else { failing.remove(&node) };
    }

    pub(crate) fn is_failing(&self, node: NodeId) -> bool {
        self.0.lock().failing.contains(&node)
    }

    pub(crate) fn begin_snapshot(&self, node: NodeId) {
        self.0.lock().awaiting_snapshot.insert(node);
    }

    pub(crate) fn awaits_snapshot(&self, node: NodeId) -> bool {
        self.0.lock().awaiting_snapshot.contains(&node)
    }

    /// Returns the time since `node` was last heard from. Silence before `begin` is not counted.
    pub(crate) fn silent_for(&self, node: NodeId, begin: Instant) -> Duration {
        self.0.lock().heard.get(&node).copied().unwrap_or(begin).max(begin).elapsed()
    }

    pub(crate) fn has_answered_since(&self, node: NodeId, since: Instant) -> bool {
        self.0.lock().heard.get(&node).is_some_and(|heard| *heard > since)
    }

    /// Removes the nodes that are no longer members.
    pub(crate) fn retain(&self, mut is_member: impl FnMut(NodeId) -> bool) {
        let mut contacts = self.0.lock();
        contacts.heard.retain(|node, _| is_member(*node));
        contacts.awaiting_snapshot.retain(|node| is_member(*node));
        contacts.failing.retain(|node| is_member(*node));
    }
}
