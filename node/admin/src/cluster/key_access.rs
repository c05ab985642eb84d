//! Collects the external keys that each node cannot use. The nodes' credentials and routes to the key service may
//! differ, and a copy is worthless to a node that cannot decrypt it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{NodeId, store::StoreError};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_registry::kms::{KeyId, KeyManager, KmsKey};
use flotilla_runtime::ByteStream;
use flotilla_state::{Protection, View};
use futures_util::future::join_all;

use super::{NodeView, Reports};

/// Asks a node for the external keys that it fails to renew.
pub(super) struct GetFailingKeys;

impl Protocol for GetFailingKeys {
    const KIND: Kind = Kind(0x030A);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = BTreeSet<KeyId>;
}

impl Serve<GetFailingKeys> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<BTreeSet<KeyId>>, Fault> {
        Ok(Answer::head(self.own_failing_keys()))
    }
}

/// The keys that fail on each node. A key that its owner has closed says nothing about a node, and is left out.
#[derive(Default)]
pub(super) struct KeyAccess {
    failing: BTreeMap<NodeId, BTreeSet<KeyId>>,
    /// The nodes that have sent their report, but no answer about their keys.
    pub unheard: BTreeSet<NodeId>,
}

impl KeyAccess {
    /// Returns the nodes that lack one of the blob's keys.
    pub(super) fn locked_out(&self, view: &View, digest: &Digest) -> Result<Vec<NodeId>, StoreError> {
        if self.failing.is_empty() {
            return Ok(Vec::new());
        }
        let Protection::Keys(keys) = view.protection(digest)? else { return Ok(Vec::new()) };
        let locked_out = self.failing.iter().filter(|(_, failing)| keys.iter().any(|key| failing.contains(&key.id)));
        Ok(locked_out.map(|(node, _)| *node).collect())
    }

    /// Returns a warning for each node that lacks more keys than `own`, which reports its keys with the causes.
    pub(super) fn warnings(&self, nodes: &[NodeView], own: NodeId) -> Vec<String> {
        let lacks_more =
            |keys: &BTreeSet<KeyId>| self.failing.get(&own).is_none_or(|reported| !keys.is_subset(reported));
        let affected = nodes.iter().filter(|node| self.failing.get(&node.record.id).is_some_and(lacks_more));
        let text = "cannot use a KMS key; run `flotilla status` against it for the cause";
        affected.map(|node| format!("node '{}' {text}", node.record.name)).collect()
    }
}

impl Reports {
    fn own_failing_keys(&self) -> BTreeSet<KeyId> {
        self.keys
            .renewal_problems()
            .into_iter()
            .map(|(key, _)| key)
            .filter(|key| !self.keys.is_closed_by_owner(*key))
            .collect()
    }

    /// Asks those of `nodes` that have sent their report.
    pub(super) async fn key_access(&self, nodes: &[NodeView]) -> KeyAccess {
        let mut access = KeyAccess::default();
        if self.view.load().documents.all::<KmsKey>().all(|(_, key)| key.manager != KeyManager::External) {
            return access;
        }
        let others = nodes.iter().filter(|node| node.record.id != self.node && matches!(node.report, Some(Ok(_))));
        let ask = async |node: NodeId| (node, self.peers.call::<GetFailingKeys>(node, &()).await);
        access.failing.insert(self.node, self.own_failing_keys());
        for (node, answer) in join_all(others.map(|node| ask(node.record.id))).await {
            match answer {
                Ok(answer) => drop(access.failing.insert(node, answer.head)),
                // A node of 0.3.0 or older cannot tell.
                Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => {}
                Err(_) => access.unheard.extend([node]),
            }
        }
        access.failing.retain(|_, keys| !keys.is_empty());
        access
    }
}
