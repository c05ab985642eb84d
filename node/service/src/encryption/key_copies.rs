//! This node's own copy of each key that its blob files may be encrypted for.
//!
//! The state can lose a key that files already use: a promotion voids its creation, or the state's volume is rolled
//! back. Such a *former* key opens those files until they are converted, and is forgotten once no file names it.
//!
//! The copies lie beside the blobs. A keyring that only this node has encrypts them, because a rotation of the
//! cluster's keyring can be void too.
//!
//! With a bucket, a void key stays as long as its former log, because an object may need it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, Secret, Timestamp, causes, codec};
use flotilla_registry::{
    document::Documents,
    kms::{KEY_PURPOSE, KeyId, KeyManager, KeyState, KeyVersion, KmsKey, PrivateKeys, PublicKey},
};
use flotilla_runtime::{Host, Published, read_file, write_private_file};
use flotilla_state::View;
use flotilla_storage::{Keyring, KeyringError};
use parking_lot::{Mutex, RwLock};

const FORMAT: u8 = 1;
/// Maximum size of the file. A thousand keys with a hundred versions each take a sixth of it.
const FILE_LIMIT: ByteLen = ByteLen::mib(64);

/// The private key of each version of each key.
type Copies = BTreeMap<PublicKey, PrivateKeys>;

#[derive(Debug, thiserror::Error)]
pub(super) enum KeyCopiesError {
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
}

/// The methods that change the copies do blocking I/O.
pub(super) struct KeyCopies {
    host: Host,
    path: PathBuf,
    cluster_keyring: Arc<Keyring>,
    own_keyring: Keyring,
    /// The content of the file.
    copies: RwLock<Arc<Copies>>,
    /// The documents whose keys were copied last. Its lock serialises changes of the file.
    followed: Mutex<Arc<Documents>>,
}

impl KeyCopies {
    /// Reads the copies from the file `path`, and adds the keys `void`. Sets a damaged file aside.
    pub(super) fn open(
        host: &Host,
        path: &Path,
        cluster_keyring: Arc<Keyring>,
        void: &[KmsKey],
    ) -> Result<Self, KeyCopiesError> {
        let own_keyring = cluster_keyring.of_this_node()?;
        let content = read_file(&*host.disk, path, FILE_LIMIT.0).map_err(io_error("read", path))?;
        let copies = match content.map(|content| codec::decode_version(FORMAT, FILE_LIMIT, &content)).transpose() {
            Ok(copies) => copies.unwrap_or_default(),
            Err(error) => {
                let aside = path.with_extension(format!("damaged-{}", host.clock.now().0));
                host.disk.rename(path, &aside).map_err(io_error("rename", path))?;
                tracing::warn!(path = %aside.display(), error = causes(&error), "set damaged copies of keys aside");
                Copies::new()
            }
        };
        let (host, path, copies) = (host.clone(), path.to_owned(), RwLock::new(Arc::new(copies)));
        let opened = Self { host, path, cluster_keyring, own_keyring, copies, followed: Mutex::default() };
        let mut copies = Copies::clone(&opened.copies());
        void.iter().for_each(|key| _ = opened.add(&mut copies, key));
        opened.save(copies)?;
        Ok(opened)
    }

    /// Copies the keys in `view`, and forgets those that were deleted. Returns `false` if the cluster's keyring cannot
    /// decrypt one of them yet.
    pub(super) fn follow(&self, view: &Published<View>) -> Result<bool, KeyCopiesError> {
        let mut followed = self.followed.lock();
        let (documents, mut copies) = (view.load().documents.clone(), Copies::clone(&self.copies()));
        for (_, key) in followed.all::<KmsKey>() {
            if matches!(key.state, KeyState::PendingDeletion { .. }) && documents.key(key.id).is_none() {
                key.versions.iter().for_each(|version| drop(copies.remove(&version.public_key)));
            }
        }
        let unreadable = documents.all::<KmsKey>().filter(|(_, key)| !self.add(&mut copies, key)).count();
        self.save(copies)?;
        *followed = documents;
        Ok(unreadable == 0)
    }

