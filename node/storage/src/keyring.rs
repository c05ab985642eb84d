//! The keys that encrypt the cluster's secrets: upstream passwords, access keys, and the key of the cluster's CA. They
//! are stored in their own file, outside sled and the replicated state. A backup of the state therefore does not reveal
//! them, and a damaged state store does not lose them.
//!
//! Each purpose uses its own key, derived from a cluster key, and the purpose is also authenticated. A value encrypted
//! for one purpose therefore cannot be decrypted for another.
//!
//! Key rotation has three steps, so that a new key reaches every node before any node encrypts with it:
//! 1. [`Keyring::add`] makes the key available for decryption.
//! 2. [`Keyring::activate`] starts encrypting with it.
//! 3. [`Keyring::drop_before`] removes the older keys, once no value is encrypted with them.
//!
//! A node that missed a step catches up from another node's keyring ([`Keyring::catch_up_with`]).
//!
//! Invariant: a key is never used for encryption before it is durable in the file.

mod exported;
#[cfg(test)]
mod tests;
mod wrap;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
pub use exported::ExportedKeys;
use flotilla_base::{
    ByteLen, Secret,
    codec::{self, CodecError},
};
use flotilla_registry::Encrypted;
use flotilla_runtime::{Host, read_file, write_private_file};
use parking_lot::{Mutex, RwLock};
use wrap::WrappedKeyring;

/// The file format that holds only the keys. The newest key is the active one.
const FILE_VERSION: u8 = 1;
/// The file format during a key rotation, when the newest key is not active yet. It also records which key is active.
/// After the rotation the file is written in format 1 again, so that older releases can read it.
const ROTATING_FILE_VERSION: u8 = 2;
/// The file format that is encrypted with a passphrase. The decrypted content is in format 1 or 2.
const WRAPPED_FILE_VERSION: u8 = 3;
/// The first byte of every encrypted value.
const CIPHERTEXT_VERSION: u8 = 1;
const KEY_BYTES: usize = 32;
/// Maximum size of the keyring file. Even a thousand keys fit.
const FILE_LIMIT: ByteLen = ByteLen::kib(64);
/// The key derivation context. It must never change, because the encrypted values in the state depend on it.
const DERIVATION: &str = "flotilla 2026-11 keyring: key of a purpose";
/// The permission bits for group and others.
const GROUP_OTHER_BITS: u32 = 0o077;
/// Maximum difference between a new key's id and the previous id.
///
/// The difference is random, so that two keys are unlikely to get the same id. Counting 1, 2, 3 would produce
/// duplicates in two cases:
/// - Two nodes generate a key at the same time.
/// - A node generates a key, and is lost before any other node learns of that key.
const MAX_ID_STEP: u32 = 1 << 16;
/// When a key is added, its id may be at most this much higher than the newest id in the keyring. Otherwise one node
/// could use up all ids by choosing a huge one.
const MAX_ID_AHEAD: u32 = 64 * MAX_ID_STEP;

/// The cluster's encryption keys, stored in a file with mode 0600. Each encrypted value records the id of its key.
pub struct Keyring {
    host: Host,
    path: PathBuf,
    /// The passphrase that encrypts the file, if any.
    passphrase: Option<Secret>,
    keys: RwLock<Arc<Keys>>,
    /// Serialises updates of the file.
    update_lock: Mutex<()>,
}

