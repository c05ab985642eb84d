//! Tests encrypted blobs: they read like plain ones, no file shows their content, and a missing key destroys nothing.

use std::{path::PathBuf, sync::Mutex};

use flotilla_base::Secret;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::Throttle;

use super::*;
use crate::test_disk::TestDisk;

const MARKER: &[u8] = b"a secret marker";
const FRAME: usize = 32 << 10;

/// Keys are named by the byte that their private key repeats.
#[derive(Default)]
struct TestKeys {
    recipients: Mutex<Vec<u8>>,
    available: Mutex<Vec<u8>>,
}

fn public_keys(keys: &[u8]) -> Vec<PublicKey> {
    keys.iter().map(|key| public_key_of(&[*key; 32]).unwrap()).collect()
}

impl BlobKeys for TestKeys {
    fn is_in_use(&self) -> bool {
        true
    }

    fn recipients(&self, _: &Digest) -> Vec<PublicKey> {
        public_keys(&self.recipients.lock().unwrap())
    }

    fn is_in_open_repository(&self, _: &Digest) -> bool {
        true
    }

    fn private_key(&self, public_key: &PublicKey) -> Option<Secret> {
        let available = self.available.lock().unwrap();
        available.iter().find(|key| public_keys(&[**key]) == [*public_key]).map(|key| Secret::new([*key; 32]))
    }
}

async fn open_with(disk: &(impl Disk + Clone), recipients: &[u8], available: &[u8]) -> BlobStore {
    let store = open(disk).await;
    store.use_keys(Arc::new(TestKeys { recipients: recipients.to_vec().into(), available: available.to_vec().into() }));
    store
}

/// Returns content that has the marker in every frame.
fn marked(len: usize) -> Bytes {
    let mut bytes = content(len, 1).to_vec();
    for part in bytes.chunks_mut(FRAME).filter(|part| part.len() >= MARKER.len()) {
        part[..MARKER.len()].copy_from_slice(MARKER);
    }
    bytes.into()
}

fn files(disk: &MemoryDisk) -> Vec<PathBuf> {
    let shards = (0..=u8::MAX).map(|byte| format!("sealed/{byte:02x}"));
    let folders = shards.chain(["partial", "uploads", "quarantine"].map(String::from));
    folders.flat_map(|folder| disk.list(&Path::new(DIR).join(folder)).unwrap_or_default()).collect()
}

