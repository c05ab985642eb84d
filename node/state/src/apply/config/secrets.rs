//! Applies changes to secrets, which hold upstream credentials. The proposing node reads a secret and sends the whole
//! updated secret. The update is stored only if nobody else has changed the secret in between.

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Refusal,
    document::{DocumentId, SecretPolicy},
    secret::{Secret, SecretId},
};

use crate::{
    Outcome,
    apply::{Applier, OpError},
    format::SECRETS,
};

/// Maximum number of secrets. It is kept low because a cleanup scans all secrets every minute.
const MAX_SECRETS: usize = 1000;

impl Applier<'_, '_> {
    pub(in crate::apply) fn put_secret(&mut self, expect_revision: u64, secret: Secret) -> Result<Outcome, OpError> {
        match self.tables().secret(&secret.name)? {
            Some(existing) if expect_revision == 0 => Err(Refusal::SecretExists(existing.name).into()),
            Some(existing) if existing.revision != expect_revision || existing.suffix != secret.suffix => {
                Err(Refusal::Moved.into())
            }
            Some(existing) => {
                // Keep `pinned_host`, the only upstream host to which the secret may be sent. It is set when the
                // secret is first used, and must never change afterwards.
                let pinned_host = existing.pinned_host.clone();
                let (created_at, changed_at) = (existing.created_at, self.meta.time);
                if existing.current() != secret.current() || existing.is_deleted() != secret.is_deleted() {
                    self.bump_rules_using(&existing)?;
                }
                self.write_secret(Secret { pinned_host, created_at, changed_at, ..secret })
            }
            None if expect_revision != 0 => Err(Refusal::NoSecret(secret.name).into()),
            None if self.tables().secrets(None, MAX_SECRETS)?.len() >= MAX_SECRETS => {
                Err(Refusal::Limit { what: "secrets".into(), limit: MAX_SECRETS as u64 }.into())
            }
            None => {
                let now = self.meta.time;
                self.write_secret(Secret { pinned_host: None, created_at: now, changed_at: now, revision: 0, ..secret })
            }
        }
    }

    pub(in crate::apply) fn delete_secret(&mut self, name: &str, expect_revision: u64) -> Result<Outcome, OpError> {
        let Some(secret) = self.tables().secret(name)? else { return Err(Refusal::NoSecret(name.to_owned()).into()) };
        if secret.revision != expect_revision {
            return Err(Refusal::Moved.into());
        }
        self.bump_rules_using(&secret)?;
        self.remove_secret(name)?;
        Ok(Outcome::Secret(Box::new(secret)))
    }

    /// Ties a secret to the upstream `host`, so that the secret can never be sent to another upstream. This happens
    /// when a cache rule, a migration or a remote uses the secret.
    ///
    /// Refused if the secret is missing, deleted, or already tied to another host.
    pub(in crate::apply) fn pin_secret(&mut self, id: &str, host: &str) -> Result<(), OpError> {
        let Some(secret) = self.tables().secret_by_id(id)? else { return Err(Refusal::NoSecret(id.to_owned()).into()) };
        if secret.is_deleted() {
            return Err(Refusal::SecretDeleted(secret.name).into());
        }
        match &secret.pinned_host {
            Some(pinned) if pinned == host => Ok(()),
            Some(pinned) => Err(Refusal::SecretPinned { host: pinned.clone(), secret: secret.name }.into()),
            None => {
                self.write_secret(Secret { pinned_host: Some(host.to_owned()), ..secret })?;
                Ok(())
            }
        }
    }

    /// Gives every rule that uses `secret` a new version, so that upstream answers obtained with the old credential are
    /// no longer used.
    fn bump_rules_using(&mut self, secret: &Secret) -> Result<(), OpError> {
        for rule in self.tables().rules()?.iter() {
            let is_this_secret = |id: &String| SecretId::candidates(id).iter().any(|reading| reading.matches(secret));
            if rule.credential_arn.as_ref().is_some_and(is_this_secret) {
                self.bump_rule_version(rule.clone())?;
            }
        }
        Ok(())
    }

    /// Removes the deleted secrets whose recovery window has passed.
    pub(in crate::apply) fn purge_secrets(&mut self) -> Result<(), StoreError> {
        let now = self.meta.time;
        for secret in self.tables().secrets(None, MAX_SECRETS)? {
            if secret.deletion.is_some_and(|deletion| deletion.purge_at <= now) {
                self.remove_secret(&secret.name)?;
            }
        }
        Ok(())
    }

    fn remove_secret(&mut self, name: &str) -> Result<(), StoreError> {
        self.forget_document(&DocumentId::of::<SecretPolicy>(name))?;
        self.remove(SECRETS, name.as_bytes().to_vec())
    }

    fn write_secret(&mut self, secret: Secret) -> Result<Outcome, OpError> {
        let secret = Secret { revision: secret.revision + 1, ..secret };
        self.put(SECRETS, secret.name.clone().into_bytes(), &secret)?;
        Ok(Outcome::Secret(Box::new(secret)))
    }
}
