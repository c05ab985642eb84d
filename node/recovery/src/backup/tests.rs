//! Tests that back up a node's state and restore it to a node that starts.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_aws::flotilla::CreateBackupOutput;
use flotilla_base::{ByteLen, Secret, Timestamp};
use flotilla_consensus::Consensus;
use flotilla_oci::{Digest, MediaType, Name};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Host, MemoryDisk};
use flotilla_service::ACCESS_KEY_PURPOSE;
use flotilla_state::{MAX_LEVEL, Op, PushBlob, PushImage};
use flotilla_storage::{Keyring, Passphrase, data_folder::DataFolder};
use tempfile::TempDir;

use super::{
    arguments::BlobChoice,
    folder::FolderWriter,
    holdings::CopyName,
    images::ImageCounts,
    index::BackupEntry,
    restore::{RestoreReport, RestoreTarget},
    set::BackupSet,
    storage::Storage,
    writer::Writer,
    *,
};
use crate::test_node;

const PASSPHRASE: &str = "correct horse battery staple";
/// The digest and content of the test image's config and layer.
pub(super) const BLOBS: [(&str, &[u8]); 2] = [
    ("sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad", b"abc"),
    ("sha256:b94d27b9934d3e08a52e52d7da7dabfac484efe37a5380ee9088f7ace2efcde9", b"hello world"),
];
const MANIFEST_DIGEST: &str = "sha256:331ee67a38636722a3a77a16b3378145fab44f321b11730cf07b7d2effe2b1f7";

fn manifest() -> String {
    let [(config, _), (layer, _)] = BLOBS;
    format!(
        r#"{{"schemaVersion":2,"mediaType":"{}","config":{{"mediaType":"a/b","digest":"{config}","size":3}},"layers":[{{"mediaType":"a/b","digest":"{layer}","size":11}}]}}"#,
        MediaType::OCI_MANIFEST
    )
}

fn passphrase() -> Secret {
    Secret::from(PASSPHRASE.to_owned())
}

pub(super) fn target(data: &Path) -> RestoreTarget<'_> {
    let (region, max_level) = (Some("eu-west-1"), MAX_LEVEL);
    RestoreTarget { data, name: "n9", region, zone: "a", max_level, credentials: None, is_drill: false }
}

pub(super) fn folder_storage(path: &Path) -> Storage {
    this_machine(PathBuf::new()).open(Location::Folder(path.to_owned())).unwrap()
}

/// A single-node cluster with one pushed image, and a folder for its backups.
struct Fixture {
    dir: TempDir,
    host: Host,
    consensus: Arc<Consensus>,
    keyring: Keyring,
    _data: DataFolder,
}

impl Fixture {
    async fn new() -> Self {
        let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
        let data = DataFolder::acquire(&host, &dir.path().join("old")).unwrap();
        let keyring = Keyring::open_or_create(&host, &data.join("keyring")).unwrap();
        // Use an in-memory disk: a busy machine can take seconds to sync, and a proposal times out after five.
        let in_memory = Host { disk: Arc::new(MemoryDisk::default()), ..host.clone() };
        let consensus = restore::start(&in_memory, &data, MAX_LEVEL).await.unwrap();
        test_node::found(&host, &data, &keyring, &consensus).await;
        let fixture = Self { dir, host, consensus, keyring, _data: data };
        fixture.push().await;
        fixture
    }

    async fn propose(&self, op: Op) {
        self.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    }

