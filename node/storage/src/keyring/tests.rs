use std::{os::unix::fs::PermissionsExt, sync::Arc};

use flotilla_runtime::{Entropy, Fault, MemoryDisk};

use super::*;

fn keyring() -> (tempfile::TempDir, PathBuf, Keyring) {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("n1/keyring");
    let keyring = Keyring::open_or_create(&Host::system(), &dir).unwrap();
    (folder, dir, keyring)
}

#[test]
fn a_ciphertext_decrypts_after_a_restart_and_only_for_its_purpose() {
    let (_folder, dir, keyring) = keyring();
    let encrypted = keyring.encrypt("upstream", b"hunter2");
    assert_ne!(encrypted.bytes, keyring.encrypt("upstream", b"hunter2").bytes, "each encryption must use a new nonce");
    let again = Keyring::open_or_create(&Host::system(), &dir).unwrap();
    assert_eq!(again.decrypt("upstream", &encrypted).unwrap().expose(), b"hunter2");
    assert_eq!(again.decrypt("access-key", &encrypted).unwrap_err(), DecryptError::Invalid);
    let unknown = Encrypted { key_id: 9, bytes: encrypted.bytes };
    assert_eq!(again.decrypt("upstream", &unknown).unwrap_err(), DecryptError::UnknownKey(9));
}

#[test]
fn a_passphrase_protects_an_existing_keyring_and_is_then_required() {
    let (_folder, dir, keyring) = keyring();
    let encrypted = keyring.encrypt("upstream", b"hunter2");
    let (host, right, wrong) = (Host::system(), Secret::new(*b"correct horse"), Secret::new(*b"horse"));
    let open = |passphrase| Keyring::open_or_create_with_passphrase(&host, &dir, passphrase);
    let wrapped = open(Some(&right)).unwrap();
    wrapped.add(2, &Secret::new([7; KEY_BYTES])).unwrap();
    let file = std::fs::read(dir.join("keys")).unwrap();
    assert!(!file.windows(KEY_BYTES).any(|bytes| bytes == [7; KEY_BYTES]));
    assert!(matches!(open(None).err(), Some(KeyringError::PassphraseRequired(_))));
    assert!(matches!(open(Some(&wrong)).err(), Some(KeyringError::WrongPassphrase(_))));
    let again = open(Some(&right)).unwrap();
    assert!(again.has(2) && again.decrypt("upstream", &encrypted).unwrap().expose() == b"hunter2");
}

#[test]
fn a_damaged_or_truncated_ciphertext_is_refused() {
    let (_folder, _, keyring) = keyring();
    let encrypted = keyring.encrypt("upstream", b"hunter2");
    for n in 0..encrypted.bytes.len() {
        let mut bytes = encrypted.bytes.clone();
        bytes[n] ^= 1;
        assert!(keyring.decrypt("upstream", &Encrypted { key_id: 1, bytes }).is_err());
        let bytes = encrypted.bytes[..n].to_vec();
        assert!(keyring.decrypt("upstream", &Encrypted { key_id: 1, bytes }).is_err());
    }
}

#[test]
fn a_keyring_readable_by_others_is_refused_with_its_path() {
    let (_folder, dir, _) = keyring();
    for path in [dir.join("keys"), dir.clone()] {
        let before = std::fs::metadata(&path).unwrap().permissions();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o750)).unwrap();
        let refused = Keyring::open_or_create(&Host::system(), &dir).err().unwrap();
        assert!(matches!(&refused, KeyringError::Exposed { path: named, .. } if *named == path), "{refused}");
        std::fs::set_permissions(&path, before).unwrap();
    }
}

#[test]
fn power_loss_during_creation_leaves_a_valid_keyring_or_none() {
    for seed in 0..10 {
        for step in 1.. {
            let disk = MemoryDisk::default();
            disk.fail(Some(Fault::cut(step)));
            let dir = Path::new("/keyring");
            let host = |disk: MemoryDisk| Host { disk: Arc::new(disk), ..Host::system() };
            let first = Keyring::open_or_create(&host(disk.clone()), dir);
            let after = host(disk.crash(Some(seed)));
            let second = Keyring::open_or_create(&after, dir).unwrap();
            assert_eq!(after.disk.stat(&dir.join("keys")).unwrap().mode, 0o600);
            if let Ok(first) = first {
                let encrypted = first.encrypt("p", b"x");
                assert_eq!(
                    second.decrypt("p", &encrypted).unwrap().expose(),
                    b"x",
                    "a key that was used must survive a power loss"
                );
                break;
            }
        }
    }
}

