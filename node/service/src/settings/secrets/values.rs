//! Encrypts, decrypts and compares the values of secrets.

use std::collections::BTreeSet;

use flotilla_registry::secret::{self, Secret, SecretValue, SecretVersion};
use subtle::ConstantTimeEq;

use super::{Secrets, too_large};
use crate::ServiceError;

impl Secrets {
    /// Adds `value` to the secret as a new version, and returns whether it was added.
    ///
    /// `token`, the client's idempotency token, becomes the version's id. If a version with this id exists, nothing is
    /// added. The call then fails if that version has a different value.
    pub(super) fn put(
        &self,
        secret: &mut Secret,
        value: &SecretValue,
        token: &str,
        stages: BTreeSet<String>,
    ) -> Result<bool, ServiceError> {
        let Some(version) = secret.versions.iter().find(|version| version.id == token) else {
            self.add(secret, value, token, stages)?;
            return Ok(true);
        };
        if self.has_same_value(version, value)? {
            // This is a retry of a call that succeeded, so change nothing. In particular, do not set the stage labels
            // again, because a later call may have moved them to another version.
            return Ok(false);
        }
        let text = format!("ClientRequestToken {token} is already in use for another value of secret {}", secret.name);
        Err(ServiceError::SecretRequest(text))
    }

    pub(super) fn add(
        &self,
        secret: &mut Secret,
        value: &SecretValue,
        token: &str,
        stages: BTreeSet<String>,
    ) -> Result<(), ServiceError> {
        let member = match value {
            SecretValue::Text(_) => "SecretString",
            SecretValue::Binary(_) => "SecretBinary",
        };
        let max = secret::MAX_VALUE_BYTES;
        if value.bytes().expose().len() > max {
            let why = format!("must have at most {max} bytes: only upstream registry credentials are stored here");
            return Err(ServiceError::Invalid { member, why });
        }
        let encrypted = self.keyring.encrypt(secret::PURPOSE, value.to_plaintext().expose());
        let created_at = self.clock.now();
        let version = SecretVersion { id: token.to_owned(), stages, value: encrypted, created_at };
        if secret.add(version) { Ok(()) } else { Err(too_large()) }
    }

    pub(super) fn has_same_value(&self, version: &SecretVersion, value: &SecretValue) -> Result<bool, ServiceError> {
        let (stored, given) = (self.decrypt(version)?.to_plaintext(), value.to_plaintext());
        Ok(stored.expose().ct_eq(given.expose()).into())
    }

    pub(super) fn decrypt(&self, version: &SecretVersion) -> Result<SecretValue, ServiceError> {
        let opened = self.keyring.decrypt(secret::PURPOSE, &version.value);
        let plaintext = opened.map_err(|error| ServiceError::Decrypt(error.to_string()))?;
        SecretValue::from_plaintext(&plaintext)
            .ok_or_else(|| ServiceError::Decrypt("the decrypted value has an unknown format".to_owned()))
    }
}