    async fn push(&self) {
        let name: Name = "own/app".parse().unwrap();
        self.propose(Op::CreateRepository { name: name.clone(), settings: Box::default() }).await;
        let view = self.consensus.view().load();
        let incarnation = view.tables().repository(&name).unwrap().unwrap().incarnation;
        let node = view.cluster.nodes.keys().copied().collect::<Vec<_>>();
        for (digest, bytes) in BLOBS {
            let push = PushBlob {
                repository: name.clone(),
                incarnation,
                digest: digest.parse().unwrap(),
                size: ByteLen(bytes.len() as u64),
                home: "us-east-1".into(),
                copies: node.clone(),
                from: None,
            };
            self.propose(Op::PushBlob(Box::new(push))).await;
        }
        let text = manifest();
        let push = PushImage {
            repository: name,
            incarnation,
            tag: Some("v1".parse().unwrap()),
            digest: MANIFEST_DIGEST.parse().unwrap(),
            media_type: MediaType(MediaType::OCI_MANIFEST.into()),
            len: ByteLen(text.len() as u64),
            bytes: Some(text.into()),
        };
        self.propose(Op::PushImage(Box::new(push))).await;
    }

    fn backups(&self) -> PathBuf {
        self.dir.path().join("backup")
    }

    fn blob(&self, digest: &Digest) -> PathBuf {
        self.backups().join(CopyName::new(digest, &Default::default(), 0).file())
    }

    async fn set(&self) -> BackupSet {
        choice::choose(&folder_storage(&self.backups()), None).await.unwrap()
    }

    async fn verify(&self) -> verify::VerifyReport {
        verify::verify(&folder_storage(&self.backups()), &mut Progress::hidden()).await.unwrap()
    }

    async fn begin(&self, cluster: &str, keep: Option<u32>) -> Result<FolderWriter, BackupError> {
        let new = CreateBackupOutput { cluster_id: cluster.to_owned(), ..Default::default() };
        FolderWriter::begin(&folder_storage(&self.backups()), &self.backups(), &new, keep).await
    }

    /// Writes a backup directly, with the content that a node's API would return.
    async fn back_up(&self, has_keys: bool) -> BackupEntry {
        self.back_up_with(has_keys, false, |_| {}).await.unwrap()
    }

    /// Like [`Fixture::back_up`], but `change` alters what the node says about its state.
    async fn back_up_with(
        &self,
        has_keys: bool,
        lacks_majority: bool,
        change: impl FnOnce(&mut BackupEntry),
    ) -> Result<BackupEntry, BackupError> {
        let state = self.consensus.export().await.unwrap();
        let cluster = state.meta.cluster.unwrap().to_string();
        let mut writer = self.begin(&cluster, None).await.unwrap();
        let mut entry = BackupEntry {
            log_index: state.applied.0,
            taken_at_ms: state.meta.time,
            state_in_bytes: state.len.0,
            blobs: BlobChoice::Pushed,
            has_keys,
            ..BackupEntry::default()
        };
        let mut bytes = vec![0; usize::try_from(state.len.0).unwrap()];
        assert_eq!(state.file.read_at(0, &mut bytes).unwrap(), bytes.len());
        change(&mut entry);
        let mut file = writer.new_file("new-state").unwrap();
        file.write(&bytes).unwrap();
        writer.put_state(&mut entry, file, blake3::hash(&bytes), lacks_majority)?;
        for (digest, bytes) in BLOBS {
            put(&writer, bytes, &self.blob(&digest.parse().unwrap()));
        }
        let keys = has_keys.then(|| self.keyring.export().wrap(&self.host, &passphrase()));
        entry.keys_hash = keys.as_ref().map(|keys| blake3::hash(keys).to_string());
        writer.put_folder(&entry, keys.as_deref()).unwrap();
        writer.commit(entry.clone()).await.unwrap();
        writer.clean_up(None).await.unwrap();
        Ok(entry)
    }

    /// Returns the names of the backups, in the order in which `backup verify` lists them.
    async fn listed(&self) -> Vec<String> {
        let report = serde_json::to_value(self.verify().await).unwrap();
        report["backups"].as_array().unwrap().iter().map(|it| it["entry"].as_str().unwrap().to_owned()).collect()
    }

    fn edit_index(&self, edit: impl FnOnce(&mut serde_json::Value)) {
        let path = self.backups().join("backup.json");
        let mut index = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        edit(&mut index);
        fs::write(path, index.to_string()).unwrap();
    }

    async fn restore(&self, to: &str, passphrase: Option<Secret>) -> Result<RestoreReport, BackupError> {
        self.restore_into(&target(&self.dir.path().join(to)), passphrase).await
    }