#[test]
fn a_new_key_is_used_for_encryption_only_once_activated() {
    let (_folder, dir, keyring) = keyring();
    let (other_folder, other) = (tempfile::tempdir().unwrap(), Host::system());
    let other = Keyring::open_or_import(&other, &other_folder.path().join("keyring"), None, &keyring.export()).unwrap();
    let before = keyring.encrypt("p", b"old");
    let (id, key) = keyring.generate_key();
    assert_eq!((id > 1, keyring.active_key_id()), (true, 1));
    keyring.add(id, &key).unwrap();
    assert_eq!(keyring.encrypt("p", b"x").key_id, 1, "a new key must not be used before it is activated");
    assert!(matches!(other.activate(id), Err(KeyringError::UnknownKey { .. })));
    other.add(id, &key).unwrap();
    for keyring in [&keyring, &other] {
        keyring.activate(id).unwrap();
        assert_eq!((keyring.encrypt("p", b"x").key_id, keyring.active_key_id()), (id, id));
    }
    assert_eq!(other.decrypt("p", &keyring.encrypt("p", b"new")).unwrap().expose(), b"new");
    assert_eq!(other.decrypt("p", &before).unwrap().expose(), b"old");
    other.drop_before(id).unwrap();
    assert_eq!(other.decrypt("p", &before).unwrap_err(), DecryptError::UnknownKey(1));
    let again = Keyring::open_or_create(&Host::system(), &dir).unwrap();
    assert_eq!((again.active_key_id(), again.decrypt("p", &before).unwrap().expose()), (id, b"old".as_slice()));
}

#[test]
fn an_inactive_key_stays_inactive_after_a_restart() {
    let (_folder, dir, keyring) = keyring();
    let (id, key) = keyring.generate_key();
    keyring.add(id, &key).unwrap();
    let again = Keyring::open_or_create(&Host::system(), &dir).unwrap();
    assert_eq!(again.active_key_id(), 1);
    assert!(again.generate_key().0 > id, "an inactive key's id must not be reused");
    again.activate(id).unwrap();
    again.activate(1).unwrap();
    assert_eq!(again.active_key_id(), id, "an older key must not become active again");
    assert_eq!(
        std::fs::read(dir.join("keys")).unwrap()[0],
        FILE_VERSION,
        "the file must keep the format that older releases read"
    );
    again.drop_before(u32::MAX).unwrap();
    assert_eq!(again.encrypt("p", b"x").key_id, id, "the active key must not be dropped");
}

#[test]
fn a_keyring_catches_up_with_a_rotation_without_restoring_dropped_keys() {
    let key = |n: u8| [n; KEY_BYTES];
    let keys = |sealing: u32, ids: &[u8]| ExportedKeys {
        sealing,
        keys: ids.iter().map(|id| (u32::from(*id), key(*id))).collect(),
    };
    for (own, other, then, why) in [
        (keys(1, &[1]), keys(5, &[5]), keys(5, &[5]), "it was away"),
        (keys(1, &[1]), keys(5, &[1, 5]), keys(5, &[1, 5]), "the old one is still needed"),
        (keys(1, &[1, 5]), keys(5, &[5]), keys(5, &[5]), "it took the key and missed the rest"),
        (keys(5, &[1, 5]), keys(5, &[5]), keys(5, &[5]), "it missed that the old one is to be forgotten"),
        (keys(5, &[5]), keys(5, &[1, 5]), keys(5, &[5]), "the other one missed it"),
        (keys(5, &[5]), keys(1, &[1]), keys(5, &[5]), "the other one was away"),
        (keys(1, &[1, 5]), keys(1, &[1]), keys(1, &[1, 5]), "a new one is on its way"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let keyring = Keyring::open_or_import(&Host::system(), &folder.path().join("keyring"), None, &own).unwrap();
        keyring.catch_up_with(&other).unwrap();
        assert_eq!(keyring.export(), then, "{why}");
    }
}

#[test]
fn a_conflicting_key_is_replaced_and_an_excessive_key_id_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    // Use a fixed seed: with real randomness, two new key ids would occasionally be equal.
    let host = Host { entropy: Entropy::Seeded(Arc::new(1u64.into())), ..Host::system() };
    let keyring = Keyring::open_or_create(&host, &folder.path().join("keyring")).unwrap();
    let (mine, lost) = (keyring.generate_key(), keyring.generate_key());
    assert_ne!(mine.0, lost.0);
    keyring.add(mine.0, &mine.1).unwrap();
    let right = ExportedKeys { sealing: mine.0, keys: vec![(mine.0, [7; KEY_BYTES])] };
    let other_folder = tempfile::tempdir().unwrap();
    let other = Keyring::open_or_import(&Host::system(), &other_folder.path().join("keyring"), None, &right).unwrap();
    let encrypted = other.encrypt("p", b"x");
    assert!(right.can_decrypt("p", &encrypted) && !keyring.export().can_decrypt("p", &encrypted));
    keyring.catch_up_with(&right).unwrap();
    assert_eq!(
        keyring.decrypt("p", &encrypted).unwrap().expose(),
        b"x",
        "a different key with the same id must be replaced"
    );
    let far = keyring.add(u32::MAX, &Secret::new([9; KEY_BYTES]));
    assert!(matches!(far, Err(KeyringError::IdTooHigh { id: u32::MAX })));
    assert!(keyring.generate_key().0 < u32::MAX);
}

