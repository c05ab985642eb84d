//! Manages users, roles and robots, with their policies and access keys.

mod active;
mod attachments;
mod document_store;
mod identities;
mod key_usage;
mod robots;

use std::sync::Arc;

use flotilla_base::{Secret, Timestamp, store::StoreError};
use flotilla_registry::{
    Refusal,
    access::{AccessKey, PrincipalArn},
};
use flotilla_runtime::{Clock, Entropy, Published};
use flotilla_state::{KeyUse, Op, View};
use flotilla_storage::Keyring;

pub(crate) use self::active::{ActivePrincipal, active_principal};
use self::document_store::DocumentStore;
pub use self::{
    attachments::{PolicyHolder, Tagged},
    document_store::DocumentEntry,
    identities::RoleUpdate,
    key_usage::KeyUses,
    robots::RobotView,
};
use crate::{ACCESS_KEY_PURPOSE, AccessParts, Permit, ServiceError, proposer::Proposer};

/// The alphabets of key ids and secrets. Both lengths divide 256, so mapping a random byte to a letter has no bias.
pub(crate) const ID_LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
pub(crate) const SECRET_LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// Number of access keys read at a time when searching for the keys of one principal.
const KEY_PAGE_SIZE: usize = 1000;

pub struct Principals {
    view: Published<View>,
    keyring: Arc<Keyring>,
    entropy: Entropy,
    clock: Clock,
    proposer: Proposer,
    documents: DocumentStore,
}

/// A new access key with its secret, which cannot be retrieved later.
pub struct NewKey {
    pub id: String,
    pub secret: Secret,
    pub principal: PrincipalArn,
}

impl Principals {
    pub fn new(parts: &AccessParts, proposer: Proposer) -> Self {
        Self {
            view: parts.view.clone(),
            keyring: parts.keyring.clone(),
            entropy: parts.host.entropy.clone(),
            clock: parts.host.clock.clone(),
            documents: DocumentStore::new(parts.view.clone(), proposer.clone()),
            proposer,
        }
    }