    async fn restore_into(
        &self,
        target: &RestoreTarget<'_>,
        passphrase: Option<Secret>,
    ) -> Result<RestoreReport, BackupError> {
        let (set, progress) = (self.set().await, &mut Progress::hidden());
        let backup = OpenBackup::open(&set, set.find(None)?, progress).await?;
        let passphrase = passphrase.map(|file| Passphrase::of(file.expose()));
        restore::restore(&backup, Timestamp(0), passphrase.as_ref(), target, progress).await
    }

    /// Starts the restored node and checks its images, as a restore drill does.
    async fn serve(&self, to: &str, restored: &RestoreReport) -> ImageCounts {
        let (data, mut scratch) = (self.dir.path().join(to), Scratch::default());
        let set = self.set().await;
        let backup = OpenBackup::open(&set, set.find(None).unwrap(), &mut Progress::hidden()).await.unwrap();
        let served =
            drill::serve(&backup, &data, restored, MAX_LEVEL, test_node::start, &mut scratch, &mut Progress::hidden())
                .await;
        scratch.stop_node().await;
        served.unwrap().images
    }

    fn lock_folder(&self, to: &str) -> DataFolder {
        DataFolder::acquire(&self.host, &self.dir.path().join(to)).unwrap()
    }
}

fn put(writer: &FolderWriter, bytes: &[u8], path: &Path) {
    let mut file = writer.new_file("new-blob").unwrap();
    file.write(bytes).unwrap();
    file.finish(path).unwrap();
}