#[derive(Clone)]
struct Keys {
    /// The keys, sorted by id. Never empty.
    keys: Vec<(u32, Secret)>,
    /// The id of the key that encrypts new values. It is always in `keys`.
    active_key_id: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is accessible to other users (mode {mode:o}): restrict it with chmod go= {}", path.display(), path.display())]
    Exposed { path: PathBuf, mode: u32 },
    #[error("{} is not a keyring", path.display())]
    Malformed { path: PathBuf, source: CodecError },
    #[error("{} contains no keys, or lacks its active key", path.display())]
    NoKey { path: PathBuf },
    /// The file is encrypted with a passphrase, but none is configured.
    #[error("{} is encrypted with a passphrase: set node.keyring_passphrase_file or node.keyring_passphrase_command", .0.display())]
    PassphraseRequired(PathBuf),
    #[error("cannot decrypt {}: the passphrase is wrong, or the file is damaged", .0.display())]
    WrongPassphrase(PathBuf),
    /// A different key has the same id. Either two nodes generated that id at once, or the key belongs to another
    /// cluster.
    #[error("the keyring already has a different key with id {id}")]
    ConflictingKey { id: u32 },
    #[error("the keyring has no key {id}")]
    UnknownKey { id: u32 },
    #[error("key id {id} is too far above the newest id in the keyring")]
    IdTooHigh { id: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    #[error("encrypted with key {0}, which this node does not have")]
    UnknownKey(u32),
    #[error("encrypted in unknown format {0}")]
    UnknownFormat(u8),
    /// The value is damaged, or was encrypted for another purpose.
    #[error("cannot decrypt the value")]
    Invalid,
}

impl Keyring {
    /// Loads the keyring from the folder `dir`, or creates the folder and a keyring with one new key.
    ///
    /// # Errors
    /// Any [`KeyringError`]. In particular, fails with [`KeyringError::Exposed`] instead of using keys that other users
    /// may have read.
    pub fn open_or_create(host: &Host, dir: &Path) -> Result<Self, KeyringError> {
        Self::open_or_create_with_passphrase(host, dir, None)
    }

    /// Like [`Keyring::open_or_create`], but the file is encrypted with `passphrase` if one is given. An existing
    /// unencrypted file is converted. Blocks for about 0.2 s.
    ///
    /// # Errors
    /// Same as [`Keyring::open_or_create`], including [`KeyringError::PassphraseRequired`] and
    /// [`KeyringError::WrongPassphrase`].
    pub fn open_or_create_with_passphrase(
        host: &Host,
        dir: &Path,
        passphrase: Option<&Secret>,
    ) -> Result<Self, KeyringError> {
        let first = || Keys { keys: vec![(1, Secret::new(host.entropy.bytes::<KEY_BYTES>()))], active_key_id: 1 };
        Self::open_or(host, dir, passphrase, first)
    }

    /// Adds another node's keys, `exported`, to the keyring in the folder `dir`. Creates the keyring if there is none.
    /// Existing keys are kept, so that an attempt to join the cluster can be repeated.
    ///
    /// # Errors
    /// Same as [`Keyring::open_or_create`]. Fails with [`KeyringError::ConflictingKey`] if the keys come from another
    /// cluster.
    pub fn open_or_import(
        host: &Host,
        dir: &Path,
        passphrase: Option<&Secret>,
        exported: &ExportedKeys,
    ) -> Result<Self, KeyringError> {
        let path = dir.join("keys");
        let imported = exported.to_keys().ok_or(KeyringError::NoKey { path })?;
        let keyring = Self::open_or(host, dir, passphrase, || imported.clone())?;
        keyring.change(|keys| {
            for (id, key) in &imported.keys {
                keys.insert(*id, key)?;
            }
            keys.active_key_id = keys.active_key_id.max(imported.active_key_id);
            Ok(())
        })?;
        Ok(keyring)
    }