fn shows_marker(disk: &MemoryDisk) -> bool {
    files(disk).iter().any(|path| {
        let file = disk.open_to_read(path).unwrap();
        let mut bytes = vec![0; file.len().unwrap().min(2 * FRAME as u64) as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes.windows(MARKER.len()).any(|window| window == MARKER)
    })
}

fn encrypted_path(digest: &Digest) -> PathBuf {
    Path::new(DIR).join("sealed").join(&digest.hex()[..2]).join(format!("sha256-{}.enc", digest.hex()))
}

async fn protect(store: &BlobStore, digest: &Digest, keys: &[u8]) -> Result<bool, StorageError> {
    store.protect(digest, public_keys(keys), &Throttle::new(ByteLen::gib(100))).await
}

#[tokio::test]
async fn blobs_and_ranges_of_every_length_read_back_and_no_file_shows_them() {
    let disk = MemoryDisk::default();
    let lengths = [0, 1, FRAME - 1, FRAME, FRAME + 1, 5 * FRAME, P, P + FRAME + 77];
    let store = open_with(&disk, &[1], &[1]).await;
    for bytes in lengths.map(marked) {
        assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
    }
    assert!(!shows_marker(&disk));

    let again = open_with(&disk.crash(None), &[], &[1]).await;
    assert_eq!(again.usage().used, ByteLen(lengths.iter().sum::<usize>() as u64));
    for bytes in lengths.map(marked) {
        let edges = [0, 1, FRAME - 1, FRAME, FRAME + 1, 4 * FRAME + 3, P - 1, P + 1, bytes.len()];
        for (start, end) in edges.iter().flat_map(|start| edges.map(|end| (*start, end))) {
            if start < end && end <= bytes.len() {
                let range = ByteRange { start: start as u64, end: end as u64 };
                let reader = open_complete(&again, &sha256(&bytes)).await.range(range);
                assert_eq!(read(reader).await.unwrap(), bytes[start..end], "{start}..{end} of {}", bytes.len());
            }
        }
    }
    drop(fill(&open_with(&disk, &[], &[]).await, &marked(100)).await.unwrap());
    assert!(shows_marker(&disk), "the search must find the marker in a plain blob");
}

#[tokio::test]
async fn a_download_is_readable_while_it_grows_and_resumes_after_a_power_loss() {
    let (disk, bytes) = (MemoryDisk::default(), marked(3 * P + 77));
    let (digest, len) = (sha256(&bytes), ByteLen(bytes.len() as u64));
    let store = open_with(&disk, &[1], &[1]).await;
    let mut writer = store.begin(&digest, len).await.unwrap();
    let (reader, written) = (writer.reader(), 2 * P + 600);
    for part in bytes[..written].chunks(50_001) {
        writer.write(Bytes::copy_from_slice(part)).await.unwrap();
    }
    let early = reader.range(ByteRange { start: 5, end: 2 * P as u64 - 5 });
    assert_eq!(read(early).await.unwrap(), bytes[5..2 * P - 5]);
    writer.abandon().await;
    assert!(file_count(&disk, "partial") > 0 && !shows_marker(&disk));

    let store = open_with(&disk.crash(None), &[1], &[1]).await;
    assert_eq!(store.begin(&digest, len).await.unwrap().resume_at(), 2 * P as u64);
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
}

#[tokio::test]
async fn an_upload_resumes_after_a_power_loss_at_any_step() {
    let bytes = marked(3 * FRAME + 500);
    let run = async |disk: &MemoryDisk, fault: u64, acknowledged: &mut usize| {
        let store = open_with(disk, &[], &[1]).await;
        let id = store.start_upload(public_keys(&[1])).await.unwrap();
        disk.fail(Some(Fault::cut(fault)));
        // Each request ends inside a frame, which the next one writes again.
        for part in bytes.chunks(FRAME / 2 + 100) {
            let Ok(mut upload) = store.upload(id).await else { break };
            if upload.write(Bytes::copy_from_slice(part)).await.is_err() || upload.sync().await.is_err() {
                break;
            }
            *acknowledged += part.len();
        }
        id
    };
    for step in 1.. {
        let (disk, mut acknowledged) = (MemoryDisk::default(), 0);
        let id = run(&disk, step, &mut acknowledged).await;
        if acknowledged == bytes.len() {
            assert!(step > 5 && !shows_marker(&disk));
            break;
        }
        for seed in [None, Some(step), Some(step + 10_000)].into_iter().filter(|_| acknowledged > 0) {
            let store = open_with(&disk.crash(seed), &[], &[1]).await;
            let mut upload = store.upload(id).await.unwrap();
            let from = upload.len().0 as usize;
            // A write that the power loss tears takes the rest of its frame with it.
            let kept = if seed.is_some() { acknowledged / FRAME * FRAME } else { acknowledged };
            assert!(from >= kept, "step {step}, seed {seed:?}: {from} of {acknowledged}");
            upload.write(bytes.slice(from..)).await.unwrap();
            upload.publish(&sha256(&bytes)).await.unwrap();
            assert_eq!(read(open_complete(&store, &sha256(&bytes)).await).await.unwrap(), bytes);
        }
    }
}

#[tokio::test]
async fn a_blob_without_its_key_is_kept_and_a_new_copy_can_replace_it() {
    let (disk, bytes) = (MemoryDisk::default(), marked(P + 9));
    let digest = sha256(&bytes);
    drop(fill(&open_with(&disk, &[1], &[1]).await, &bytes).await.unwrap());

    let locked = open_with(&disk, &[2], &[2]).await;
    assert!(is_absent(&locked, &digest).await);
    assert_eq!(locked.locked_copy(&digest).await.unwrap().0, ByteLen(bytes.len() as u64));
    assert!(!protect(&locked, &digest, &[2]).await.unwrap() && !protect(&locked, &digest, &[]).await.unwrap());
    assert_eq!((locked.usage().blobs, locked.usage().quarantined), (1, 0));
    assert_eq!(read(open_complete(&open_with(&disk, &[], &[1]).await, &digest).await).await.unwrap(), bytes);

    assert_eq!(read(fill(&locked, &bytes).await.unwrap()).await.unwrap(), bytes);
    assert_eq!((locked.usage().blobs, locked.usage().used), (1, ByteLen(bytes.len() as u64)));
    assert!(locked.locked_copy(&digest).await.is_none());
}

#[tokio::test]
async fn a_changed_byte_is_never_served_and_the_quarantine_holds_ciphertext() {
    let bytes = marked(3 * FRAME);
    let digest = sha256(&bytes);
    // The magic number, the key slot, a nonce, the ciphertext, and the last tag.
    for offset in [0, 200, 4096, 4096 + FRAME + 1000, 4096 + 3 * (FRAME + 28) - 1] {
        let disk = MemoryDisk::default();
        drop(fill(&open_with(&disk, &[1], &[1]).await, &bytes).await.unwrap());
        disk.corrupt(&encrypted_path(&digest), offset);
        let store = open_with(&disk, &[1], &[1]).await;
        if let BlobLookup::Complete(reader) = store.find(&digest).await.unwrap() {
            assert!(matches!(read(reader).await, Err(StorageError::Quarantined { .. })), "{offset}");
        }
        assert_eq!((store.usage().blobs, store.usage().quarantined), (0, 1), "{offset}");
        assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
        assert!(!shows_marker(&disk));
    }
}

#[tokio::test]
async fn a_byte_that_changes_after_the_first_read_is_never_served() {
    let (disk, bytes) = (MemoryDisk::default(), marked(3 * FRAME));
    drop(fill(&open_with(&disk, &[1], &[1]).await, &bytes).await.unwrap());
    let store = open_with(&disk, &[1], &[1]).await;
    let reader = open_complete(&store, &sha256(&bytes)).await;
    assert_eq!(read(reader.reopen()).await.unwrap(), bytes);
    disk.corrupt(&encrypted_path(&sha256(&bytes)), 4096 + FRAME + 1000);
    assert!(matches!(read(reader).await, Err(StorageError::Quarantined { .. })));
}

#[tokio::test]
async fn conversion_disturbs_no_reader_and_leaves_exactly_the_new_keys() {
    let (disk, bytes) = (MemoryDisk::default(), marked(P + 9));
    let (store, digest) = (open_with(&disk, &[], &[1, 2, 3]).await, sha256(&bytes));
    drop(fill(&store, &bytes).await.unwrap());
    for keys in [&[1][..], &[1, 2], &[3], &[]] {
        let reader = open_complete(&store, &digest).await;
        assert!(protect(&store, &digest, keys).await.unwrap());
        assert_eq!(read(reader).await.unwrap(), bytes);
        assert_eq!(shows_marker(&disk), keys.is_empty());
        for key in [1, 2, 3] {
            let other = open_with(&disk.crash(None), &[], &[key]).await;
            assert_eq!(!is_absent(&other, &digest).await, keys.is_empty() || keys.contains(&key), "{keys:?} {key}");
        }
        assert_eq!((store.usage().blobs, store.usage().used), (1, ByteLen(bytes.len() as u64)));
    }
    disk.set_free(P as u64);
    assert!(
        !protect(&store, &digest, &[1]).await.unwrap(),
        "a conversion must not succeed without room for a second copy"
    );
}

/// A repository without a key may have just pushed the blob, and not linked it yet.
#[tokio::test]
async fn conversion_never_locks_a_blob() {
    let (disk, bytes) = (MemoryDisk::default(), marked(100));
    drop(fill(&open(&disk).await, &bytes).await.unwrap());
    let (store, digest) = (open_with(&disk, &[9, 1], &[9]).await, sha256(&bytes));
    for _ in 0..2 {
        assert!(!protect(&store, &digest, &[1]).await.unwrap());
        assert!(!shows_marker(&disk) && store.locked_copy(&digest).await.is_none());
    }
}

#[tokio::test]
async fn a_blob_that_was_open_when_its_key_went_can_be_replaced() {
    let (disk, bytes) = (MemoryDisk::default(), marked(100));
    let (store, keys) = (open(&disk).await, Arc::new(TestKeys::default()));
    store.use_keys(keys.clone());
    let use_key = |key| (*keys.recipients.lock().unwrap(), *keys.available.lock().unwrap()) = (vec![key], vec![key]);
    use_key(1);
    let reader = fill(&store, &bytes).await.unwrap();
    use_key(2);
    assert!(matches!(store.verify(&sha256(&bytes)).await, Err(StorageError::Locked { .. })));
    drop(fill(&store, &bytes).await.unwrap());
    assert!(store.verify(&sha256(&bytes)).await.unwrap());
    assert_eq!(read(reader).await.unwrap(), bytes);
}

#[tokio::test]
async fn a_power_loss_at_any_step_of_a_conversion_loses_nothing() {
    let bytes = marked(2 * FRAME + 9);
    let digest = sha256(&bytes);
    for (from, to) in [(&[][..], &[1][..]), (&[1], &[2]), (&[1], &[])] {
        'steps: for step in 1.. {
            for seed in [None, Some(step), Some(step + 10_000)] {
                let disk = MemoryDisk::default();
                let store = open_with(&disk, from, &[1, 2]).await;
                drop(fill(&store, &bytes).await.unwrap());
                disk.fail(Some(Fault::cut(step)));
                if matches!(protect(&store, &digest, to).await, Ok(true)) {
                    assert!(step > 3, "{from:?} to {to:?} took {step} steps");
                    break 'steps;
                }
                let (after, case) = (disk.crash(seed), format!("{from:?} to {to:?}, step {step}, seed {seed:?}"));
                let store = open_with(&after, to, &[1, 2]).await;
                assert_eq!(read(open_complete(&store, &digest).await).await.unwrap(), bytes, "{case}");
                assert!(protect(&store, &digest, to).await.unwrap(), "{case}");
                assert_eq!(shows_marker(&after), to.is_empty(), "{case}");
                let copies = files(&after).len();
                assert_eq!((copies, store.usage().used), (2, ByteLen(bytes.len() as u64)), "{case}");
            }
        }
    }
}

