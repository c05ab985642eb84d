//! The cluster's own keys, renewed while it runs (`protocols.md` §4.1).
//!
//! A new sealing key is on every node that answers before any seals with it. Then everything in the state is sealed
//! again, a new authority is made (an old one's key cannot be sealed again), and the old key is forgotten, so that
//! nothing that was sealed under it, a forged token above all, opens any more.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Secret};
use flotilla_registry::{
    Refusal,
    access::AccessKey,
    document::{DocumentId, HttpAuthority},
    event::EventRule,
    secret,
};
use flotilla_service::{ACCESS_KEY_PURPOSE, Permit, ServiceError};
use flotilla_state::Op;
use tokio::sync::oneshot;

use super::{Cluster, keys::KeyChange, report::name_of};
use crate::sha256::sha256;

/// How often a value is sealed again that somebody changed meanwhile.
const ATTEMPTS: usize = 4;

/// After which every proposal has an outcome (`protocols.md` §3.2).
const PROPOSALS_END: Duration = Duration::from_secs(5);

/// Rows that are looked at in one go.
const PAGE: usize = 256;

/// What a new authority means for the nodes.
#[derive(Clone, Debug)]
pub struct AuthorityRotation {
    /// SHA-256 of the certificate of the newest authority.
    pub fingerprint: [u8; 32],
    /// Names of the nodes whose certificates are of an older one, or may be: they are not heard.
    pub nodes_to_renew: Vec<String>,
    pub retired: u64,
}

#[derive(Clone, Debug)]
pub struct KeyRotation {
    pub key_id: u32,
    pub resealed: u64,
    /// Names of the nodes that did not take the key, or did not forget the old one. They do by themselves when they are
    /// back.
    pub nodes_without: Vec<String>,
}

/// What a node that was taken over could open, or make.
#[derive(Clone, Debug, Default)]
pub struct Exposed {
    /// Names.
    pub secrets: Vec<String>,
    /// Ids.
    pub access_keys: Vec<String>,
    /// Ids; they are revoked.
    pub join_tokens: Vec<String>,
    /// Names of the nodes that waited for an operator's word; they are sent away.
    pub join_requests: Vec<String>,
}

impl Cluster {
    /// A new authority; or, when all nodes are certified by the newest one, the end of the older ones. While some are not,
    /// it only says which.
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

    /// # Errors
    /// `NotNow` when the keyring cannot be written, and when the state cannot be read.
    pub async fn rotate_key(self: &Arc<Self>, permit: Permit<'_>) -> Result<KeyRotation, ServiceError> {
        let (cluster, permit) = (self.clone(), permit.into_owned());
        self.to_the_end("key rotation", async move { cluster.replace_key(permit.as_permit(), false).await }).await
    }

