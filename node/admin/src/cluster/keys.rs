//! The sealing keys on their way between nodes. Whoever asks is a member, by its certificate and its record: it has been
//! trusted with them before.
//!
//! Invariant: a node that was removed gets no key that was made because of it, whichever node it asks: one takes such a key
//! only after it has applied the removal, and gives none without a look at the record.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Secret, causes};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_service::ServiceError;
use flotilla_state::{Authority, View};
use flotilla_storage::{ExportedKeys, Keyring, KeyringError};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::timeout};

use super::Cluster;
use crate::authorities::PURPOSE;

/// A file is written and synced.
const DEADLINE: Duration = Duration::from_secs(5);

/// Between two rounds of asking for a key that nobody gave.
const RETRY: Duration = Duration::from_secs(5);

/// How long a node that missed only the end of an old key may keep it.
const COMPARE_EVERY: Duration = Duration::from_secs(600);

/// Changes another node's keyring.
pub struct ChangeKeys;

impl Protocol for ChangeKeys {
    const KIND: Kind = Kind(0x0302);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = DEADLINE;
    type Request = KeyChange;
    type Response = ();
}

/// Asks for the keys of another node: this one was away when they changed.
pub struct AskKeys;

impl Protocol for AskKeys {
    const KIND: Kind = Kind(0x0303);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = DEADLINE;
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = ExportedKeys;
}

#[derive(Clone, Serialize, Deserialize)]
pub enum KeyChange {
    Add { id: u32, key: [u8; 32] },
    SealWith { id: u32 },
    DropBefore { id: u32 },
}

impl Serve<ChangeKeys> for Cluster {
    async fn serve(self: Arc<Self>, from: Peer, change: KeyChange, _: ByteStream) -> Result<Answer<()>, Fault> {
        tracing::info!(from = %from.node, change = change.name(), "the keyring changes");
        self.change_own_keys(change).await.map_err(|error| Fault::failed(&error))?;
        Ok(Answer::head(()))
    }
}

impl Serve<AskKeys> for Cluster {
    async fn serve(self: Arc<Self>, from: Peer, (): (), _: ByteStream) -> Result<Answer<ExportedKeys>, Fault> {
        let keys = self.authorities.keys_for(from.node).map_err(|refusal| Fault::failed(&refusal))?;
        tracing::info!(from = %from.node, "a node takes the keys");
        Ok(Answer::head(keys))
    }
}

impl Cluster {
    /// All at once; returns those that did it.
    pub(super) async fn change_keys(&self, nodes: &[NodeId], change: &KeyChange) -> Vec<NodeId> {
        let mut asked = JoinSet::new();
        for node in nodes.iter().copied() {
            let (peers, change) = (self.peers.clone(), change.clone());
            asked.spawn(async move { (node, peers.call::<ChangeKeys>(node, &change).await) });
        }
        let mut did = Vec::new();
        while let Some(answered) = asked.join_next().await {
            match answered {
                Ok((node, Ok(_))) => did.push(node),
                Ok((node, Err(error))) => {
                    let error = causes(&error);
                    tracing::warn!(%node, change = change.name(), error, "a node did not change its keyring");
                }
                Err(_) => {}
            }
        }
        did
    }

    pub(super) async fn change_own_keys(&self, change: KeyChange) -> Result<(), ServiceError> {
        let keyring = self.authorities.keyring.clone();
        let changed = self.host.blocking.run(move || change.apply(&keyring)).await;
        changed.map_err(ServiceError::Keyring)
    }

    /// For as long as the node runs: follows the keys of the others when the state shows that this one missed a change, and
    /// now and then, since of an old key's end the state shows nothing.
    pub(super) fn keep_keys(self: &Arc<Self>) {
        let (cluster, drain) = (self.clone(), self.host.tasks.drain());
        self.host.tasks.spawn("keys", async move {
            tokio::select! {
                () = cluster.follow_keys() => {}
                () = drain.begun() => {}
            }
        });
    }

    async fn follow_keys(&self) {
        let mut view = self.view.clone();
        let keyring = &self.authorities.keyring;
        loop {
            match timeout(COMPARE_EVERY, view.wait_until(|view| lacks_key(view, keyring))).await {
                // With the state, which ends with the node.
                Ok(None) => return,
                Ok(Some(_)) | Err(_) => self.follow_others().await,
            }
            if lacks_key(&self.view.load(), keyring) {
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    pub(super) async fn follow_others(&self) {
        for node in self.others() {
            if self.health.load().is_suspect(node) {
                continue;
            }
            let followed = match self.peers.call::<AskKeys>(node, &()).await {
                Ok(answer) => self.follow(answer.head).await.map_err(|error| causes(&error)),
                Err(error) => Err(causes(&error)),
            };
            if let Err(error) = followed {
                tracing::warn!(from = %node, error, "the keys of another node could not be followed");
            }
        }
    }

    /// Those of a node that is behind are of no use: it follows this one.
    async fn follow(&self, keys: ExportedKeys) -> Result<(), ServiceError> {
        let view = self.view.load();
        if !newest(&view).is_some_and(|newest| keys.open(PURPOSE, &newest.key)) {
            return Ok(());
        }
        let keyring = self.authorities.keyring.clone();
        let before = keyring.sealing();
        self.host.blocking.run(move || keyring.follow(&keys)).await.map_err(ServiceError::Keyring)?;
        let sealing = self.authorities.keyring.sealing();
        if sealing != before {
            tracing::info!(key = sealing, "the cluster's new key was taken over");
        }
        Ok(())
    }
}

fn newest(view: &View) -> Option<&Authority> {
    view.cluster.trusted().max_by_key(|authority| authority.id)
}

/// The newest authority is sealed with the newest key there is, or one before it while that is on its way.
fn lacks_key(view: &View, keyring: &Keyring) -> bool {
    newest(view)
        .is_some_and(|newest| keyring.sealing() < newest.key.key_id || keyring.open(PURPOSE, &newest.key).is_err())
}

impl KeyChange {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Add { .. } => "add",
            Self::SealWith { .. } => "seal with",
            Self::DropBefore { .. } => "drop older ones",
        }
    }

    fn apply(self, keyring: &Keyring) -> Result<(), KeyringError> {
        match self {
            Self::Add { id, key } => keyring.add(id, &Secret::new(key)),
            Self::SealWith { id } => keyring.seal_with(id),
            Self::DropBefore { id } => keyring.drop_before(id),
        }
    }
}
