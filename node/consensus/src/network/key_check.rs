//! Makes a node fetch a cluster key that it has missed before it accepts values that are encrypted with it.
//!
//! A rotation replaces the stored secrets. If the link failed between the entries and the key, the node could check no
//! login until it returned.

use std::sync::{
    OnceLock, Weak,
    atomic::{AtomicU32, Ordering},
};

use flotilla_base::NodeId;
use flotilla_peer::{Fault, FaultKind};
use flotilla_state::{CommandBatch, Op};
use futures_util::future::BoxFuture;
use openraft::EntryPayload;

use crate::{Consensus, types::Entry};

/// The number of unanswered requests for keys after which the log goes on without them. The leader may reach this node
/// without being reachable.
const MAX_ATTEMPTS: u32 = 3;

/// This node's cluster keys.
pub trait ClusterKeys: Send + Sync {
    fn has(&self, id: u32) -> bool;

    /// Adds the newer keys of `node`. Returns `false` if it does not answer.
    fn fetch_from(&self, node: NodeId) -> BoxFuture<'_, bool>;
}

#[derive(Default)]
pub(crate) struct KeyCheck {
    keys: OnceLock<Weak<dyn ClusterKeys>>,
    attempts: AtomicU32,
}

impl Consensus {
    /// Has this node fetch missing keys before it follows the log. Later calls are ignored.
    pub fn keep_keys_ahead(&self, keys: Weak<dyn ClusterKeys>) {
        let _already_set = self.key_check.keys.set(keys);
    }
}

impl KeyCheck {
    pub(super) async fn before_entries(&self, leader: NodeId, entries: &[Entry]) -> Result<(), Fault> {
        self.fetch_if(leader, |keys| entries.iter().flat_map(key_ids).any(|id| !keys.has(id))).await
    }

    /// A snapshot's keys are unknown until it is installed.
    pub(super) async fn before_snapshot(&self, leader: NodeId) -> Result<(), Fault> {
        self.fetch_if(leader, |_| true).await
    }

    async fn fetch_if(&self, leader: NodeId, is_due: impl FnOnce(&dyn ClusterKeys) -> bool) -> Result<(), Fault> {
        let Some(keys) = self.keys.get().and_then(Weak::upgrade).filter(|keys| is_due(&**keys)) else { return Ok(()) };
        // An attempt is counted first, because the leader may give up the request meanwhile.
        if self.attempts.fetch_add(1, Ordering::Relaxed) < MAX_ATTEMPTS && !keys.fetch_from(leader).await {
            return Err(Fault::new(FaultKind::Busy, "this node first needs the leader's cluster keys"));
        }
        self.attempts.store(0, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns the keys of the encrypted values that the entry stores, among those which a rotation replaces.
fn key_ids(entry: &Entry) -> Vec<u32> {
    let EntryPayload::Normal(proposal) = &entry.payload else { return Vec::new() };
    let commands = CommandBatch::decode(&proposal.0).map(|batch| batch.commands).unwrap_or_default();
    let ids = commands.into_iter().flat_map(|command| match command.op {
        Op::PutAccessKey(key) => vec![key.secret.key_id],
        Op::PutSecret { secret, .. } => secret.versions.iter().map(|version| version.value.key_id).collect(),
        Op::PutDocument { mut document, .. } => Vec::from_iter(document.encrypted_mut().map(|it| it.1.key_id)),
        _ => Vec::new(),
    });
    ids.collect()
}
