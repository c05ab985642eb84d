//! Stores upstream credentials, following the model of AWS Secrets Manager. Values are encrypted before they reach the
//! Raft log. In this module, only [`Secrets::value`] returns a value in plain text. The code that signs in to upstreams
//! decrypts the values itself.

mod values;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_registry::{
    Refusal,
    access::Resource,
    secret::{self, CURRENT, Deletion, Secret, SecretValue, SecretVersion},
};
use flotilla_runtime::{Clock, Entropy, Published};
use flotilla_state::{Op, Outcome, View};
use flotilla_storage::Keyring;

use crate::{Parts, Permit, Proposer, ServiceError, foreign_account};

/// Maximum attempts to change a secret that is being changed concurrently.
const MAX_ATTEMPTS: u32 = 8;
/// Number of secrets read at a time for a listing. Each may take 56 KiB.
const PAGE_SIZE: usize = 50;

#[derive(Clone, Debug, Default)]
pub struct NewSecret {
    pub name: String,
    pub description: Option<String>,
    pub kms_key_id: Option<String>,
    pub tags: BTreeMap<String, String>,
    pub value: Option<SecretValue>,
    /// The client's request token, which becomes the version id. A retry sends the same token.
    pub token: Option<String>,
}

/// A change to a secret. Fields that are `None` stay unchanged.
#[derive(Clone, Debug, Default)]
pub struct SecretUpdate {
    pub description: Option<String>,
    pub kms_key_id: Option<String>,
    pub value: Option<SecretValue>,
    pub token: Option<String>,
}

/// A version of a secret with its decrypted value.
pub struct DecryptedSecret {
    pub secret: Secret,
    pub version: SecretVersion,
    pub value: SecretValue,
}

pub struct Secrets {
    clock: Clock,
    entropy: Entropy,
    view: Published<View>,
    keyring: Arc<Keyring>,
    proposer: Proposer,
}

impl Secrets {
    pub(crate) fn new(parts: &Parts, proposer: Proposer) -> Self {
        Self {
            clock: parts.host.clock.clone(),
            entropy: parts.host.entropy.clone(),
            view: parts.view.clone(),
            keyring: parts.keyring.clone(),
            proposer,
        }
    }

