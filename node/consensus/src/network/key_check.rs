//! Makes a node fetch a cluster key that it has missed before it accepts values that are encrypted with it.
//!
//! A rotation replaces the stored secrets. If the link failed between the entries and the key, the node could check no
//! login until it returned.

use std::{
    sync::{OnceLock, Weak},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_peer::{Fault, FaultKind};
use flotilla_state::{CommandBatch, Op};
use futures_util::future::BoxFuture;
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Consensus, types::Entry};

/// How long this node refuses entries while the leader does not answer its request for keys. The log then goes on
/// without them, because the leader may reach this node without being reachable.
const PATIENCE: Duration = Duration::from_secs(15);

/// This node's cluster keys.
pub trait ClusterKeys: Send + Sync {
    fn has(&self, id: u32) -> bool;

    /// Adds the newer keys of `node`. Returns `false` if it does not answer.
    fn fetch_from(&self, node: NodeId) -> BoxFuture<'_, bool>;
}

#[derive(Default)]
pub(crate) struct KeyCheck {
    keys: OnceLock<Weak<dyn ClusterKeys>>,
    wait: Mutex<Option<Wait>>,
}

/// The times at which the leader has sent entries whose key this node has not got yet.
#[derive(Clone, Copy)]
struct Wait {
    first: Instant,
    latest: Instant,
}

impl Wait {
    /// A pause ends the wait, because the link was down and the leader could not be asked.
    fn is_running(self) -> bool {
        self.latest.elapsed() < PATIENCE
    }
}

impl Consensus {
    /// Has this node fetch missing keys before it follows the log. Later calls are ignored.
    pub fn keep_keys_ahead(&self, keys: Weak<dyn ClusterKeys>) {
        let _already_set = self.key_check.keys.set(keys);
    }

    /// Returns whether this node refuses entries because it cannot ask the leader for their key.
    pub fn is_waiting_for_keys(&self) -> bool {
        self.key_check.wait.lock().is_some_and(|wait| wait.is_running() && wait.first < wait.latest)
    }
}

impl KeyCheck {
    pub(super) async fn before_entries(&self, leader: NodeId, entries: &[Entry]) -> Result<(), Fault> {
        self.fetch_if(leader, |keys| entries.iter().flat_map(key_ids).any(|id| !keys.has(id))).await
    }

    /// A snapshot's keys are unknown until it is installed. Call this before receiving it, so that a refusal is cheap.
    pub(super) async fn before_snapshot(&self, leader: NodeId) -> Result<(), Fault> {
        self.fetch_if(leader, |_| true).await
    }

    async fn fetch_if(&self, leader: NodeId, is_due: impl FnOnce(&dyn ClusterKeys) -> bool) -> Result<(), Fault> {
        let Some(keys) = self.keys.get().and_then(Weak::upgrade).filter(|keys| is_due(&**keys)) else { return Ok(()) };
        if self.continue_wait().elapsed() >= PATIENCE {
            return Ok(());
        }
        if !keys.fetch_from(leader).await {
            return Err(Fault::new(FaultKind::Busy, "this node first needs the leader's cluster keys"));
        }
        *self.wait.lock() = None;
        Ok(())
    }

    /// Continues the running wait or begins one, and returns when it began.
    fn continue_wait(&self) -> Instant {
        let (mut wait, latest) = (self.wait.lock(), Instant::now());
        let first = wait.filter(|wait| wait.is_running()).map_or(latest, |wait| wait.first);
        *wait = Some(Wait { first, latest });
        first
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::advance;

    use super::*;

    struct Unreachable;

    impl ClusterKeys for Unreachable {
        fn has(&self, _: u32) -> bool {
            false
        }

        fn fetch_from(&self, _: NodeId) -> BoxFuture<'_, bool> {
            Box::pin(async { false })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_goes_on_without_keys_only_after_a_long_wait_without_pauses() {
        let (check, keys) = (KeyCheck::default(), Arc::new(Unreachable));
        assert!(check.keys.set(Arc::<Unreachable>::downgrade(&keys)).is_ok());
        let (quick, slow) = (Duration::from_millis(1), PATIENCE / 2);
        for pause in [[quick; 10].as_slice(), &[PATIENCE; 3], &[slow]].concat() {
            advance(pause).await;
            assert!(check.before_snapshot(NodeId(1)).await.is_err(), "{pause:?}");
        }
        advance(slow).await;
        assert!(check.before_snapshot(NodeId(1)).await.is_ok());
    }
}