fn damage(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn a_restored_node_starts_with_its_images_and_keys() {
    let fixture = Fixture::new().await;
    fixture.back_up(true).await;
    let wrong = fixture.restore("new", Some(Secret::from("another passphrase".to_owned()))).await.unwrap_err();
    assert!(matches!(wrong, BackupError::Passphrase(_)) && !fixture.dir.path().join("new").exists(), "{wrong}");

    let restored = fixture.restore("new", Some(passphrase())).await.unwrap();
    assert_eq!((restored.images, restored.blobs.held, restored.problem()), (1, 2, None));
    let old = fixture.consensus.view().load();
    assert_ne!(restored.cluster_id, old.meta.cluster.unwrap().to_string());
    let data = fixture.lock_folder("new");
    let keyring = Keyring::open_or_create(&fixture.host, &data.join("keyring")).unwrap();
    let consensus = restore::start(&fixture.host, &data, MAX_LEVEL).await.unwrap();
    let view = consensus.view().load();
    let keys = view.tables().access_keys(None, 10).unwrap();
    assert_eq!(keys, old.tables().access_keys(None, 10).unwrap());
    assert!(keyring.decrypt(ACCESS_KEY_PURPOSE, &keys[0].secret).is_ok());
    assert_eq!(view.cluster.nodes.values().map(|node| node.record.name.as_str()).collect::<Vec<_>>(), ["n9"]);
    consensus.stop().await;
    drop(data);
    let again = fixture.restore("new", Some(passphrase())).await.unwrap_err();
    assert!(matches!(again, BackupError::Folder(_)), "{again}");
}

#[tokio::test]
async fn a_backup_opens_if_its_passphrase_was_the_undecoded_file() {
    let fixture = Fixture::new().await;
    let entry = BackupEntry { keys_hash: None, ..fixture.back_up(true).await };
    let folder = fixture.set().await;
    let file = fixture.dir.path().join("passphrase");
    // Each case has the file's content and the passphrase that earlier versions derived from it.
    for (content, used) in [
        ("\u{feff}eleven long\r\n", "\u{feff}eleven long"),
        ("retyped without a mark\n", "\u{feff}retyped without a mark"),
        ("\u{feff}\r\ntwo lines\r\nof text\r\n \r\n", "\u{feff}\r\ntwo lines\r\nof text\r\n "),
    ] {
        let wrapped = fixture.keyring.export().wrap(&fixture.host, &Secret::from(used.to_owned()));
        fs::write(fixture.backups().join(entry.keys()), wrapped).unwrap();
        fs::write(&file, content).unwrap();
        let passphrase = arguments::passphrase(Some(&file)).unwrap();
        let keys = restore::decrypt_keys(&folder, &entry, passphrase.as_ref()).await.unwrap();
        assert!(keys == Some(fixture.keyring.export()), "{content:?}");
    }
}

#[tokio::test]
async fn restored_images_are_served() {
    let fixture = Fixture::new().await;
    fixture.back_up(true).await;
    let restored = fixture.restore("new", Some(passphrase())).await.unwrap();
    let images = fixture.serve("new", &restored).await;
    assert_eq!((images.whole, images.of_upstream, images.incomplete), (1, 0, 0), "{images:?}");
    assert!(images.served.is_some_and(|(first, last)| first == last));
}

#[tokio::test]
async fn without_the_keys_root_gets_new_ones() {
    let fixture = Fixture::new().await;
    fixture.back_up(false).await;
    let none = fixture.restore("new", Some(passphrase())).await.unwrap_err();
    assert!(matches!(none, BackupError::NoKeys), "{none}");
    let restored = fixture.restore("new", None).await.unwrap();
    let data = fixture.lock_folder("new");
    assert!(restored.text().contains(&data.join("credentials").display().to_string()), "{}", restored.text());
    let keyring = Keyring::open_or_create(&fixture.host, &data.join("keyring")).unwrap();
    let consensus = restore::start(&fixture.host, &data, MAX_LEVEL).await.unwrap();
    let keys = consensus.view().load().tables().access_keys(None, 10).unwrap();
    assert_eq!(keys.len(), 1);
    let secret = keyring.decrypt(ACCESS_KEY_PURPOSE, &keys[0].secret).unwrap();
    let credentials = fs::read_to_string(data.join("credentials")).unwrap();
    assert!(credentials.contains(&keys[0].id) && credentials.contains(secret.expose_str().unwrap()));
    consensus.stop().await;
}

#[tokio::test]
async fn given_keys_are_added_for_root_and_only_a_finished_restore_is_skipped() {
    let fixture = Fixture::new().await;
    fixture.back_up(true).await;
    let (data, file) = (fixture.dir.path().join("new"), fixture.dir.path().join("keys"));
    let with_keys = RestoreTarget { credentials: Some(&file), ..target(&data) };
    fs::write(&file, "[default]\naws_access_key_id = short\naws_secret_access_key = short\n").unwrap();
    let invalid = fixture.restore_into(&with_keys, Some(passphrase())).await.unwrap_err();
    assert!(matches!(invalid, BackupError::RootKeys(_)) && SkippedRestore::of(&data).is_none(), "{invalid}");

    let (id, secret) = ("AKIAOFTHEOPERATOR", "s".repeat(40));
    fs::write(&file, format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n")).unwrap();
    fixture.restore_into(&with_keys, Some(passphrase())).await.unwrap();
    assert!(SkippedRestore::of(&data).is_some());
    let consensus = restore::start(&fixture.host, &fixture.lock_folder("new"), MAX_LEVEL).await.unwrap();
    let keys = consensus.view().load().tables().access_keys(None, 10).unwrap();
    let given = keys.iter().find(|key| key.id == id).unwrap();
    assert_eq!(fixture.keyring.decrypt(ACCESS_KEY_PURPOSE, &given.secret).unwrap().expose(), secret.as_bytes());
    assert_eq!(keys.len(), 2, "the old key must stay valid");
    consensus.stop().await;
}

#[tokio::test]
async fn damaged_files_are_reported_and_intact_blobs_are_still_restored() {
    let fixture = Fixture::new().await;
    let entry = fixture.back_up(false).await;
    assert_eq!(fixture.verify().await.problem(), None);

    let layer: Digest = BLOBS[1].0.parse().unwrap();
    damage(&fixture.blob(&layer));
    let found = fixture.verify().await;
    assert!(found.problem().is_some() && found.text().contains(&layer.hex()), "{}", found.text());
    let restored = fixture.restore("without-a-layer", None).await.unwrap();
    assert_eq!((restored.blobs.held, restored.blobs.missing), (1, 1));
    assert!(restored.problem().is_some() && restored.text().contains(BLOBS[1].0), "{}", restored.text());
    let images = fixture.serve("without-a-layer", &restored).await;
    assert_eq!((images.whole, images.incomplete), (0, 1));
    assert!(images.incomplete_images.values().all(|why| why.contains(BLOBS[1].0)), "{images:?}");

    fs::remove_file(fixture.blob(&layer)).unwrap();
    let found = fixture.verify().await;
    assert!(found.problem().is_some() && found.text().contains("own/app"), "{}", found.text());

    damage(&fixture.backups().join(entry.state()));
    assert!(fixture.verify().await.text().contains("DAMAGED"));
    let refused = fixture.restore("nothing", None).await.unwrap_err();
    assert!(matches!(refused, BackupError::State { .. }), "{refused}");
    assert!(!fixture.dir.path().join("nothing").exists());
}

#[tokio::test]
async fn verify_fails_for_a_loss_in_any_backup_even_without_the_index() {
    let fixture = Fixture::new().await;
    let first = fixture.back_up(true).await;
    fixture.propose(Op::DeleteRepository { name: "own/app".parse().unwrap(), force: true }).await;
    let second = fixture.back_up(true).await;
    fs::remove_file(fixture.backups().join("backup.json")).unwrap();
    let layer = fixture.blob(&BLOBS[1].0.parse().unwrap());
    let bytes = fs::read(&layer).unwrap();
    fs::remove_file(&layer).unwrap();
    let found = fixture.verify().await;
    assert!(found.problem().is_some_and(|it| it.ends_with(&format!(": {}", first.log_index))), "{}", found.text());
    assert!(found.text().contains(BLOBS[1].0), "{}", found.text());
    fs::write(&layer, bytes).unwrap();

    assert_eq!(fixture.verify().await.problem(), None);
    for file in [second.keys(), second.state()] {
        damage(&fixture.backups().join(file));
        assert!(fixture.verify().await.problem().is_some());
    }
    assert!(fixture.restore("older", None).await.unwrap().problem().is_some_and(|it| it.contains("is damaged")));
}

#[tokio::test]
async fn pruning_deletes_old_backups_and_unreferenced_blobs() {
    let fixture = Fixture::new().await;
    let first = fixture.back_up(false).await;
    let other = fixture.begin("another", None).await.map(drop).unwrap_err();
    assert!(matches!(other, BackupError::OtherCluster { .. }), "{other}");
    fixture.propose(Op::Tick).await;
    // Add a backup that was interrupted before it was listed, and an unrelated folder.
    let (cut, foreign) = (fixture.backups().join("000000000001"), fixture.backups().join("123456789012"));
    for (folder, file) in [(&cut, "state"), (&foreign, "notes")] {
        fs::create_dir(folder).unwrap();
        fs::write(folder.join(file), "x").unwrap();
    }
    let second = fixture.back_up(false).await;
    assert!(!cut.exists() && foreign.exists());
    let folder = fixture.set().await;
    assert_eq!(
        folder.backups().iter().map(|entry| entry.log_index).collect::<Vec<_>>(),
        [first.log_index, second.log_index]
    );
    let find = |log_index: u64| folder.find(log_index.to_string().parse().ok());
    assert!(find(first.log_index).is_ok() && matches!(find(0), Err(BackupError::NoEntry(_))));

    let cluster = fixture.consensus.view().load().meta.cluster.unwrap().to_string();
    let mut writer = fixture.begin(&cluster, Some(1)).await.unwrap();
    assert!(matches!(fixture.begin(&cluster, None).await.map(drop), Err(BackupError::InUse(_))));
    let unreferenced = fixture.blob(&format!("sha256:{}", "ab".repeat(32)).parse().unwrap());
    put(&writer, b"x", &unreferenced);
    assert_eq!(writer.clean_up(Some(&folder.state(&second).await.unwrap())).await.unwrap(), 1);
    assert!(
        !unreferenced.exists()
            && !fixture.backups().join(first.state()).exists()
            && fixture.backups().join(second.state()).exists()
    );
    for (digest, _) in BLOBS {
        assert!(fixture.blob(&digest.parse().unwrap()).exists());
    }
    assert_eq!(fixture.set().await.backups().len(), 1);
}

#[tokio::test]
async fn a_full_folder_loses_only_the_blobs_that_no_backup_needs() {
    let fixture = Fixture::new().await;
    fixture.back_up(false).await;
    let mut writer = fixture.begin(&fixture.set().await.index.cluster_id, None).await.unwrap();
    let left = fixture.blob(&Digest::Sha256([7; 32]));
    put(&writer, b"x", &left);
    writer.abandon(&BackupError::Truncated).await.unwrap();
    assert!(left.exists(), "the next attempt may need the blob");
    writer.abandon(&BackupError::io("write", "")(std::io::ErrorKind::StorageFull.into())).await.unwrap();
    assert!(!left.exists() && fixture.verify().await.problem().is_none());
}

#[tokio::test]
async fn a_rebuilt_list_has_the_order_in_which_the_backups_were_made() {
    let (fixture, made) = (Fixture::new().await, [50, 10, 80, 30, 70, 20, 60, 40]);
    for log_index in made {
        let change = |it: &mut BackupEntry| (it.log_index, it.taken_at_ms) = (log_index, Timestamp(log_index));
        fixture.back_up_with(false, false, change).await.unwrap();
    }
    fs::remove_file(fixture.backups().join("backup.json")).unwrap();
    assert_eq!(fixture.listed().await, made.map(|log_index| log_index.to_string()));
}

#[tokio::test]
async fn a_full_folder_drops_the_backups_beyond_the_number_to_keep_but_not_the_last_good_one() {
    let fixture = Fixture::new().await;
    for (log_index, is_incomplete) in [(1, false), (2, false), (3, true), (4, true)] {
        let change = |it: &mut BackupEntry| (it.log_index, it.is_incomplete) = (log_index, is_incomplete);
        fixture.back_up_with(false, false, change).await.unwrap();
    }
    let mut writer = fixture.begin(&fixture.set().await.index.cluster_id, Some(1)).await.unwrap();
    writer.abandon(&BackupError::io("write", "")(std::io::ErrorKind::StorageFull.into())).await.unwrap();
    assert!(fixture.listed().await == ["2", "4"] && fixture.verify().await.problem().is_none());
}

#[tokio::test]
async fn the_backup_made_last_is_the_newest_whatever_its_index_and_time() {
    let fixture = Fixture::new().await;
    let at = |log_index, ms| move |it: &mut BackupEntry| (it.log_index, it.taken_at_ms) = (log_index, Timestamp(ms));
    fixture.back_up_with(false, false, at(90, 9_000)).await.unwrap();
    fixture.back_up_with(false, false, at(40, 8_000)).await.unwrap();
    fixture.propose(Op::DeleteRepository { name: "own/app".parse().unwrap(), force: true }).await;
    let last = fixture.back_up_with(false, false, at(40, 1_000)).await.unwrap();
    assert_eq!(fixture.listed().await, ["90", "40-1", "40-2"]);
    assert_eq!(fixture.restore("new", None).await.unwrap().images, 0);
    let folder = fixture.set().await;
    let holdings = holdings::Holdings { copies: &Default::default(), objects: None };
    let images = async |name: &str| {
        let entry = folder.find(Some(name.parse().unwrap())).unwrap();
        folder.state(entry).await.unwrap().summarize(holdings).unwrap().images
    };
    assert_eq!([images("40").await, images("40-1").await, images("40-2").await], [0, 1, 0]);
    fixture.edit_index(|index| assert_eq!(index["format"], 2, "an earlier release would restore the wrong state"));

    let cluster = fixture.consensus.view().load().meta.cluster.unwrap().to_string();
    assert_eq!(fixture.begin(&cluster, Some(1)).await.unwrap().clean_up(None).await.unwrap(), 2);
    assert!(fixture.listed().await == ["40"] && fixture.backups().join(last.state()).exists());
}

#[tokio::test]
async fn a_backup_of_the_same_state_replaces_the_earlier_one_unless_that_would_lose_its_keys() {
    let fixture = Fixture::new().await;
    for has_keys in [false, true, true] {
        fixture.back_up_with(has_keys, false, |it| it.log_index = 7).await.unwrap();
    }
    assert_eq!(fixture.listed().await, ["7"]);
    fixture.edit_index(|index| assert_eq!(index["format"], 1));
    fixture.back_up_with(false, false, |it| it.log_index = 7).await.unwrap();
    assert_eq!(fixture.listed().await, ["7-1", "7-2"]);
}

#[tokio::test]
async fn a_node_that_missed_changes_of_the_newest_backup_is_refused() {
    let fixture = Fixture::new().await;
    fixture.back_up_with(false, false, |it| it.log_index = 50).await.unwrap();
    let behind = fixture.back_up_with(false, true, |it| it.log_index = 49).await.unwrap_err();
    assert!(matches!(behind, BackupError::Behind { node: 49, backup: 50 }), "{behind}");
    fixture.back_up_with(false, true, |it| it.log_index = 51).await.unwrap();
    fixture.edit_index(|index| index["backups"][1]["clusterEpoch"] = 2.into());
    let void = fixture.back_up_with(false, false, |it| it.log_index = 99).await.unwrap_err();
    assert!(matches!(void, BackupError::EarlierEpoch { node: 1, backup: 2 }), "{void}");
    assert_eq!(fixture.listed().await, ["50", "51"]);
}

#[tokio::test]
async fn a_list_that_an_earlier_release_sorted_by_index_is_put_in_order() {
    let fixture = Fixture::new().await;
    for (log_index, ms) in [(40, 9_000), (90, 8_000)] {
        let change = |it: &mut BackupEntry| (it.log_index, it.taken_at_ms) = (log_index, Timestamp(ms));
        fixture.back_up_with(false, false, change).await.unwrap();
    }
    fixture.edit_index(|index| {
        for backup in index["backups"].as_array_mut().unwrap() {
            backup.as_object_mut().unwrap().retain(|member, _| !["clusterEpoch", "rank"].contains(&&**member));
        }
    });
    assert_eq!(fixture.listed().await, ["90", "40"]);
    fixture.back_up_with(false, false, |it| (it.log_index, it.taken_at_ms) = (60, Timestamp(1))).await.unwrap();
    assert_eq!(fixture.listed().await, ["90", "40", "60"]);
}

#[tokio::test]
async fn listing_blobs_decodes_only_their_pages_but_notices_damage_in_any() {
    let fixture = Fixture::new().await;
    // These rows come before those of the blobs, and fill the first page.
    for index in 0..24 {
        let (digest, bytes) = (BLOBS[0].0.parse().unwrap(), vec![0; 48 << 10].into());
        fixture.propose(Op::PutManifestPart { digest, index, bytes }).await;
    }
    let entry = fixture.back_up(false).await;
    let state = fixture.set().await.state(&entry).await.unwrap();
    assert!(!state.blob_rows().unwrap().any(|row| matches!(row.unwrap(), flotilla_state::BackupRow::Manifest(..))));
    let blobs = || state.blobs()?.map(|blob| Ok(blob?.digest.to_string())).collect::<Result<Vec<_>, BackupError>>();
    assert_eq!(blobs().unwrap(), [BLOBS[1].0, BLOBS[0].0]);
    let path = fixture.backups().join(entry.state());
    let intact = fs::read(&path).unwrap();
    for at in (0..intact.len()).step_by(31) {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(blobs().is_err(), "damage at byte {at} must be noticed");
    }
}
