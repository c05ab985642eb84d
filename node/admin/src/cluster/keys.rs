//! Distributes the cluster's encryption keys between nodes. Every member may have these keys, and the `peer` crate has
//! already verified that the requester is a member.
//!
//! Invariant: if the keys are rotated because a node was removed, that node never gets the new key. Two rules ensure
//! this:
//! - A node encrypts with the new key, or hands it out, only after it has applied the removal. It may fetch the key
//!   earlier, so that it can decrypt the entries that follow.
//! - Before a node hands out keys, it checks that the requester is still a member.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::{NodeId, Secret, causes};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::{ByteStream, Period, Periodic};
use flotilla_service::ServiceError;
use flotilla_state::{Authority, View};
use flotilla_storage::{ExportedKeys, Keyring, KeyringError};
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::Instant};

use super::Rotation;
use crate::authorities::PURPOSE;

/// Timeout of a keyring request, which has to write and sync a file.
const DEADLINE: Duration = Duration::from_secs(5);

/// The pause between attempts to get a missing key from the other nodes.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long a node may encrypt with a key that the state does not show, before it gives that key to all others.
const ROTATION_TIME: Duration = Duration::from_secs(7);

/// The comparisons that follow a missed rotation at that interval. The job's own retries are further apart.
const CATCH_UP_ATTEMPTS: usize = 3;

/// How often this node compares its keyring with those of the other nodes. The comparison catches up on missed changes.
/// If this node missed the request to drop an old key, it keeps that key for at most this long, or twice as long
/// in a large cluster, where the change may have to pass through a voter.
const SYNC_INTERVAL: Duration = Duration::from_secs(600);

/// Peer request that changes a node's keyring.
pub struct ChangeKeys;

impl Protocol for ChangeKeys {
    const KIND: Kind = Kind(0x0302);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = DEADLINE;
    type Request = KeyChange;
    type Response = ();
}

/// Peer request for another node's keys, sent by a node that missed a rotation.
pub struct GetKeys;

impl Protocol for GetKeys {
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
    EncryptWith { id: u32 },
    DropBefore { id: u32 },
}

impl Serve<ChangeKeys> for Rotation {
    async fn serve(self: Arc<Self>, from: Peer, change: KeyChange, _: ByteStream) -> Result<Answer<()>, Fault> {
        tracing::info!(from = %from.node, change = change.name(), "changing the keyring at another node's request");
        self.change_own_keys(change).await.map_err(|error| Fault::failed(&error))?;
        Ok(Answer::head(()))
    }
}

impl Serve<GetKeys> for Rotation {
    async fn serve(self: Arc<Self>, from: Peer, (): (), _: ByteStream) -> Result<Answer<ExportedKeys>, Fault> {
        let keys = self.authorities.keys_for(from.node).await.map_err(|refusal| Fault::failed(&refusal))?;
        tracing::info!(from = %from.node, "sending the cluster keys to another node");
        Ok(Answer::head(keys))
    }
}

impl Rotation {
    /// Sends a keyring change to `nodes` in parallel. Returns the nodes that applied it.
    pub(super) async fn change_keys(&self, nodes: &[NodeId], change: &KeyChange) -> Vec<NodeId> {
        let mut calls = JoinSet::new();
        for node in nodes.iter().copied() {
            let (peers, change) = (self.peers.clone(), change.clone());
            calls.spawn(async move { (node, peers.call::<ChangeKeys>(node, &change).await) });
        }
        let mut succeeded = Vec::new();
        while let Some(answered) = calls.join_next().await {
            match answered {
                Ok((node, Ok(_))) => succeeded.push(node),
                Ok((node, Err(error))) => {
                    let error = causes(&error);
                    tracing::warn!(%node, change = change.name(), error, "failed to change the keyring of another node");
                }
                Err(_) => {}
            }
        }
        succeeded
    }

    pub(super) async fn change_own_keys(&self, change: KeyChange) -> Result<(), ServiceError> {
        let keyring = self.authorities.keyring.clone();
        let changed = self.host.blocking.run(move || change.apply(&keyring)).await;
        changed.map_err(ServiceError::Keyring)
    }

