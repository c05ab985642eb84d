//! The keys that encrypt blobs, and their aliases. See `docs/design/encryption.md`.

use std::{fmt, time::Duration};

use flotilla_base::{RequestId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{
    Encrypted,
    document::{DocumentRecord, Documents},
    policy::Tags,
};

/// The label with which the keyring encrypts private keys.
pub const KEY_PURPOSE: &str = "kms-key";
/// The alias of the key that repositories get if they ask for KMS and name no key.
pub const DEFAULT_ALIAS: &str = "alias/aws/ecr";

/// An X25519 public key.
pub type PublicKey = [u8; 32];

/// Identifies a key. It is written as a UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyId(pub u128);

/// A key pair with its history and settings. Encrypting a blob needs only the public key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KmsKey {
    pub id: KeyId,
    /// The text form of `id`, which names the document.
    pub name: String,
    pub manager: KeyManager,
    pub state: KeyState,
    pub description: String,
    pub policy: String,
    pub tags: Tags,
    pub rotation: Option<Rotation>,
    /// The key's versions, oldest first. Never empty.
    pub versions: Vec<KeyVersion>,
    pub private_keys: PrivateKeys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyManager {
    /// A caller created the key with `CreateKey`.
    Customer,
    /// The key is the one behind [`DEFAULT_ALIAS`].
    Registry,
    /// The key is [`KeyId::CLUSTER`].
    Cluster,
    /// The key stands for a key of an external key service.
    External,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyState {
    Enabled,
    Disabled,
    PendingDeletion { at: Timestamp },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    pub period_days: u32,
    pub next_at: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyVersion {
    pub public_key: PublicKey,
    pub created_at: Timestamp,
    pub is_on_demand: bool,
}

/// The private keys of all versions, 32 bytes each, in the order of the versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PrivateKeys {
    /// The cluster's keyring decrypts them.
    Local(Encrypted),
    /// The key `arn` of the external key service decrypts them.
    External { arn: String, ciphertext: Vec<u8> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyAlias {
    /// The name, which begins with `alias/`.
    pub name: String,
    pub key: KeyId,
}

impl KeyId {
    /// The key that encrypts repositories of type `AES256`, and blobs whose repository is not known yet. It is created
    /// when the cluster first uses encryption, and is not visible in the KMS API.
    pub const CLUSTER: Self = Self(0);
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        RequestId(self.0).fmt(f)
    }
}

impl Rotation {
    pub const DEFAULT_PERIOD_DAYS: u32 = 365;

    pub fn starting(now: Timestamp, period_days: u32) -> Self {
        Self { period_days, next_at: now.plus(days(period_days)) }
    }
}

pub fn days(count: u32) -> Duration {
    Duration::from_secs(u64::from(count) * 24 * 3600)
}

impl KmsKey {
    /// Returns an enabled key with one version, and without a policy.
    pub fn new(id: KeyId, manager: KeyManager, first: KeyVersion, private_keys: PrivateKeys) -> Self {
        let (name, state, versions) = (id.to_string(), KeyState::Enabled, vec![first]);
        let (description, policy, tags, rotation) = Default::default();
        Self { id, name, manager, state, description, policy, tags, rotation, versions, private_keys }
    }

    /// Returns the public key of the newest version, for which blobs are encrypted.
    pub fn public_key(&self) -> PublicKey {
        self.versions.last().map(|version| version.public_key).unwrap_or_default()
    }

    /// Returns whether the KMS API shows this key.
    pub fn is_built_in(&self) -> bool {
        matches!(self.manager, KeyManager::Customer | KeyManager::Registry)
    }

    /// Returns the key's ARN. All regions share the built-in keys, so the caller chooses which one to write.
    pub fn arn(&self, region: &str, account_id: &str) -> String {
        match &self.private_keys {
            PrivateKeys::External { arn, .. } => arn.clone(),
            PrivateKeys::Local(_) => key_arn(region, account_id, self.id),
        }
    }
}

pub fn key_arn(region: &str, account_id: &str, id: KeyId) -> String {
    format!("arn:aws:kms:{region}:{account_id}:key/{id}")
}

impl Documents {
    /// Returns a key, or `None` if it has been deleted.
    pub fn key(&self, id: KeyId) -> Option<&KmsKey> {
        self.get(&id.to_string())
    }

    /// Returns whether anything has ever been set to be encrypted.
    pub fn uses_encryption(&self) -> bool {
        self.get::<KmsKey>("00000000-0000-0000-0000-000000000000").is_some()
    }

    /// Finds a built-in key by its id, its alias, or the ARN of either.
    pub fn find_key(&self, reference: &str, account_id: &str) -> Option<(&DocumentRecord, &KmsKey)> {
        let resource = match reference.splitn(6, ':').collect::<Vec<_>>()[..] {
            ["arn", _, "kms", _, account, resource] if account == account_id => {
                resource.strip_prefix("key/").unwrap_or(resource)
            }
            _ => reference,
        };
        let target = self.get::<KeyAlias>(resource).map(|alias| alias.key);
        self.all::<KmsKey>().filter(|(_, key)| key.is_built_in()).find(|(_, key)| {
            key.name == resource
                || Some(key.id) == target
                || (resource == DEFAULT_ALIAS && key.manager == KeyManager::Registry)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::Document;

    #[test]
    fn built_in_keys_are_found_by_id_alias_or_arn() {
        let key = |id, manager| {
            let version = KeyVersion { public_key: [1; 32], created_at: Timestamp(0), is_on_demand: false };
            let private_keys = PrivateKeys::Local(Encrypted { key_id: 1, bytes: Vec::new() });
            Document::from(KmsKey::new(KeyId(id), manager, version, private_keys))
        };
        let alias = KeyAlias { name: "alias/a".into(), key: KeyId(1) }.into();
        let all = [key(0, KeyManager::Cluster), key(1, KeyManager::Customer), key(2, KeyManager::Registry), alias];
        let at = Timestamp(0);
        let record = |document| DocumentRecord { revision: 1, created_at: at, changed_at: at, document };
        let documents: Documents = all.into_iter().map(record).collect();
        let find = |reference: &str| documents.find_key(reference, "012").map(|(_, key)| key.id.0);

        assert!(documents.uses_encryption() && !Documents::default().uses_encryption());
        assert_eq!(find(&KeyId(1).to_string()), Some(1));
        assert_eq!(find(&key_arn("eu-west-1", "012", KeyId(1))), Some(1));
        assert_eq!((find("alias/a"), find("arn:aws:kms:us-east-1:012:alias/a")), (Some(1), Some(1)));
        assert_eq!(find(DEFAULT_ALIAS), Some(2));
        for unknown in [&KeyId::CLUSTER.to_string(), &key_arn("eu-west-1", "999", KeyId(1)), "alias/b", ""] {
            assert_eq!(find(unknown), None, "{unknown}");
        }
    }
}