    fn open_or(
        host: &Host,
        dir: &Path,
        passphrase: Option<&Secret>,
        first: impl FnOnce() -> Keys,
    ) -> Result<Self, KeyringError> {
        let path = dir.join("keys");
        let disk = &*host.disk;
        disk.create_private_dir(dir).map_err(io_error("create", dir))?;
        refuse_exposed(dir, disk.stat(dir).map_err(io_error("examine", dir))?.mode)?;
        match disk.stat(&path) {
            Ok(found) => refuse_exposed(&path, found.mode)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                write(host, &path, passphrase, &first())?;
                tracing::info!(path = %path.display(), "keyring created");
            }
            Err(error) => return Err(io_error("examine", &path)(error)),
        }
        let mut content = read_file(disk, &path, FILE_LIMIT.0).map_err(io_error("read", &path))?.unwrap_or_default();
        let malformed = |source| KeyringError::Malformed { path: path.clone(), source };
        let was_wrapped = content.first() == Some(&WRAPPED_FILE_VERSION);
        if was_wrapped {
            let passphrase = passphrase.ok_or_else(|| KeyringError::PassphraseRequired(path.clone()))?;
            let wrapped: WrappedKeyring =
                codec::decode_version(WRAPPED_FILE_VERSION, FILE_LIMIT, &content).map_err(malformed)?;
            content = wrapped.decrypt(passphrase).ok_or_else(|| KeyringError::WrongPassphrase(path.clone()))?;
        }
        let exported = match content.first() {
            Some(&ROTATING_FILE_VERSION) => {
                let (active_key_id, keys) =
                    codec::decode_version(ROTATING_FILE_VERSION, FILE_LIMIT, &content).map_err(malformed)?;
                ExportedKeys { sealing: active_key_id, keys }
            }
            _ => {
                let keys: Vec<(u32, [u8; KEY_BYTES])> =
                    codec::decode_version(FILE_VERSION, FILE_LIMIT, &content).map_err(malformed)?;
                ExportedKeys { sealing: keys.iter().map(|(id, _)| *id).max().unwrap_or_default(), keys }
            }
        };
        let keys = exported.to_keys().ok_or_else(|| KeyringError::NoKey { path: path.clone() })?;
        if passphrase.is_some() && !was_wrapped {
            write(host, &path, passphrase, &keys)?;
            tracing::info!(path = %path.display(), "encrypted the keyring with the passphrase");
        }
        let (passphrase, keys) = (passphrase.cloned(), RwLock::new(Arc::new(keys)));
        Ok(Self { host: host.clone(), path, passphrase, keys, update_lock: Mutex::default() })
    }

    /// Opens or creates a second keyring below this one's folder, with the same passphrase. Its key never leaves this
    /// node, and is not rotated.
    ///
    /// # Errors
    /// Same as [`Keyring::open_or_create_with_passphrase`].
    pub fn of_this_node(&self) -> Result<Self, KeyringError> {
        Self::open_or_create_with_passphrase(&self.host, &self.path.with_file_name("node"), self.passphrase.as_ref())
    }

    /// Returns all keys, for sending to a node that has been admitted to the cluster.
    pub fn export(&self) -> ExportedKeys {
        ExportedKeys::of(&self.keys())
    }

    /// Returns the id of the key that encrypts new values.
    pub fn active_key_id(&self) -> u32 {
        self.keys().active_key_id
    }

    /// Returns whether the keyring has the key `id`.
    pub fn has(&self, id: u32) -> bool {
        self.keys().get(id).is_some()
    }

    /// Generates a new key, with an id above all local ids. The key is not added to the keyring.
    pub fn generate_key(&self) -> (u32, Secret) {
        let last = self.keys().keys.last().map_or(0, |(id, _)| *id);
        let step = 1 + u32::from_be_bytes(self.host.entropy.bytes()) % MAX_ID_STEP;
        (last.saturating_add(step), Secret::new(self.host.entropy.bytes::<KEY_BYTES>()))
    }

    /// Adds a key for decryption only. Adding the same key again does nothing. Blocks until the change is durable.
    ///
    /// # Errors
    /// - [`KeyringError::ConflictingKey`] if a different key already has this id.
    /// - [`KeyringError::IdTooHigh`] if `id` is too far above the highest known id.
    /// - [`KeyringError::Io`] if the keyring cannot be written.
    pub fn add(&self, id: u32, key: &Secret) -> Result<(), KeyringError> {
        self.change(|keys| {
            let last = keys.keys.last().map_or(0, |(id, _)| *id);
            if id > last.saturating_add(MAX_ID_AHEAD) {
                return Err(KeyringError::IdTooHigh { id });
            }
            keys.insert(id, key)
        })
    }

    /// Updates this keyring from another node's keyring. The caller must trust that node. Blocks until the change is
    /// durable.
    ///
    /// - Keys that are newer than this node's active key are copied.
    /// - An old key is kept only if both nodes still have it.
    ///
    /// # Errors
    /// - [`KeyringError::NoKey`] if `other` does not contain the key that it names as active.
    /// - [`KeyringError::Io`] if the file cannot be written.
    pub fn catch_up_with(&self, other: &ExportedKeys) -> Result<(), KeyringError> {
        let other = other.to_keys().ok_or_else(|| KeyringError::NoKey { path: self.path.clone() })?;
        self.change(|keys| {
            let own = std::mem::take(&mut keys.keys);
            let has = |keys: &[(u32, Secret)], id| keys.iter().any(|(existing, _)| *existing == id);
            let newer = own.iter().filter(|(id, _)| *id > other.active_key_id && !has(&other.keys, *id));
            let taken = other.keys.iter().filter(|(id, _)| *id > keys.active_key_id || has(&own, *id));
            let mut all: Vec<_> = taken.chain(newer).cloned().collect();
            all.sort_by_key(|(id, _)| *id);
            *keys = Keys { keys: all, active_key_id: keys.active_key_id.max(other.active_key_id) };
            Ok(())
        })
    }