    /// Spawns a task that keeps this node's keyring in sync with those of the other nodes.
    ///
    /// The task syncs at once if the replicated state shows that this node lacks a new key. It also syncs periodically,
    /// because the removal of an old key is not visible in that state.
    pub(super) fn spawn_key_sync(self: &Arc<Self>) {
        self.authorities.consensus.keep_keys_ahead(Arc::<Self>::downgrade(self));
        self.host.tasks.spawn_job("keys", self.clone(), |rotation| async move {
            let work = async { tokio::join!(rotation.run_key_sync(), rotation.run_key_sharing()) };
            rotation.host.tasks.drain().unless_begun(work).await;
        });
    }

    async fn run_key_sync(&self) {
        let mut view = self.view.clone();
        let keyring = &self.authorities.keyring;
        let mut job = Periodic::begin(&self.host, "key_sync", Period::of(SYNC_INTERVAL));
        loop {
            let changed = tokio::select! {
                changed = view.wait_until(|view| lacks_key(view, keyring)) => match changed {
                    // No further state updates will come, because the node is stopping.
                    None => return,
                    changed => changed,
                },
                () = job.due() => None,
            };
            match changed {
                Some(view) => {
                    let fetched = newest(&view).map(|it| &it.key).filter(|key| keyring.decrypt(PURPOSE, key).is_ok());
                    let fetched = fetched.map(|key| key.key_id);
                    drop(view);
                    self.catch_up(&mut job, fetched).await;
                }
                None => job.run(self.sync_keys_from_peers(true)).await.unwrap_or(()),
            }
            if lacks_key(&self.view.load(), keyring) {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Shares this node's active key whenever the state does not get to know it. An interrupted rotation or a promotion
    /// can cause that at any time. A rotation that goes well ends within [`ROTATION_TIME`].
    async fn run_key_sharing(&self) {
        let (keyring, mut views) = (&self.authorities.keyring, self.view.clone());
        let (mut shared, mut recipients) = (None, BTreeSet::new());
        let (mut active, mut due_at) = (keyring.active_key_id(), Instant::now());
        loop {
            if keyring.active_key_id() != active {
                (active, due_at) = (keyring.active_key_id(), Instant::now() + ROTATION_TIME);
                recipients.clear();
            }
            let is_due = move |view: &View| {
                let is_unshared = shared != Some(active) && due_at <= Instant::now();
                is_unshared && is_ahead(view, keyring, active) && !lacks_key(view, keyring)
            };
            // A new active key changes no view, so the wait must end now and then.
            match tokio::time::timeout(RETRY_INTERVAL, views.wait_until(is_due)).await.map(|view| view.is_some()) {
                Ok(false) => return,
                Ok(true) if self.share_active_key(&mut recipients).await => shared = Some(active),
                Ok(true) => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(_) => {}
            }
        }
    }

    /// Follows a rotation that this node has missed. A key that it has `fetched` is used at once, because the others
    /// may refuse tokens of the old one. Only they know whether that must be dropped.
    async fn catch_up(&self, job: &mut Periodic, fetched: Option<u32>) {
        let Some(id) = fetched else { return job.run(self.sync_keys_from_peers(false)).await.unwrap_or(()) };
        if let Err(error) = self.change_own_keys(KeyChange::EncryptWith { id }).await {
            tracing::warn!(error = causes(&error), "failed to switch to the new cluster key");
        }
        for _ in 0..CATCH_UP_ATTEMPTS {
            if job.run(self.sync_keys_from_peers(false)).await.is_ok() {
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Gives the other nodes this node's active key, if the state does not know of the rotation that made it. They
    /// could otherwise not decrypt what this node encrypts. Returns `false` until all are among the `recipients`,
    /// because the state does not show a node that was away that it lacks this key.
    async fn share_active_key(&self, recipients: &mut BTreeSet<NodeId>) -> bool {
        if self.proposer.barrier().await.is_err() {
            return false;
        }
        let keys = self.authorities.keyring.export();
        let active = keys.keys.iter().copied().find(|(id, _)| *id == keys.sealing);
        let (view, keyring) = (self.view.load(), &self.authorities.keyring);
        let Some((id, key)) = active.filter(|(id, _)| is_ahead(&view, keyring, *id) && !lacks_key(&view, keyring))
        else {
            return true;
        };
        let mut nodes = self.nodes.others();
        nodes.retain(|node| !recipients.contains(node) && self.health.load().get(*node).is_none_or(|it| !it.suspect));
        recipients.extend(self.change_keys(&nodes, &KeyChange::Add { id, key }).await);
        self.nodes.others().iter().all(|node| recipients.contains(node))
    }

    /// Fails if no other node could be asked, if one did not answer, or if this node still lacks a key.
    pub(super) async fn sync_keys_from_peers(&self, is_routine: bool) -> Result<(), ()> {
        let (mut has_asked, mut has_failed) = (self.nodes.others().is_empty(), false);
        for node in self.nodes.others() {
            // A routine comparison covers only the nodes that this node pings, which include the voters. Otherwise it
            // would connect every pair of nodes in a large cluster.
            if self.health.load().get(node).map_or(is_routine, |peer| peer.suspect) {
                continue;
            }
            has_asked = true;
            let result = match self.peers.call::<GetKeys>(node, &()).await {
                Ok(answer) => self.adopt_keys(answer.head).await.map_err(|error| causes(&error)),
                Err(error) => Err(causes(&error)),
            };
            if let Err(error) = result {
                tracing::warn!(from = %node, error, "failed to sync the keyring from another node");
                has_failed = true;
            }
        }
        if !has_asked || has_failed || lacks_key(&self.view.load(), &self.authorities.keyring) {
            Err(())
        } else {
            Ok(())
        }
    }

    /// Updates this node's keyring with `keys`, which another node sent. Ignores them if they are outdated. In that
    /// case it is the sender that is behind, and it will get the current keys later.
    async fn adopt_keys(&self, mut keys: ExportedKeys) -> Result<(), ServiceError> {
        let view = self.view.load();
        let Some(known) = newest(&view).map(|it| &it.key).filter(|key| keys.can_decrypt(PURPOSE, key)) else {
            return Ok(());
        };
        let keyring = self.authorities.keyring.clone();
        let before = keyring.active_key_id();
        // A key that the state does not show yet may follow a removal that this node has not applied.
        if keys.sealing > known.key_id.max(before) && self.proposer.barrier().await.is_err() {
            keys.sealing = known.key_id;
        }
        // A keyring that is newer than the state's key, and lacks it, comes from a void rotation. An old state looks
        // the same, so catch up first.
        let is_void = |view: &View| lacks_key(view, &keyring) && newest(view).is_some_and(|it| it.key.key_id <= before);
        let replaces = is_void(&view) && {
            self.proposer.barrier().await?;
            let view = self.view.load();
            is_void(&view) && newest(&view).is_some_and(|newest| keys.can_decrypt(PURPOSE, &newest.key))
        };
        let adopt = move || if replaces { keyring.replace_with(&keys) } else { keyring.catch_up_with(&keys) };
        self.host.blocking.run(adopt).await.map_err(ServiceError::Keyring)?;
        let active_key = self.authorities.keyring.active_key_id();
        if active_key != before {
            tracing::info!(key = active_key, "adopted the new cluster key");
        }
        Ok(())
    }
}

fn newest(view: &View) -> Option<&Authority> {
    view.cluster.trusted().max_by_key(|authority| authority.id)
}

/// Returns whether this node missed a rotation of the cluster's encryption key.
///
/// The newest certificate authority shows which key is current. Every rotation creates a new authority, and stores it
/// encrypted with the new key. So this node is out of date if it cannot decrypt that authority, or if it still encrypts
/// with an older key.
fn lacks_key(view: &View, keyring: &Keyring) -> bool {
    newest(view).is_some_and(|newest| {
        keyring.active_key_id() < newest.key.key_id || keyring.decrypt(PURPOSE, &newest.key).is_err()
    })
}

/// Returns whether this node encrypts with the key `id`, although the state knows only an older one. That happens if a
/// rotation was interrupted, or a promotion has voided it.
fn is_ahead(view: &View, keyring: &Keyring, id: u32) -> bool {
    keyring.active_key_id() == id && newest(view).is_some_and(|newest| newest.key.key_id < id)
}

impl KeyChange {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Add { .. } => "add",
            Self::EncryptWith { .. } => "encrypt with",
            Self::DropBefore { .. } => "drop older keys",
        }
    }

    fn apply(self, keyring: &Keyring) -> Result<(), KeyringError> {
        match self {
            Self::Add { id, key } => keyring.add(id, &Secret::new(key)),
            Self::EncryptWith { id } => keyring.activate(id),
            Self::DropBefore { id } => keyring.drop_before(id),
        }
    }
}
