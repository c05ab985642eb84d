use std::fmt;

use flotilla_base::{Secret, codec};
use flotilla_registry::Encrypted;
use flotilla_runtime::Host;
use serde::{Deserialize, Serialize};

use super::{FILE_LIMIT, KEY_BYTES, Keys, ROTATING_FILE_VERSION, WRAPPED_FILE_VERSION, wrap::WrappedKeyring};

/// A keyring's keys in plaintext, for sending to another node. They decrypt every secret of the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedKeys {
    pub sealing: u32,
    pub keys: Vec<(u32, [u8; KEY_BYTES])>,
}

impl ExportedKeys {
    /// Returns whether these keys can decrypt `encrypted` for `purpose`.
    pub fn can_decrypt(&self, purpose: &str, encrypted: &Encrypted) -> bool {
        self.to_keys().is_some_and(|keys| keys.decrypt(purpose, encrypted).is_ok())
    }

    /// Encrypts the keys with a passphrase, in the format of a keyring file, so that they can be stored in an untrusted
    /// place. Blocks for about 0.2 s.
    pub fn wrap(&self, host: &Host, passphrase: &Secret) -> Vec<u8> {
        let bare = codec::encode(ROTATING_FILE_VERSION, &(self.sealing, &self.keys));
        let wrapped = WrappedKeyring::encrypt(host, passphrase, bare.expect("numbers and bytes can be encoded"));
        codec::encode(WRAPPED_FILE_VERSION, &wrapped).expect("numbers and bytes can be encoded")
    }

    /// Reverses [`ExportedKeys::wrap`]. Returns `None` if the passphrase is wrong or the data is damaged.
    pub fn from_wrapped(wrapped: &[u8], passphrase: &Secret) -> Option<Self> {
        let wrapped: WrappedKeyring = codec::decode_version(WRAPPED_FILE_VERSION, FILE_LIMIT, wrapped).ok()?;
        let (sealing, keys) =
            codec::decode_version(ROTATING_FILE_VERSION, FILE_LIMIT, &wrapped.decrypt(passphrase)?).ok()?;
        Some(Self { sealing, keys })
    }

    pub(super) fn of(keys: &Keys) -> Self {
        let bare = |(id, key): &(u32, Secret)| {
            let mut bytes = [0; KEY_BYTES];
            bytes.copy_from_slice(key.expose());
            (*id, bytes)
        };
        Self { sealing: keys.active_key_id, keys: keys.keys.iter().map(bare).collect() }
    }

    /// Converts to the in-memory form. Returns `None` if the active key is missing.
    pub(super) fn to_keys(&self) -> Option<Keys> {
        let mut keys: Vec<_> = self.keys.iter().map(|(id, key)| (*id, Secret::new(*key))).collect();
        keys.sort_by_key(|(id, _)| *id);
        keys.dedup_by_key(|(id, _)| *id);
        keys.iter().any(|(id, _)| *id == self.sealing).then_some(Keys { keys, active_key_id: self.sealing })
    }
}

impl fmt::Debug for ExportedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<u32> = self.keys.iter().map(|(id, _)| *id).collect();
        f.debug_struct("ExportedKeys").field("sealing", &self.sealing).field("ids", &ids).finish_non_exhaustive()
    }
}

impl Drop for ExportedKeys {
    fn drop(&mut self) {
        for (_, key) in &mut self.keys {
            key.fill(0);
        }
        std::hint::black_box(&self.keys);
    }
}