    /// Replaces all keys with those of another node, which the caller must trust. This undoes a rotation that a
    /// promotion has voided. Blocks until the change is durable.
    ///
    /// # Errors
    /// Same as [`Keyring::catch_up_with`].
    pub fn replace_with(&self, other: &ExportedKeys) -> Result<(), KeyringError> {
        let other = other.to_keys().ok_or_else(|| KeyringError::NoKey { path: self.path.clone() })?;
        self.change(|keys| {
            *keys = other;
            Ok(())
        })
    }

    /// Makes `id` the key that encrypts new values, unless a newer key is already active. Blocks until the change is
    /// durable.
    ///
    /// # Errors
    /// [`KeyringError::UnknownKey`] if the keyring has no such key. [`KeyringError::Io`] if the change cannot be saved.
    pub fn activate(&self, id: u32) -> Result<(), KeyringError> {
        self.change(|keys| {
            if keys.keys.iter().all(|(existing, _)| *existing != id) {
                return Err(KeyringError::UnknownKey { id });
            }
            keys.active_key_id = keys.active_key_id.max(id);
            Ok(())
        })
    }

    /// Removes the keys older than `id`, but never the active key. Values encrypted with the removed keys, notably
    /// tokens, can no longer be decrypted. Blocks until the change is durable.
    ///
    /// # Errors
    /// [`KeyringError::Io`] if the keyring file cannot be written.
    pub fn drop_before(&self, id: u32) -> Result<(), KeyringError> {
        self.change(|keys| {
            let active_key_id = keys.active_key_id;
            keys.keys.retain(|(existing, _)| *existing >= id || *existing >= active_key_id);
            Ok(())
        })
    }

    fn change(&self, change: impl FnOnce(&mut Keys) -> Result<(), KeyringError>) -> Result<(), KeyringError> {
        let _changing = self.update_lock.lock();
        let existing = self.keys();
        let mut keys = Keys::clone(&existing);
        change(&mut keys)?;
        let are_same = keys.exposed().eq(existing.exposed());
        if keys.active_key_id == existing.active_key_id && are_same {
            return Ok(());
        }
        write(&self.host, &self.path, self.passphrase.as_ref(), &keys)?;
        *self.keys.write() = Arc::new(keys);
        Ok(())
    }

    fn keys(&self) -> Arc<Keys> {
        self.keys.read().clone()
    }

    /// Encrypts `plaintext` with the active key. `purpose` is a label, such as `secret`, that must be given again to
    /// decrypt the value.
    ///
    /// # Panics
    /// Panics if `plaintext` exceeds the limit of AES-GCM (64 GiB).
    pub fn encrypt(&self, purpose: &str, plaintext: &[u8]) -> Encrypted {
        let keys = self.keys();
        let key_id = keys.active_key_id;
        let key = keys.get(key_id).expect("the active key was checked to be present when the file was read");
        self.encrypt_with(key_id, key, purpose, plaintext)
    }

    /// Like [`Keyring::encrypt`], once with each key that is older than the active one.
    pub fn encrypt_with_older_keys(&self, purpose: &str, plaintext: &[u8]) -> Vec<Encrypted> {
        let keys = self.keys();
        let older = keys.keys.iter().filter(|(id, _)| *id < keys.active_key_id);
        older.map(|(id, key)| self.encrypt_with(*id, key, purpose, plaintext)).collect()
    }