    /// Creates a secret and returns it. If a value was given, also returns the id of the first version.
    ///
    /// # Errors
    /// - `Refused(SecretExists)` if the name is taken. A retry with the same token and value succeeds.
    /// - `Refused(SecretDeleted)` if the name belongs to a secret that is scheduled for deletion.
    /// - `Invalid` if the value is too large.
    pub async fn create(&self, permit: Permit<'_>, new: NewSecret) -> Result<(Secret, Option<String>), ServiceError> {
        let token = self.token(new.token);
        let now = self.clock.now();
        let mut secret = Secret {
            name: new.name,
            suffix: self.suffix(),
            description: new.description,
            kms_key_id: new.kms_key_id,
            tags: new.tags,
            versions: Vec::new(),
            created_at: now,
            changed_at: now,
            deletion: None,
            pinned_host: None,
            revision: 0,
        };
        let has_value = new.value.is_some();
        if let Some(value) = &new.value {
            self.add(&mut secret, value, &token, BTreeSet::new())?;
        }
        let (name, version) = (secret.name.clone(), has_value.then(|| token.clone()));
        let op = Op::PutSecret { expect_revision: 0, secret: Box::new(secret) };
        match self.propose(permit, op, has_value).await {
            Ok(secret) => Ok((secret, version)),
            Err(ServiceError::Refused(Refusal::SecretExists(_))) => {
                let existing = self.find(permit).await?;
                let same = match (&new.value, existing.versions.iter().find(|version| version.id == token)) {
                    (Some(value), Some(version)) => self.has_same_value(version, value)?,
                    _ => false,
                };
                match same {
                    _ if existing.is_deleted() => Err(Refusal::SecretDeleted(name).into()),
                    true => Ok((existing, version)),
                    false => Err(Refusal::SecretExists(name).into()),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Adds a version of a secret, labelled with `stages`. If `stages` is empty, the label is `AWSCURRENT`. Returns the
    /// secret and the version id.
    ///
    /// # Errors
    /// - `Refused` if the secret does not exist or is scheduled for deletion.
    /// - `Invalid` if the value is too large.
    /// - `SecretRequest` if `token` was already used for another value.
    pub async fn put_value(
        &self,
        permit: Permit<'_>,
        value: SecretValue,
        token: Option<String>,
        stages: BTreeSet<String>,
    ) -> Result<(Secret, String), ServiceError> {
        let token = self.token(token);
        let stages = if stages.is_empty() { [CURRENT.to_owned()].into() } else { stages };
        let change = |secret: &mut Secret| self.put(secret, &value, &token, stages.clone());
        let secret = self.change(permit, true, change).await?;
        Ok((secret, token))
    }

    /// Changes a secret's description, KMS key id or value. Returns the updated secret. If `update` has a value, also
    /// returns the id of that value's version.
    ///
    /// # Errors
    /// Fails if the secret does not exist or is scheduled for deletion. Also fails if the value is too large, or if the
    /// idempotency token `update.token` was already used for another value.
    pub async fn update(
        &self,
        permit: Permit<'_>,
        update: SecretUpdate,
    ) -> Result<(Secret, Option<String>), ServiceError> {
        let token = self.token(update.token);
        let change = |secret: &mut Secret| {
            let before = (secret.description.clone(), secret.kms_key_id.clone());
            secret.description = update.description.clone().or(secret.description.take());
            secret.kms_key_id = update.kms_key_id.clone().or(secret.kms_key_id.take());
            let described = before != (secret.description.clone(), secret.kms_key_id.clone());
            let put = match &update.value {
                Some(value) => self.put(secret, value, &token, [CURRENT.to_owned()].into())?,
                None => false,
            };
            Ok(described || put)
        };
        let secret = self.change(permit, update.value.is_some(), change).await?;
        Ok((secret, update.value.is_some().then_some(token)))
    }

    /// Decrypts the version that matches `version` and `stage`, or the current version if neither is given.
    ///
    /// # Errors
    /// - `Refused(NoSecret | SecretDeleted)` if the secret does not exist or is marked as deleted.
    /// - `NoSecretVersion` if no version matches.
    /// - `Decrypt` if this node's keyring cannot decrypt the value.
    pub async fn value(
        &self,
        permit: Permit<'_>,
        version: Option<&str>,
        stage: Option<&str>,
    ) -> Result<DecryptedSecret, ServiceError> {
        let secret = self.find_active(permit).await?;
        let stage = stage.or(version.is_none().then_some(CURRENT));
        let is_requested = |found: &&SecretVersion| {
            version.is_none_or(|id| id == found.id) && stage.is_none_or(|stage| found.stages.contains(stage))
        };
        let found = secret.versions.iter().find(is_requested).cloned();
        let Some(version) = found else {
            let of = match (version, stage) {
                (Some(id), _) => format!("VersionId: {id}"),
                (None, stage) => format!("staging label: {}", stage.unwrap_or(CURRENT)),
            };
            return Err(ServiceError::NoSecretVersion(of));
        };
        let value = self.decrypt(&version)?;
        Ok(DecryptedSecret { secret, version, value })
    }

    /// Returns a secret, even if it is scheduled for deletion.
    ///
    /// # Errors
    /// `Refused(NoSecret)` if the secret does not exist.
    pub async fn describe(&self, permit: Permit<'_>) -> Result<Secret, ServiceError> {
        self.find(permit).await
    }

    /// Lists the secrets that pass `filter`, in name order and without their values.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn list(&self, _: Permit<'_>, filter: impl Fn(&Secret) -> bool) -> Result<Vec<Secret>, ServiceError> {
        let view = self.view.load();
        let (mut all, mut after) = (Vec::new(), None::<String>);
        loop {
            let page = view.tables().secrets(after.as_deref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { return Ok(all) };
            after = Some(last.name.clone());
            for mut secret in page {
                secret.versions.iter_mut().for_each(|version| version.value.bytes = Vec::new());
                if filter(&secret) {
                    all.push(secret);
                }
            }
        }
    }

    /// Deletes a secret, either immediately or after the delay `window`.
    ///
    /// An immediate deletion returns `None` if the secret does not exist.
    ///
    /// # Errors
    /// A delayed deletion fails if the secret does not exist, or is already scheduled for deletion.
    pub async fn delete(&self, permit: Permit<'_>, window: Option<Duration>) -> Result<Option<Secret>, ServiceError> {
        if let Some(window) = window {
            let requested_at = self.clock.now();
            let deletion = Deletion { requested_at, purge_at: requested_at.plus(window) };
            let change = |secret: &mut Secret| {
                secret.deletion = Some(deletion);
                Ok(true)
            };
            return self.change(permit, false, change).await.map(Some);
        }
        for _ in 0..MAX_ATTEMPTS {
            let secret = match self.find(permit).await {
                Err(ServiceError::Refused(Refusal::NoSecret(_))) => return Ok(None),
                found => found?,
            };
            let op = Op::DeleteSecret { name: secret.name, expect_revision: secret.revision };
            match self.propose(permit, op, false).await {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::NoSecret(_))) => self.catch_up().await?,
                deleted => return deleted.map(Some),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Cancels a scheduled deletion.
    ///
    /// # Errors
    /// `Refused(NoSecret)` if the secret does not exist.
    pub async fn restore(&self, permit: Permit<'_>) -> Result<Secret, ServiceError> {
        let change = |secret: &mut Secret| Ok(secret.deletion.take().is_some());
        self.change_any(permit, false, change).await
    }

    /// Removes the tags named in `remove` from a secret, and then sets the tags in `put`.
    ///
    /// # Errors
    /// Fails if the secret does not exist or is scheduled for deletion. Also fails if it would have too many tags or
    /// become too large.
    pub async fn tag(
        &self,
        permit: Permit<'_>,
        put: BTreeMap<String, String>,
        remove: Vec<String>,
    ) -> Result<Secret, ServiceError> {
        let change = |secret: &mut Secret| {
            secret.tags.retain(|key, _| !remove.contains(key));
            secret.tags.extend(put.clone());
            if secret.tags.len() > secret::MAX_TAGS {
                return Err(Refusal::TooManyTags(secret::MAX_TAGS as u64).into());
            }
            if secret.len_bytes() > secret::MAX_BYTES { Err(too_large()) } else { Ok(true) }
        };
        self.change(permit, false, change).await
    }

    /// Moves the staging label `stage` from version `from` to version `to`. Omit `from` to only add the label, or `to`
    /// to only remove it.
    ///
    /// # Errors
    /// - `Refused(NoSecret | SecretDeleted)` if the secret is missing or scheduled for deletion.
    /// - `NoSecretVersion` if `from` or `to` does not exist.
    /// - `Invalid` if the label is on a version other than `from` or `to`, or if the call would remove `AWSCURRENT`.
    pub async fn move_stage(
        &self,
        permit: Permit<'_>,
        stage: &str,
        from: Option<&str>,
        to: Option<&str>,
    ) -> Result<Secret, ServiceError> {
        let invalid = |member, why: String| Err(ServiceError::Invalid { member, why });
        let change = |secret: &mut Secret| {
            for id in [from, to].into_iter().flatten() {
                if !secret.versions.iter().any(|version| version.id == id) {
                    return Err(ServiceError::NoSecretVersion(format!("VersionId: {id}")));
                }
            }
            let holder = secret.version(stage).map(|version| version.id.clone());
            if to.is_some() && holder.as_deref() == to {
                return Ok(false);
            }
            if let (Some(holder), true) = (&holder, holder.as_deref() != from) {
                let why = format!("staging label {stage} is currently attached to version {holder}");
                return invalid("RemoveFromVersionId", why);
            }
            match to {
                Some(to) => secret.move_stage(stage, to),
                None if stage == CURRENT => {
                    return invalid("RemoveFromVersionId", format!("{CURRENT} can only be moved to another version"));
                }
                None => secret.versions.iter_mut().for_each(|version| {
                    version.stages.remove(stage);
                }),
            }
            Ok(true)
        };
        self.change(permit, false, change).await
    }

    /// Changes a secret that is not scheduled for deletion.
    async fn change(
        &self,
        permit: Permit<'_>,
        has_value: bool,
        change: impl Fn(&mut Secret) -> Result<bool, ServiceError>,
    ) -> Result<Secret, ServiceError> {
        let alive = |secret: &mut Secret| {
            if secret.is_deleted() {
                return Err(Refusal::SecretDeleted(secret.name.clone()).into());
            }
            change(secret)
        };
        self.change_any(permit, has_value, alive).await
    }

    /// Changes a secret, even one that is scheduled for deletion. `change` returns whether it modified the secret.
    async fn change_any(
        &self,
        permit: Permit<'_>,
        has_value: bool,
        change: impl Fn(&mut Secret) -> Result<bool, ServiceError>,
    ) -> Result<Secret, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            let mut secret = self.find(permit).await?;
            if !change(&mut secret)? {
                return Ok(secret);
            }
            let op = Op::PutSecret { expect_revision: secret.revision, secret: Box::new(secret) };
            match self.propose(permit, op, has_value).await {
                Err(ServiceError::Refused(Refusal::Moved)) => self.catch_up().await?,
                changed => return changed,
            }
        }
        Err(Refusal::Moved.into())
    }

    async fn propose(&self, permit: Permit<'_>, op: Op, has_value: bool) -> Result<Secret, ServiceError> {
        // Do not store an idempotency key for a request that contains a secret value. The key includes a hash of the
        // request body, and a short password could be guessed from that hash. Retries are recognized by the client's
        // request token instead.
        let proposed = if has_value {
            self.proposer.propose_without_key(permit, op).await
        } else {
            self.proposer.propose(permit, op).await
        };
        match proposed? {
            Outcome::Secret(secret) => Ok(*secret),
            _ => Err(ServiceError::Unexpected("a change of a secret")),
        }
    }

    async fn catch_up(&self) -> Result<(), ServiceError> {
        self.proposer.barrier().await.map(|_| ())
    }

    async fn find_active(&self, permit: Permit<'_>) -> Result<Secret, ServiceError> {
        let secret = self.find(permit).await?;
        if secret.is_deleted() { Err(Refusal::SecretDeleted(secret.name).into()) } else { Ok(secret) }
    }

    /// Finds the permit's secret. Before reporting it as missing, this node catches up with the leader.
    async fn find(&self, permit: Permit<'_>) -> Result<Secret, ServiceError> {
        let Some(Resource::Secret(name)) = permit.resource() else {
            return Err(ServiceError::Unexpected("a permit for no secret"));
        };
        // An ARN that the check could not resolve must not lead to a secret now.
        let found = find(&self.view, &self.proposer, name).await?;
        if found.name == *name { Ok(found) } else { Err(Refusal::NoSecret(name.clone()).into()) }
    }

    fn token(&self, given: Option<String>) -> String {
        given.unwrap_or_else(|| {
            let hex = format!("{:032x}", self.entropy.u128());
            let parts = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]];
            parts.join("-")
        })
    }

    fn suffix(&self) -> String {
        const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789Aa";
        let random: [u8; secret::SUFFIX_LEN] = self.entropy.bytes();
        random.iter().map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()])).collect()
    }
}

/// Finds a secret by name or ARN. Before reporting it as missing, this node catches up with the leader.
pub(crate) async fn find(view: &Published<View>, proposer: &Proposer, id: &str) -> Result<Secret, ServiceError> {
    if foreign_account(&view.load(), id).is_some() {
        return Err(Refusal::NoSecret(id.to_owned()).into());
    }
    if let Some(secret) = view.load().tables().secret_by_id(id)? {
        return Ok(secret);
    }
    proposer.barrier().await?;
    Ok(view.load().tables().secret_by_id(id)?.ok_or_else(|| Refusal::NoSecret(id.to_owned()))?)
}

fn too_large() -> ServiceError {
    let (what, limit) = ("bytes in one secret with all its staged versions and tags".to_owned(), secret::MAX_BYTES);
    Refusal::Limit { what, limit: limit as u64 }.into()
}
