//! Rotates the cluster's encryption key and its certificate authority while the cluster runs.
//!
//! Rotating the encryption key has four steps:
//! 1. The new key is sent to every reachable node, before any node encrypts with it.
//! 2. All secrets in the state are re-encrypted.
//! 3. A new certificate authority is created. This is needed because the existing authority's private key is encrypted
//!    with the old key, and cannot be re-encrypted.
//! 4. The old encryption key is dropped, which invalidates all tokens made with it. Someone who has stolen the old key
//!    can then no longer use it to sign in.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Secret, causes};
use flotilla_peer::{Health, Peers};
use flotilla_registry::{
    Refusal,
    access::AccessKey,
    document::{DocumentId, Family, HttpAuthority, ProfileStatus, SigningProfile},
    secret,
};
use flotilla_runtime::{Host, Published};
use flotilla_service::{ACCESS_KEY_PURPOSE, Permit, Proposer, ServiceError};
use flotilla_state::{Cluster, Op, View};
use tokio::sync::Semaphore;

use super::{Joining, NodeView, Nodes, keys::KeyChange, report::name_of, run_detached};
use crate::{Authorities, authorities::http_rotation::next_authority, sha256::sha256};

/// Maximum attempts to re-encrypt a value that is being changed concurrently.
const MAX_ATTEMPTS: usize = 4;

/// The longest time that a Raft proposal can stay pending before it succeeds or fails (see `docs/protocols.md#raft`).
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of rows read from the state at a time.
const PAGE_SIZE: usize = 256;

/// The progress of an authority rotation.
#[derive(Clone, Debug)]
pub struct AuthorityRotation {
    /// SHA-256 of the certificate of the newest authority.
    pub fingerprint: [u8; 32],
    /// Names of the nodes that still have a certificate from an older authority, or may have one because they are
    /// unreachable.
    pub nodes_to_renew: Vec<String>,
    pub retired: u64,
}

#[derive(Clone, Debug)]
pub struct KeyRotation {
    pub key_id: u32,
    pub reencrypted: u64,
    /// Names of the nodes that missed part of the rotation: they lack the new key, or still have the old one. They
    /// catch up automatically once they are reachable.
    pub nodes_without: Vec<String>,
}

/// The credentials that a compromised node could have read or created.
#[derive(Clone, Debug, Default)]
pub struct ExposedCredentials {
    /// Names of the secrets.
    pub secrets: Vec<String>,
    /// Ids of the access keys.
    pub access_keys: Vec<String>,
    /// Ids of the join tokens, which have been revoked.
    pub join_tokens: Vec<String>,
    /// Names of the nodes that were waiting for approval to join. Their requests have been refused.
    pub join_requests: Vec<String>,
}

/// The result of removing a node that may be compromised.
pub struct CompromisedRemoval {
    pub node: NodeView,
    pub warnings: Vec<String>,
    /// The result of the key rotation that follows. The node is removed even if the rotation failed.
    pub renewed: Result<(KeyRotation, ExposedCredentials), ServiceError>,
}

/// Replaces the cluster's key and certificate authority, and keeps the nodes' keyrings in sync.
pub struct Rotation {
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) peers: Peers,
    pub(crate) health: Published<Health>,
    pub(crate) authorities: Authorities,
    pub(crate) proposer: Proposer,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) joining: Arc<Joining>,
    /// Allows only one rotation of the cluster key at a time.
    pub(crate) rotating: Semaphore,
}

impl Rotation {
    /// Advances the rotation of the certificate authority by one step:
    /// - If there is only one authority, creates a new one.
    /// - If some nodes still need an older authority, only reports those nodes.
    /// - If all nodes have certificates from the newest authority, retires the older ones.
    ///
    /// # Errors
    /// `NotNow` in a cluster without an authority.
    pub async fn rotate_authority(&self, permit: Permit<'_>) -> Result<AuthorityRotation, ServiceError> {
        self.proposer.barrier().await?;
        let view = self.view.load();
        let mut trusted: Vec<u64> = view.cluster.trusted().map(|authority| authority.id).collect();
        trusted.sort_unstable();
        let Some(newest) = trusted.pop() else {
            return Err(ServiceError::NotNow("no node has a peer port, so there is no authority".to_owned()));
        };
        let mut retired = 0;
        if trusted.is_empty() {
            self.authorities.create().await?;
        } else if self.not_renewed(newest).is_empty() {
            for id in trusted {
                self.proposer.propose(permit, Op::RetireAuthority { id }).await?;
                retired += 1;
            }
        }
        self.authority_rotation(retired)
    }