    fn encrypt_with(&self, key_id: u32, key: &Secret, purpose: &str, plaintext: &[u8]) -> Encrypted {
        let nonce: [u8; NONCE_LEN] = self.host.entropy.bytes();
        let mut text = plaintext.to_vec();
        cipher(key, purpose)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), associated_data(key_id, purpose), &mut text)
            .expect("a value in memory is far below 64 GiB");
        let bytes = [&[CIPHERTEXT_VERSION], nonce.as_slice(), &text].concat();
        Encrypted { key_id, bytes }
    }

    /// Decrypts a value that was encrypted for `purpose`.
    ///
    /// # Errors
    /// [`DecryptError`] if the key is missing, or the value is damaged or was encrypted for another purpose.
    pub fn decrypt(&self, purpose: &str, encrypted: &Encrypted) -> Result<Secret, DecryptError> {
        self.keys().decrypt(purpose, encrypted)
    }
}

impl Keys {
    fn exposed(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.keys.iter().map(|(id, key)| (*id, key.expose()))
    }

    fn get(&self, id: u32) -> Option<&Secret> {
        self.keys.iter().find(|(existing, _)| *existing == id).map(|(_, key)| key)
    }

    fn insert(&mut self, id: u32, key: &Secret) -> Result<(), KeyringError> {
        match self.keys.binary_search_by_key(&id, |(id, _)| *id) {
            Ok(at) if self.keys[at].1.expose() == key.expose() => Ok(()),
            Err(at) if key.expose().len() == KEY_BYTES => {
                self.keys.insert(at, (id, key.clone()));
                Ok(())
            }
            _ => Err(KeyringError::ConflictingKey { id }),
        }
    }

    fn decrypt(&self, purpose: &str, encrypted: &Encrypted) -> Result<Secret, DecryptError> {
        let unknown = DecryptError::UnknownKey(encrypted.key_id);
        let key = self.get(encrypted.key_id).ok_or(unknown)?;
        let (&format, rest) = encrypted.bytes.split_first().ok_or(DecryptError::Invalid)?;
        if format != CIPHERTEXT_VERSION {
            return Err(DecryptError::UnknownFormat(format));
        }
        let (nonce, text) = rest.split_first_chunk::<NONCE_LEN>().ok_or(DecryptError::Invalid)?;
        let mut text = text.to_vec();
        let plain = cipher(key, purpose)
            .open_in_place(Nonce::assume_unique_for_key(*nonce), associated_data(encrypted.key_id, purpose), &mut text)
            .map_err(|_| DecryptError::Invalid)?;
        let secret = Secret::new(&*plain);
        text.fill(0);
        Ok(secret)
    }
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> KeyringError {
    let path = path.to_owned();
    move |source| KeyringError::Io { operation, path, source }
}

fn write(host: &Host, path: &Path, passphrase: Option<&Secret>, keys: &Keys) -> Result<(), KeyringError> {
    let exported = ExportedKeys::of(keys);
    let content = match exported.keys.last() {
        Some((newest, _)) if *newest == exported.sealing => codec::encode(FILE_VERSION, &exported.keys),
        _ => codec::encode(ROTATING_FILE_VERSION, &(exported.sealing, &exported.keys)),
    };
    let wrapped = content.and_then(|content| match passphrase {
        Some(passphrase) => codec::encode(WRAPPED_FILE_VERSION, &WrappedKeyring::encrypt(host, passphrase, content)),
        None => Ok(content),
    });
    let content = wrapped.map_err(|source| KeyringError::Malformed { path: path.to_owned(), source })?;
    write_private_file(&*host.disk, path, &content).map_err(io_error("write", path))
}

fn refuse_exposed(path: &Path, mode: u32) -> Result<(), KeyringError> {
    match mode & GROUP_OTHER_BITS {
        0 => Ok(()),
        _ => Err(KeyringError::Exposed { path: path.to_owned(), mode }),
    }
}

fn cipher(key: &Secret, purpose: &str) -> LessSafeKey {
    let mut derived = blake3::Hasher::new_derive_key(DERIVATION);
    derived.update(key.expose()).update(purpose.as_bytes());
    let key = UnboundKey::new(&AES_256_GCM, derived.finalize().as_bytes()).expect("32 bytes are an AES-256 key");
    LessSafeKey::new(key)
}

/// Returns the additional authenticated data: the key id and the purpose.
fn associated_data(key_id: u32, purpose: &str) -> Aad<Vec<u8>> {
    Aad::from([&key_id.to_be_bytes(), purpose.as_bytes()].concat())
}