#[tokio::test]
async fn plain_remains_of_a_blob_that_must_be_encrypted_are_removed() {
    let (disk, damaged, partial) = (MemoryDisk::default(), marked(100), marked(3 * P));
    let store = open(&disk).await;
    drop(fill(&store, &damaged).await.unwrap());
    let mut writer = store.begin(&sha256(&partial), ByteLen(3 * P as u64)).await.unwrap();
    writer.write(partial.slice(..2 * P)).await.unwrap();
    writer.abandon().await;
    disk.corrupt(&encrypted_path(&sha256(&damaged)).with_extension(""), 50);
    assert!(!store.verify(&sha256(&damaged)).await.unwrap());
    let store = open_with(&disk, &[1], &[1]).await;
    assert!(shows_marker(&disk) && store.usage().quarantined == 1);
    store.remove_plain_leftovers().await.unwrap();
    assert_eq!((file_count(&disk, "partial"), file_count(&disk, "quarantine")), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_read_error_during_a_conversion_loses_neither_a_plain_nor_an_encrypted_blob() {
    let (bytes, throttle) = (marked(3 * FRAME), Throttle::new(ByteLen::gib(100)));
    let digest = sha256(&bytes);
    for from in [&[][..], &[2]] {
        let disk = TestDisk::default();
        drop(fill(&open_with(&disk.memory, from, &[2]).await, &bytes).await.unwrap());
        let store = quarantine::open_durable(&disk).await;
        store.use_keys(Arc::new(TestKeys { recipients: vec![1].into(), available: vec![1, 2].into() }));
        let path = encrypted_path(&digest).with_extension(if from.is_empty() { "" } else { "enc" });
        disk.make_unreadable(&path, rustix::io::Errno::IO.raw_os_error());
        let _outcome = store.protect(&digest, public_keys(&[1]), &throttle).await;
        let still_plain = store.remove_plain_leftovers().await.unwrap();
        assert_eq!((store.usage().quarantined, still_plain.len()), (1, usize::from(from.is_empty())), "{from:?}");
        assert_eq!(store.protect(&digest, public_keys(&[1]), &throttle).await.unwrap(), !from.is_empty());

        disk.heal();
        store.check_quarantine().await.unwrap();
        assert_eq!(store.take_written(), Some(vec![digest]), "the conversion must learn that the blob is back");
        assert!(store.protect(&digest, public_keys(&[1]), &throttle).await.unwrap());
        let store = open_with(&disk.memory, &[1], &[1]).await;
        assert_eq!(read(open_complete(&store, &digest).await).await.unwrap(), bytes);
        assert!(!shows_marker(&disk.memory));
    }
}

#[tokio::test]
async fn a_resumed_download_reads_its_encrypted_file_once() {
    let (disk, bytes) = (TestDisk::default(), marked(5 * P));
    let (store, digest) = (open_with(&disk, &[1], &[1]).await, sha256(&bytes));
    let mut writer = store.begin(&digest, ByteLen(5 * P as u64)).await.unwrap();
    writer.write(bytes.slice(..4 * P + 100)).await.unwrap();
    writer.abandon().await;
    // A frame that a crash has torn.
    disk.memory.corrupt(&store.0.layout.partial(&digest).data, 4 * P);
    disk.take_read_bytes();
    assert_eq!(store.begin(&digest, ByteLen(5 * P as u64)).await.unwrap().resume_at(), 3 * P as u64);
    assert!(disk.take_read_bytes() < 5 * P as u64);
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
}

/// A long sync delays the disk's probe, and the disk would count as hung.
#[tokio::test]
async fn a_conversion_syncs_its_file_in_steps() {
    let (disk, bytes) = (TestDisk::default(), content(20 * P, 1));
    drop(fill(&open(&disk.memory).await, &bytes).await.unwrap());
    let store = open_with(&disk, &[1], &[1]).await;
    assert!(protect(&store, &sha256(&bytes), &[1]).await.unwrap());
    assert!(disk.largest_sync_bytes() < 10 * P as u64, "{}", disk.largest_sync_bytes());
    assert!(store.verify(&sha256(&bytes)).await.unwrap());
}

/// A restore cannot write the outboard of a blob that only an external key opens.
#[tokio::test]
async fn a_missing_outboard_is_rebuilt_before_the_first_read_once_the_key_is_available() {
    let (disk, bytes) = (TestDisk::default(), marked(4 * P));
    let digest = sha256(&bytes);
    drop(fill(&open_with(&disk, &[1], &[1]).await, &bytes).await.unwrap());
    disk.remove(&encrypted_path(&digest).with_extension("pieces")).unwrap();
    assert!(!protect(&open_with(&disk, &[1], &[]).await, &digest, &[1]).await.unwrap());
    assert!(protect(&open_with(&disk, &[1], &[1]).await, &digest, &[1]).await.unwrap());
    let store = open_with(&disk, &[1], &[1]).await;
    disk.take_read_bytes();
    open_complete(&store, &digest).await.chunk().await.unwrap().unwrap();
    assert!(disk.take_read_bytes() < 2 * P as u64);
}

/// Stored files must open in every later release. The fixture is `MARKER`, encrypted for key 1, without the zeros that
/// fill its header.
#[tokio::test]
async fn a_file_of_the_first_format_opens() {
    let hex = include_str!("encrypted-file.txt").split_whitespace().collect::<String>();
    let bytes: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    let stored = [&bytes[..256], &[0; 4096 - 256], &bytes[256..]].concat();
    let (store, digest) = (open_with(&MemoryDisk::default(), &[], &[1]).await, sha256(MARKER));
    store.import_encrypted(&digest, move |file| file.write_at(0, &stored).map(|()| true)).await.unwrap();
    assert_eq!(read(open_complete(&store, &digest).await).await.unwrap(), MARKER);
}

#[tokio::test]
async fn an_encrypted_stream_can_be_read_from_any_offset_in_parts_of_any_size() {
    use crate::{Decryptor, EncryptedFile, Encryptor};
    let store = open_with(&MemoryDisk::default(), &[], &[1]).await;
    let encrypt = |plain: &[u8], key: u8| {
        let (mut encryptor, header) = Encryptor::new(&public_keys(&[key]), flotilla_runtime::Entropy::System).unwrap();
        let mut stored = header.clone();
        plain.chunks(20_001).for_each(|part| stored.extend(encryptor.update(part, false).unwrap()));
        stored.extend(encryptor.update(&[], true).unwrap());
        (header, stored)
    };
    for len in [0, 1, FRAME - 1, FRAME, FRAME + 1, 3 * FRAME + 7] {
        let plain = marked(len);
        let (header, mut stored) = encrypt(&plain, 1);
        assert_eq!(stored.len() as u64, EncryptedFile::stored_len(len as u64));
        assert!(!stored.windows(MARKER.len()).any(|window| window == MARKER));
        stored.extend(b"a trailer");
        for from in [0, 1, FRAME, FRAME + 5].into_iter().filter(|from| *from < len) {
            let decryptor = || store.decryptor(header.clone(), from as u64, len as u64).unwrap().unwrap();
            let (mut reading, mut frames) =
                (decryptor(), stored[Decryptor::stored_offset(from as u64) as usize..].to_vec());
            let read: Vec<u8> = frames.chunks(9_973).flat_map(|part| reading.update(part).unwrap()).collect();
            assert!(read == plain[from..], "{len} bytes from {from}");
            frames[12] ^= 1;
            assert!(decryptor().update(&frames).is_err());
        }
    }
    assert!(store.decryptor(encrypt(b"x", 2).0, 0, 1).unwrap().is_none());
}