    /// Rotates the cluster's encryption key. The work continues if the client disconnects.
    ///
    /// # Errors
    /// Fails if the keyring cannot be written or the state cannot be read.
    pub async fn rotate_key(self: &Arc<Self>, permit: Permit<'_>) -> Result<KeyRotation, ServiceError> {
        let (rotation, permit) = (self.clone(), permit.into_owned());
        run_detached(&self.host, "key rotation", async move { rotation.replace_key(permit.as_permit(), false).await })
            .await
    }

    /// Removes a compromised node, and replaces the keys that the node had. The work continues if the client
    /// disconnects. If the work is interrupted, call this again with the same node name.
    ///
    /// # Errors
    /// As [`Nodes::remove`].
    pub async fn remove_compromised(
        self: &Arc<Self>,
        permit: Permit<'_>,
        node: &str,
    ) -> Result<CompromisedRemoval, ServiceError> {
        let (rotation, permit) = (self.clone(), permit.into_owned());
        let node = node.to_owned();
        run_detached(&self.host, "removal", async move {
            let permit = permit.as_permit();
            let (node, mut warnings) = rotation.nodes.remove(permit, &node, true).await?;
            if rotation.joining.bootstrap_secret_file().is_some() {
                let text = "the node can join again with the bootstrap secret: unless you have already replaced that \
                            secret on all other nodes, do so now, and repeat this command";
                warnings.push(text.to_owned());
            }
            if rotation.authorities.http_issuer().is_some() {
                let text = "the node could decrypt the key of the client CA: replace that CA, beginning with \
                            `flotilla ca rotate --clients` even if you had begun before";
                warnings.push(text.to_owned());
            }
            warnings.extend(exposed_profiles(&rotation.view.load()));
            let renewed = rotation.rotate_after_compromise(permit).await;
            if let Err(error) = &renewed {
                let error = causes(error);
                tracing::error!(
                    node = node.record.name,
                    error,
                    "failed to rotate the keys after removing a compromised node"
                );
            }
            Ok(CompromisedRemoval { node, warnings, renewed })
        })
        .await
    }

    /// Invalidates the cluster's own keys and join tokens after a compromised node was removed. Also lists the exposed
    /// credentials that the operator has to replace.
    pub(super) async fn rotate_after_compromise(
        &self,
        permit: Permit<'_>,
    ) -> Result<(KeyRotation, ExposedCredentials), ServiceError> {
        let mut exposed = self.exposed()?;
        self.revoke_pending_joins(permit, &mut exposed).await?;
        let rotation = self.replace_key(permit, true).await?;
        // The node may know the key of the next authority for clients too, so that one must never come into use.
        if next_authority(&self.view.load()).is_some() {
            self.authorities.cancel_http_rotation(permit).await?;
        }
        // Revoke the join tokens a second time. The compromised node may have created one just before its removal, and
        // that token may have been committed only after the first call.
        self.revoke_pending_joins(permit, &mut exposed).await?;
        Ok((rotation, exposed))
    }