#[test]
fn keys_of_another_cluster_are_refused() {
    let (_folder, dir, keyring) = keyring();
    let (_other_folder, _, other) = self::keyring();
    let refused = Keyring::open_or_import(&Host::system(), &dir, None, &other.export()).err().unwrap();
    assert!(matches!(refused, KeyringError::ConflictingKey { id: 1 }), "{refused}");
    // Importing the keyring's own keys again is accepted.
    Keyring::open_or_import(&Host::system(), &dir, None, &keyring.export()).unwrap();
    let none = ExportedKeys { sealing: 1, keys: Vec::new() };
    let empty = Keyring::open_or_import(&Host::system(), &dir, None, &none).err().unwrap();
    assert!(matches!(empty, KeyringError::NoKey { .. }), "{empty}");
    assert!(matches!(keyring.add(2, &Secret::new(*b"short")), Err(KeyringError::ConflictingKey { id: 2 })));
}

#[test]
fn a_key_is_not_used_for_encryption_before_it_is_on_disk() {
    for step in 1.. {
        let disk = MemoryDisk::default();
        let host = |disk: MemoryDisk| Host { disk: Arc::new(disk), ..Host::system() };
        let dir = Path::new("/keyring");
        let keyring = Keyring::open_or_create(&host(disk.clone()), dir).unwrap();
        let (id, key) = keyring.generate_key();
        disk.fail(Some(Fault::cut(step)));
        let added = keyring.add(id, &key).and_then(|()| keyring.activate(id));
        let encrypted = keyring.encrypt("p", b"x");
        let after = Keyring::open_or_create(&host(disk.crash(Some(step))), dir).unwrap();
        assert_eq!(after.decrypt("p", &encrypted).unwrap().expose(), b"x", "a key must be on disk before it is used");
        if added.is_ok() {
            break;
        }
    }
}

#[test]
fn exported_keys_are_not_printed() {
    let (_folder, _, keyring) = keyring();
    let exported = keyring.export();
    let key = exported.keys[0].1;
    assert!(!format!("{exported:?}").contains(&format!("{}, {}", key[0], key[1])), "{exported:?}");
}

#[test]
fn wrapped_keys_open_only_with_the_right_passphrase_and_all_bytes() {
    let (_folder, _, keyring) = keyring();
    let (id, key) = keyring.generate_key();
    keyring.add(id, &key).unwrap();
    let exported = keyring.export();
    let (right, wrong) = (Secret::new(*b"correct horse"), Secret::new(*b"horse"));
    let wrapped = exported.wrap(&Host::system(), &right);
    assert_eq!(ExportedKeys::from_wrapped(&wrapped, &right), Some(exported));
    assert_eq!(ExportedKeys::from_wrapped(&wrapped, &wrong), None);
    assert_eq!(ExportedKeys::from_wrapped(&wrapped[..wrapped.len() - 1], &right), None);
    assert!(!wrapped.windows(KEY_BYTES).any(|bytes| bytes == key.expose()));
}