    /// Lists at most `limit` access keys in id order, starting after `after`, each with its last use. The secrets stay
    /// encrypted and must not be sent to the client.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn list_keys(
        &self,
        _: Permit<'_>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(AccessKey, Option<KeyUse>)>, ServiceError> {
        let view = self.view.load();
        let tables = view.tables();
        let with_use = |key: AccessKey| {
            let last = tables.key_use(&key.id)?;
            Ok::<_, StoreError>((key, last))
        };
        Ok(tables.access_keys(after, limit)?.into_iter().map(with_use).collect::<Result<_, _>>()?)
    }

    /// Returns the access keys of one principal.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn keys_of(&self, _: Permit<'_>, principal: &PrincipalArn) -> Result<Vec<AccessKey>, ServiceError> {
        let view = self.view.load();
        let (mut keys, mut after) = (Vec::new(), None::<String>);
        loop {
            let page = view.tables().access_keys(after.as_deref(), KEY_PAGE_SIZE)?;
            let Some(last) = page.last() else { return Ok(keys) };
            after = Some(last.id.clone());
            keys.extend(page.into_iter().filter(|key| key.principal == *principal));
        }
    }

    /// Returns an access key and its last recorded use.
    ///
    /// # Errors
    /// `Refused(NoAccessKey)` if no key has this id.
    pub async fn last_use(&self, _: Permit<'_>, id: &str) -> Result<(AccessKey, Option<KeyUse>), ServiceError> {
        let key = self.key(id).await?;
        let key_use = self.view.load().tables().key_use(id)?;
        Ok((key, key_use))
    }

    /// Creates an additional access key for a robot, a user or root.
    ///
    /// # Errors
    /// - `Refused(NoRobot)` if there is no such robot or user.
    /// - `Refused(Limit)` if the principal already has the maximum number of keys.
    pub async fn create_key(&self, permit: Permit<'_>, principal: PrincipalArn) -> Result<NewKey, ServiceError> {
        let (key, new) = self.make_key(principal);
        self.proposer.propose_without_key(permit, Op::PutAccessKey(Box::new(key))).await?;
        Ok(new)
    }

    /// Creates an access key that stands for another account.
    ///
    /// # Errors
    /// - `Invalid` for this registry's own account, because that key would be root's.
    /// - `NotNow` below level 15.
    /// - `Refused(Limit)` if the account already has two keys.
    pub async fn create_account_key(&self, permit: Permit<'_>, account_id: &str) -> Result<NewKey, ServiceError> {
        let principal = PrincipalArn::root(account_id);
        if principal.other_account(&self.account_id()).is_none() {
            let why = "must not be this cluster's own account; give each cluster its own cluster.account_id".into();
            return Err(ServiceError::Invalid { member: "accountId", why });
        }
        if !self.view.load().meta.knows_remotes() {
            let why =
                "keys for other accounts work from level 15 on: upgrade all nodes, and see `flotilla upgrade status`";
            return Err(ServiceError::NotNow(why.into()));
        }
        self.create_key(permit, principal).await
    }

    /// Enables or disables an access key. Either change invalidates the key's existing tokens.
    ///
    /// # Errors
    /// - `Refused(NoAccessKey)` if the key does not exist.
    /// - `Refused(LastRootKey)` if this would disable root's last enabled key.
    /// - `Refused(Moved)` if the key was changed concurrently.
    pub async fn set_key_enabled(
        &self,
        permit: Permit<'_>,
        id: &str,
        enabled: bool,
    ) -> Result<AccessKey, ServiceError> {
        let stored = self.key(id).await?;
        if stored.enabled == enabled {
            return Ok(stored);
        }
        let changed = AccessKey { enabled, generation: stored.generation.saturating_add(1), ..stored };
        self.proposer.propose(permit, Op::PutAccessKey(Box::new(changed.clone()))).await?;
        Ok(changed)
    }

    /// Deletes an access key, which invalidates all of its tokens.
    ///
    /// # Errors
    /// `Refused(NoAccessKey)` if the key does not exist, and `Refused(LastRootKey)` if it is root's last enabled key.
    pub async fn delete_key(&self, permit: Permit<'_>, id: &str) -> Result<(), ServiceError> {
        self.proposer.propose(permit, Op::DeleteAccessKey { id: id.to_owned() }).await?;
        Ok(())
    }

    async fn key(&self, id: &str) -> Result<AccessKey, ServiceError> {
        let lookup = || self.view.load().tables().access_key(id);
        let mut stored = lookup()?;
        if stored.is_none() {
            self.proposer.barrier().await?;
            stored = lookup()?;
        }
        stored.ok_or_else(|| Refusal::NoAccessKey(id.to_owned()).into())
    }

    fn make_key(&self, principal: PrincipalArn) -> (AccessKey, NewKey) {
        let id = format!("AKIA{}", letters::<16>(&self.entropy, ID_LETTERS));
        let secret = Secret::from(letters::<40>(&self.entropy, SECRET_LETTERS));
        let key = AccessKey {
            id: id.clone(),
            principal: principal.clone(),
            secret: self.keyring.encrypt(ACCESS_KEY_PURPOSE, secret.expose()),
            generation: 1,
            enabled: true,
            // The state machine sets this when it applies the change.
            created_at: Timestamp::default(),
        };
        (key, NewKey { id, secret, principal })
    }

    /// Generates the id of a user, role or policy. An entity that is recreated under the same name gets a different id.
    fn unique_id(&self, kind: &str) -> String {
        format!("{kind}{}", letters::<17>(&self.entropy, ID_LETTERS))
    }

    fn account_id(&self) -> String {
        self.view.load().settings.account_id.clone()
    }
}

pub(crate) fn letters<const N: usize>(entropy: &Entropy, alphabet: &[u8]) -> String {
    let random: [u8; N] = entropy.bytes();
    random.iter().map(|byte| char::from(alphabet[usize::from(*byte) % alphabet.len()])).collect()
}