    /// Forgets the `unused` keys, except those that `view` has.
    pub(super) fn forget(&self, unused: &BTreeSet<PublicKey>, view: &Published<View>) -> Result<(), KeyCopiesError> {
        let _followed = self.followed.lock();
        let (former, mut copies) = (self.former(&view.load().documents), Copies::clone(&self.copies()));
        copies.retain(|public_key, _| !(unused.contains(public_key) && former.contains(public_key)));
        self.save(copies)
    }

    /// Adds the versions of `key` that `copies` lacks. Returns `false` if they cannot be decrypted.
    fn add(&self, copies: &mut Copies, key: &KmsKey) -> bool {
        let PrivateKeys::Local(encrypted) = &key.private_keys else {
            copies.insert(key.public_key(), key.private_keys.clone());
            return true;
        };
        for (at, KeyVersion { public_key, .. }) in key.versions.iter().enumerate() {
            if self.decrypt(copies, public_key).is_none() {
                let Ok(all) = self.cluster_keyring.decrypt(KEY_PURPOSE, encrypted) else { return false };
                let Some(private_key) = all.expose().as_chunks::<32>().0.get(at) else { return false };
                copies.insert(*public_key, PrivateKeys::Local(self.own_keyring.encrypt(KEY_PURPOSE, private_key)));
            }
        }
        true
    }

    fn save(&self, copies: Copies) -> Result<(), KeyCopiesError> {
        if copies != *self.copies() {
            let content = codec::encode(FORMAT, &copies).map_err(io::Error::other);
            let written = content.and_then(|content| write_private_file(&*self.host.disk, &self.path, &content));
            written.map_err(io_error("write", &self.path))?;
            *self.copies.write() = Arc::new(copies);
        }
        Ok(())
    }

    fn copies(&self) -> Arc<Copies> {
        self.copies.read().clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.copies().is_empty()
    }

    /// Returns the private key for `public_key`, if that is a built-in key.
    pub(super) fn private_key(&self, public_key: &PublicKey) -> Option<Secret> {
        self.decrypt(&self.copies(), public_key)
    }

    fn decrypt(&self, copies: &Copies, public_key: &PublicKey) -> Option<Secret> {
        let PrivateKeys::Local(encrypted) = copies.get(public_key)? else { return None };
        self.own_keyring.decrypt(KEY_PURPOSE, encrypted).ok()
    }

    /// Returns the keys that `documents` lacks.
    pub(super) fn former(&self, documents: &Documents) -> BTreeSet<PublicKey> {
        let mut former = BTreeSet::from_iter(self.copies().keys().copied());
        for version in documents.all::<KmsKey>().flat_map(|(_, key)| &key.versions) {
            former.remove(&version.public_key);
        }
        former
    }

    /// Returns the former keys that only the external service can decrypt, each under its [`former_id`].
    pub(super) fn former_external(&self, documents: &Documents) -> Vec<KmsKey> {
        let copies = self.copies();
        let key = |public_key| {
            let private_keys = copies.get(&public_key).filter(|it| matches!(it, PrivateKeys::External { .. }))?;
            let version = KeyVersion { public_key, created_at: Timestamp(0), is_on_demand: false };
            Some(KmsKey::new(former_id(&public_key), KeyManager::External, version, private_keys.clone()))
        };
        self.former(documents).into_iter().filter_map(key).collect()
    }
}

/// Returns the id of a former external key. The state may use its old id for another key pair.
pub(super) fn former_id(public_key: &PublicKey) -> KeyId {
    KeyId(public_key.first_chunk().copied().map_or(0, u128::from_be_bytes))
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> KeyCopiesError {
    let path = path.to_owned();
    move |source| KeyCopiesError::Io { operation, path, source }
}