    /// Does what must not stay half done when whoever asked for it goes away.
    pub(super) async fn to_the_end<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, ServiceError>> + Send + 'static,
    ) -> Result<T, ServiceError> {
        let (done, outcome) = oneshot::channel();
        self.host.tasks.spawn(name, async move {
            let _asker_gone = done.send(work.await);
        });
        outcome.await.unwrap_or_else(|_| Err(ServiceError::NotNow("this node stops: ask again".to_owned())))
    }

    /// After a node was removed that somebody else may have: nothing that it had is of use any more, as far as that is in
    /// the cluster's hands. What is not is listed.
    pub(super) async fn renew_after_theft(&self, permit: Permit<'_>) -> Result<(KeyRotation, Exposed), ServiceError> {
        let mut exposed = self.exposed()?;
        self.close_doors(permit, &mut exposed).await?;
        let rotation = self.replace_key(permit, true).await?;
        // One that it had made a moment before may have been on its way into the state.
        self.close_doors(permit, &mut exposed).await?;
        Ok((rotation, exposed))
    }

    /// Nobody comes in any more with what was made until now.
    async fn close_doors(&self, permit: Permit<'_>, exposed: &mut Exposed) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        let view = self.view.load();
        for token in view.tables().join_tokens()? {
            match self.proposer.propose_unmarked(permit, Op::RevokeJoinToken { id: token.id.clone() }).await {
                Ok(_) => exposed.join_tokens.push(token.id),
                Err(ServiceError::Refused(Refusal::NoJoinToken)) => {}
                Err(error) => return Err(error),
            }
        }
        for request in view.tables().join_requests()? {
            match self.proposer.propose_unmarked(permit, Op::RefuseJoin { spki: request.spki }).await {
                Ok(_) => exposed.join_requests.push(request.name),
                Err(ServiceError::Refused(Refusal::NoJoinRequest)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn replace_key(&self, permit: Permit<'_>, was_stolen: bool) -> Result<KeyRotation, ServiceError> {
        // Never closed.
        let _alone = self.rotating.acquire().await;
        let (id, key) = self.authorities.keyring.make_key();
        let bare: [u8; 32] = key.expose().try_into().map_err(|_| ServiceError::Unexpected("a key's length"))?;
        self.change_own_keys(KeyChange::Add { id, key: bare }).await?;
        let others = self.others();
        let took = self.change_keys(&others, &KeyChange::Add { id, key: bare }).await;
        let took = self.change_keys(&took, &KeyChange::SealWith { id }).await;
        self.change_own_keys(KeyChange::SealWith { id }).await?;
        let mut resealed = self.reseal(permit, id).await?;
        if !others.is_empty() {
            // What another node sealed a moment before it changed its key may still be on its way into the state.
            tokio::time::sleep(PROPOSALS_END).await;
        }
        self.proposer.barrier().await?;
        resealed += self.reseal(permit, id).await?;
        let has_authority = self.view.load().cluster.trusted().next().is_some();
        if has_authority {
            self.authorities.create().await?;
        }
        let nodes = self.all_nodes();
        let mut did = took;
        // A node that still seals with the old key would be understood by nobody; a thief must not be.
        if did.len() == others.len() || was_stolen {
            did = self.change_keys(&did, &KeyChange::DropBefore { id }).await;
            self.change_own_keys(KeyChange::DropBefore { id }).await?;
        }
        let without: Vec<NodeId> = others.into_iter().filter(|node| !did.contains(node)).collect();
        tracing::warn!(key = id, resealed, "the cluster's key was renewed");
        let nodes_without = without.into_iter().map(|node| name_of(&nodes, node)).collect();
        Ok(KeyRotation { key_id: id, resealed, nodes_without })
    }

    async fn reseal(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let resealed = self.reseal_access_keys(permit, id).await? + self.reseal_secrets(permit, id).await?;
        Ok(resealed + self.reseal_documents(permit, id).await?)
    }

    async fn reseal_documents(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let view = self.view.load();
        let rules = view.documents.all::<EventRule>().map(|(_, rule)| DocumentId::of::<EventRule>(rule.name.clone()));
        let sealed: Vec<DocumentId> = rules.chain([DocumentId::of::<HttpAuthority>("")]).collect();
        let mut resealed = 0;
        for document in sealed {
            resealed += u64::from(self.reseal_document(permit, &document, id).await?);
        }
        Ok(resealed)
    }

    async fn reseal_document(&self, permit: Permit<'_>, name: &DocumentId, id: u32) -> Result<bool, ServiceError> {
        for _ in 0..ATTEMPTS {
            let Some(held) = self.view.load().documents.record(name).cloned() else { return Ok(false) };
            let mut document = held.document.clone();
            let Some((purpose, sealed)) = document.sealed_mut().filter(|(_, sealed)| sealed.key_id != id) else {
                return Ok(false);
            };
            *sealed = self.authorities.keyring.seal(purpose, self.open(purpose, sealed)?.expose());
            let op = Op::PutDocument { expect_revision: held.revision, document: Box::new(document) };
            match self.proposer.propose_unmarked(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::NoDocument(_))) => {
                    self.proposer.barrier().await?;
                }
                done => return done.map(|_| true),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// With another generation: tokens of before end.
    async fn reseal_access_keys(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let (mut after, mut resealed) = (None, 0);
        loop {
            let page = self.view.load().tables().access_keys(after.as_deref(), PAGE)?;
            let Some(last) = page.last() else { return Ok(resealed) };
            after = Some(last.id.clone());
            for key in page {
                resealed += u64::from(self.reseal_access_key(permit, key, id).await?);
            }
        }
    }

    async fn reseal_access_key(&self, permit: Permit<'_>, mut key: AccessKey, id: u32) -> Result<bool, ServiceError> {
        for _ in 0..ATTEMPTS {
            if key.secret.key_id == id {
                return Ok(false);
            }
            let opened = self.open(ACCESS_KEY_PURPOSE, &key.secret)?;
            let secret = self.authorities.keyring.seal(ACCESS_KEY_PURPOSE, opened.expose());
            let changed = AccessKey { secret, generation: key.generation.saturating_add(1), ..key.clone() };
            match self.proposer.propose_unmarked(permit, Op::PutAccessKey(Box::new(changed))).await {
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

    async fn reseal_secrets(&self, permit: Permit<'_>, id: u32) -> Result<u64, ServiceError> {
        let (mut after, mut resealed) = (None, 0);
        loop {
            let page = self.view.load().tables().secrets(after.as_deref(), PAGE)?;
            let Some(last) = page.last() else { return Ok(resealed) };
            after = Some(last.name.clone());
            for secret in page {
                resealed += self.reseal_secret(permit, secret, id).await?;
            }
        }
    }

    async fn reseal_secret(&self, permit: Permit<'_>, mut held: secret::Secret, id: u32) -> Result<u64, ServiceError> {
        for _ in 0..ATTEMPTS {
            let mut changed = 0;
            for version in held.versions.iter_mut().filter(|version| version.value.key_id != id) {
                let opened = self.open(secret::PURPOSE, &version.value)?;
                version.value = self.authorities.keyring.seal(secret::PURPOSE, opened.expose());
                changed += 1;
            }
            if changed == 0 {
                return Ok(0);
            }
            let (expect_revision, name) = (held.revision, held.name.clone());
            let op = Op::PutSecret { expect_revision, secret: Box::new(held) };
            match self.proposer.propose_unmarked(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved)) => {
                    self.proposer.barrier().await?;
                    let Some(now) = self.view.load().tables().secret(&name)? else { return Ok(0) };
                    held = now;
                }
                Err(ServiceError::Refused(Refusal::NoSecret(_))) => return Ok(0),
                done => return done.map(|_| changed),
            }
        }
        Err(Refusal::Moved.into())
    }

    fn open(&self, purpose: &str, sealed: &flotilla_registry::Sealed) -> Result<Secret, ServiceError> {
        self.authorities.keyring.open(purpose, sealed).map_err(|error| ServiceError::Unseal(error.to_string()))
    }

    fn exposed(&self) -> Result<Exposed, ServiceError> {
        let view = self.view.load();
        let tables = view.tables();
        let secrets = tables.secrets(None, usize::MAX)?.into_iter().map(|secret| secret.name).collect();
        let access_keys = tables.access_keys(None, usize::MAX)?.into_iter().map(|key| key.id).collect();
        Ok(Exposed { secrets, access_keys, ..Exposed::default() })
    }

    fn authority_rotation(&self, retired: u64) -> Result<AuthorityRotation, ServiceError> {
        let view = self.view.load();
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let newest = newest.ok_or(ServiceError::Unexpected("no authority after a rotation"))?;
        let fingerprint = sha256(&newest.certificate);
        Ok(AuthorityRotation { fingerprint, nodes_to_renew: self.not_renewed(newest.id), retired })
    }

    /// Names of the nodes that may need an older authority still. A silent one may have been cut off between its new
    /// certificate's entry in the state and its own disk.
    fn not_renewed(&self, authority: u64) -> Vec<String> {
        let mut names = self.certified_by_others(authority);
        let nodes = self.all_nodes().into_iter().filter(|node| node.suspect && !names.contains(&node.record.name));
        let silent: Vec<String> = nodes.map(|node| node.record.name).collect();
        names.extend(silent);
        names
    }

    /// Names of the present nodes whose certificates another authority made.
    pub(super) fn certified_by_others(&self, authority: u64) -> Vec<String> {
        let nodes = self.all_nodes().into_iter();
        let others = nodes.filter(|node| {
            let by = node.member.as_ref().map(|member| member.authority);
            !node.record.state.is_gone() && by.is_some_and(|by| by != authority)
        });
        others.map(|node| node.record.name).collect()
    }

    pub(super) fn others(&self) -> Vec<NodeId> {
        let view = self.view.load();
        let own = self.node.node;
        view.cluster.present().map(|node| node.id()).filter(|node| *node != own).collect()
    }
}