    /// Revokes all join tokens and refuses all pending join requests.
    async fn revoke_pending_joins(
        &self,
        permit: Permit<'_>,
        exposed: &mut ExposedCredentials,
    ) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        let view = self.view.load();
        for token in view.tables().join_tokens()? {
            match self.proposer.propose_without_key(permit, Op::RevokeJoinToken { id: token.id.clone() }).await {
                Ok(_) => exposed.join_tokens.push(token.id),
                Err(ServiceError::Refused(Refusal::NoJoinToken)) => {}
                Err(error) => return Err(error),
            }
        }
        for request in view.tables().join_requests()? {
            match self.proposer.propose_without_key(permit, Op::RefuseJoin { spki: request.spki }).await {
                Ok(_) => exposed.join_requests.push(request.name),
                Err(ServiceError::Refused(Refusal::NoJoinRequest)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn replace_key(&self, permit: Permit<'_>, is_compromised: bool) -> Result<KeyRotation, ServiceError> {
        // The result needs no check, because `acquire` fails only on a closed semaphore and this one is never closed.
        let _guard = self.rotating.acquire().await;
        // Without a majority, the nodes on this side of a cut would encrypt with a key that the others lack.
        self.proposer.barrier().await?;
        let (id, key) = self.authorities.keyring.generate_key();
        let key_bytes: [u8; 32] = key.expose().try_into().map_err(|_| ServiceError::Unexpected("a key's length"))?;
        self.change_own_keys(KeyChange::Add { id, key: key_bytes }).await?;
        let others = self.nodes.others();
        let accepted = self.change_keys(&others, &KeyChange::Add { id, key: key_bytes }).await;
        let accepted = self.change_keys(&accepted, &KeyChange::EncryptWith { id }).await;
        self.change_own_keys(KeyChange::EncryptWith { id }).await?;
        let mut reencrypted = self.reencrypt(permit, id).await?;
        if !others.is_empty() {
            // Wait for proposals that are still on their way. Another node may have encrypted a value with the old key
            // just before it switched keys. The second `reencrypt` call below must see that value.
            tokio::time::sleep(PROPOSAL_TIMEOUT).await;
        }
        self.proposer.barrier().await?;
        reencrypted += self.reencrypt(permit, id).await?;
        self.authorities.record_retired_keys().await?;
        let has_authority = self.view.load().cluster.trusted().next().is_some();
        if has_authority {
            self.make_room_for_authority(permit).await?;
            self.authorities.create().await?;
        }
        let nodes = self.nodes.all();
        let mut updated = accepted;
        // Drop the old key only if all nodes have switched to the new one. A node that has not switched still encrypts
        // with the old key, and the others could not decrypt its values. After a compromise, drop the old key
        // regardless, to lock the attacker out.
        if updated.len() == others.len() || is_compromised {
            updated = self.change_keys(&updated, &KeyChange::DropBefore { id }).await;
            self.change_own_keys(KeyChange::DropBefore { id }).await?;
        }
        let without: Vec<NodeId> = others.into_iter().filter(|node| !updated.contains(node)).collect();
        tracing::warn!(key = id, resealed = reencrypted, "rotated the cluster key");
        let nodes_without = without.into_iter().map(|node| name_of(&nodes, node)).collect();
        Ok(KeyRotation { key_id: id, reencrypted, nodes_without })
    }

    /// Retires the oldest authority that no node uses, if no further one would be allowed.
    async fn make_room_for_authority(&self, permit: Permit<'_>) -> Result<(), ServiceError> {
        let cluster = self.view.load().cluster.clone();
        let members = || cluster.nodes.values().filter(|node| cluster.admits(node.id())).flat_map(|node| &node.member);
        let unused = cluster.trusted().map(|it| it.id).filter(|id| members().all(|member| member.authority != *id));
        if let Some(id) = unused.min().filter(|_| cluster.trusted().count() >= Cluster::MAX_AUTHORITIES) {
            self.proposer.propose_without_key(permit, Op::RetireAuthority { id }).await?;
        }
        Ok(())
    }

    async fn reencrypt(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let reencrypted = self.reencrypt_access_keys(permit, id).await? + self.reencrypt_secrets(permit, id).await?;
        Ok(reencrypted + self.reencrypt_documents(permit, id).await?)
    }

    async fn reencrypt_documents(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let mut encrypted = Vec::new();
        for family in Family::ALL.into_iter().filter(|family| family.is_watched()) {
            for mut record in self.view.load().tables().documents(family, None, family.limit())? {
                if record.document.encrypted_mut().is_some() {
                    encrypted.push(record.document.id());
                }
            }
        }
        // The next authority may be copied over the current one at any moment, so the current one also comes last.
        encrypted.push(DocumentId::of::<HttpAuthority>(""));
        let mut reencrypted = 0;
        for document in encrypted {
            reencrypted += u64::from(self.reencrypt_document(permit, &document, id).await?);
        }
        Ok(reencrypted)
    }

    async fn reencrypt_document(&self, permit: Permit<'_>, name: &DocumentId, id: u32) -> Result<bool, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            let Some(stored) = self.view.load().documents.record(name).cloned() else { return Ok(false) };
            let mut document = stored.document.clone();
            let Some((purpose, encrypted)) = document.encrypted_mut().filter(|(_, encrypted)| encrypted.key_id != id)
            else {
                return Ok(false);
            };
            *encrypted = self.authorities.keyring.encrypt(purpose, self.decrypt(purpose, encrypted)?.expose());
            let op = Op::PutDocument { expect_revision: stored.revision, document: Box::new(document) };
            match self.proposer.propose_without_key(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::NoDocument(_))) => {
                    self.proposer.barrier().await?;
                }
                done => return done.map(|_| true),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Re-encrypts all access keys. This also increments each key's `generation`, which invalidates the tokens that
    /// were issued with the key.
    async fn reencrypt_access_keys(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let (mut after, mut reencrypted) = (None, 0);
        loop {
            let page = self.view.load().tables().access_keys(after.as_deref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { return Ok(reencrypted) };
            after = Some(last.id.clone());
            for key in page {
                reencrypted += u64::from(self.reencrypt_access_key(permit, key, id).await?);
            }
        }
    }

    async fn reencrypt_access_key(
        &self,
        permit: Permit<'_>,
        mut key: AccessKey,
        id: u32,
    ) -> Result<bool, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            if key.secret.key_id == id {
                return Ok(false);
            }
            let plaintext = self.decrypt(ACCESS_KEY_PURPOSE, &key.secret)?;
            let secret = self.authorities.keyring.encrypt(ACCESS_KEY_PURPOSE, plaintext.expose());
            let changed = AccessKey { secret, generation: key.generation.saturating_add(1), ..key.clone() };
            match self.proposer.propose_without_key(permit, Op::PutAccessKey(Box::new(changed))).await {
                Err(ServiceError::Refused(Refusal::Moved)) => {
                    self.proposer.barrier().await?;
                    let Some(now) = self.view.load().tables().access_key(&key.id)? else { return Ok(false) };
                    key = now;
                }
                Err(ServiceError::Refused(Refusal::NoAccessKey(_))) => return Ok(false),
                done => return done.map(|_| true),
            }
        }
        Err(Refusal::Moved.into())
    }

    async fn reencrypt_secrets(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let (mut after, mut reencrypted) = (None, 0);
        loop {
            let page = self.view.load().tables().secrets(after.as_deref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { return Ok(reencrypted) };
            after = Some(last.name.clone());
            for secret in page {
                reencrypted += self.reencrypt_secret(permit, secret, id).await?;
            }
        }
    }

    async fn reencrypt_secret(
        &self,
        permit: Permit<'_>,
        mut stored: secret::Secret,
        id: u32,
    ) -> Result<u64, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            let mut changed = 0;
            for version in stored.versions.iter_mut().filter(|version| version.value.key_id != id) {
                let plaintext = self.decrypt(secret::PURPOSE, &version.value)?;
                version.value = self.authorities.keyring.encrypt(secret::PURPOSE, plaintext.expose());
                changed += 1;
            }
            if changed == 0 {
                return Ok(0);
            }
            let (expect_revision, name) = (stored.revision, stored.name.clone());
            let op = Op::PutSecret { expect_revision, secret: Box::new(stored) };
            match self.proposer.propose_without_key(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved)) => {
                    self.proposer.barrier().await?;
                    let Some(now) = self.view.load().tables().secret(&name)? else { return Ok(0) };
                    stored = now;
                }
                Err(ServiceError::Refused(Refusal::NoSecret(_))) => return Ok(0),
                done => return done.map(|_| changed),
            }
        }
        Err(Refusal::Moved.into())
    }

    fn decrypt(&self, purpose: &str, encrypted: &flotilla_registry::Encrypted) -> Result<Secret, ServiceError> {
        self.authorities.keyring.decrypt(purpose, encrypted).map_err(|error| ServiceError::Decrypt(error.to_string()))
    }

    fn exposed(&self) -> Result<ExposedCredentials, ServiceError> {
        let view = self.view.load();
        let tables = view.tables();
        let secrets = tables.secrets(None, usize::MAX)?.into_iter().map(|secret| secret.name).collect();
        let access_keys = tables.access_keys(None, usize::MAX)?.into_iter().map(|key| key.id).collect();
        Ok(ExposedCredentials { secrets, access_keys, ..ExposedCredentials::default() })
    }

    fn authority_rotation(&self, retired: u64) -> Result<AuthorityRotation, ServiceError> {
        let view = self.view.load();
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let newest = newest.ok_or(ServiceError::Unexpected("reading the authority after a rotation"))?;
        let fingerprint = sha256(&newest.certificate);
        Ok(AuthorityRotation { fingerprint, nodes_to_renew: self.not_renewed(newest.id), retired })
    }

    /// Returns the names of the nodes that might still lack a certificate from `authority`.
    ///
    /// Unreachable nodes are always included. The state may list a new certificate for such a node, but that does not
    /// prove that the node has saved it.
    fn not_renewed(&self, authority: u64) -> Vec<String> {
        let mut names = self.nodes.certified_by_others(authority);
        let nodes = self.nodes.all().into_iter().filter(|node| node.suspect && !names.contains(&node.record.name));
        let silent: Vec<String> = nodes.map(|node| node.record.name).collect();
        names.extend(silent);
        names
    }
}

/// Returns a warning that names the signing profiles whose keys a removed node may have held.
fn exposed_profiles(view: &View) -> Option<String> {
    let profiles = view.documents.all::<SigningProfile>().map(|(_, profile)| profile);
    // A canceled profile counts too, because gates still trust its key.
    let trusted = profiles.filter(|profile| !matches!(profile.status, ProfileStatus::Revoked(_)));
    let names = trusted.map(|profile| profile.name.as_str()).collect::<Vec<_>>().join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "the node may have the keys of these signing profiles: {names}; sign with new profiles, and run \
             `aws signer revoke-signing-profile` for these"
        )
    })
}
