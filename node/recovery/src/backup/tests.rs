//! From a state to a backup, and from there to a node that starts.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, Secret};
use flotilla_consensus::Consensus;
use flotilla_oci::{Digest, MediaType, Name};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Host, MemoryDisk};
use flotilla_service::ACCESS_KEY_PURPOSE;
use flotilla_state::{CLUSTER_VERSION, Op, PushBlob, PushImage};
use flotilla_storage::{Keyring, Passphrase, data_folder::DataFolder};
use tempfile::TempDir;

use super::{
    arguments::BlobChoice,
    folder::{Kept, Writing},
    images::Images,
    restore::{Place, Restored},
    *,
};
use crate::test_node;

const PASSPHRASE: &str = "correct horse battery staple";
/// Config and layer of the one image.
const BLOBS: [(&str, &[u8]); 2] = [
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

/// A cluster of one node with an image that was pushed, and where its backups go.
struct Site {
    dir: TempDir,
    host: Host,
    consensus: Arc<Consensus>,
    keyring: Keyring,
    _data: DataFolder,
}

impl Site {
    async fn new() -> Self {
        let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
        let data = DataFolder::take(&host, &dir.path().join("old")).unwrap();
        let keyring = Keyring::open_or_create(&host, &data.join("keyring")).unwrap();
        // A busy machine takes seconds to sync its disk, and a proposal has five.
        let in_memory = Host { disk: Arc::new(MemoryDisk::default()), ..host.clone() };
        let consensus = restore::start(&in_memory, &data, CLUSTER_VERSION).await.unwrap();
        test_node::found(&host, &data, &keyring, &consensus).await;
        let site = Self { dir, host, consensus, keyring, _data: data };
        site.push().await;
        site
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

    fn begin(&self, cluster: &str) -> Result<Writing, BackupError> {
        Writing::begin(&self.host, &self.backups(), cluster, "000000000000")
    }

    /// As a node's answers make it.
    async fn back_up(&self, has_keys: bool) -> Kept {
        let state = self.consensus.export().await.unwrap();
        let cluster = state.meta.cluster.unwrap().to_string();
        let mut writing = self.begin(&cluster).unwrap();
        let kept = Kept {
            log_index: state.applied.0,
            taken_at_ms: state.meta.time,
            state_in_bytes: state.len.0,
            blobs: BlobChoice::Pushed,
            has_keys,
        };
        let mut bytes = vec![0; usize::try_from(state.len.0).unwrap()];
        assert_eq!(state.file.read_at(0, &mut bytes).unwrap(), bytes.len());
        put(&writing, &bytes, &writing.folder.state(&kept));
        for (digest, bytes) in BLOBS {
            put(&writing, bytes, &writing.folder.blob(&digest.parse().unwrap()));
        }
        if has_keys {
            writing.put_keys(&kept, &self.keyring.export().wrap(&self.host, &passphrase())).unwrap();
        }
        writing.put(kept.clone()).unwrap();
        kept
    }

    async fn restore(&self, to: &str, passphrase: Option<Secret>) -> Result<Restored, BackupError> {
        let folder = BackupFolder::open(&self.backups())?;
        let data = self.dir.path().join(to);
        let place = Place { data: &data, name: "n9", region: Some("eu-west-1"), zone: "a", speaks: CLUSTER_VERSION };
        let passphrase = passphrase.map(|file| Passphrase::of(file.expose()));
        let passphrase = passphrase.as_ref();
        restore::restore(&folder, folder.find(None)?, passphrase, &place, &mut Progress::new()).await
    }

    /// What a drill finds there.
    async fn serve(&self, to: &str, restored: &Restored) -> Images {
        let (data, mut scratch) = (self.dir.path().join(to), Scratch::default());
        let images =
            drill::serve(&data, restored, CLUSTER_VERSION, test_node::start, &mut scratch, &mut Progress::new()).await;
        scratch.end().await;
        images.unwrap()
    }

    fn taken(&self, to: &str) -> DataFolder {
        DataFolder::take(&self.host, &self.dir.path().join(to)).unwrap()
    }
}

fn put(writing: &Writing, bytes: &[u8], path: &Path) {
    let mut file = writing.new_file().unwrap();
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
async fn what_is_restored_starts_and_has_every_image_and_every_key() {
    let site = Site::new().await;
    site.back_up(true).await;
    let wrong = site.restore("new", Some(Secret::from("another passphrase".to_owned()))).await.unwrap_err();
    assert!(matches!(wrong, BackupError::Passphrase(_)) && !site.dir.path().join("new").exists(), "{wrong}");

    let restored = site.restore("new", Some(passphrase())).await.unwrap();
    assert_eq!((restored.images, restored.blobs.held, restored.trouble()), (1, 2, None));
    let old = site.consensus.view().load();
    assert_ne!(restored.cluster_id, old.meta.cluster.unwrap().to_string());
    let data = site.taken("new");
    let keyring = Keyring::open_or_create(&site.host, &data.join("keyring")).unwrap();
    let consensus = restore::start(&site.host, &data, CLUSTER_VERSION).await.unwrap();
    let view = consensus.view().load();
    let keys = view.tables().access_keys(None, 10).unwrap();
    assert_eq!(keys, old.tables().access_keys(None, 10).unwrap());
    assert!(keyring.open(ACCESS_KEY_PURPOSE, &keys[0].secret).is_ok());
    assert_eq!(view.cluster.nodes.values().map(|node| node.record.name.as_str()).collect::<Vec<_>>(), ["n9"]);
    consensus.stop().await;
    drop(data);
    let again = site.restore("new", Some(passphrase())).await.unwrap_err();
    assert!(matches!(again, BackupError::Folder(_)), "{again}");
}

#[tokio::test]
async fn a_backup_opens_if_its_passphrase_was_the_undecoded_file() {
    let site = Site::new().await;
    let kept = site.back_up(true).await;
    let folder = BackupFolder::open(&site.backups()).unwrap();
    let file = site.dir.path().join("passphrase");
    // The content of the file, and the passphrase that earlier versions made of it.
    for (content, used) in [
        ("\u{feff}eleven long\r\n", "\u{feff}eleven long"),
        ("retyped without a mark\n", "\u{feff}retyped without a mark"),
        ("\u{feff}\r\ntwo lines\r\nof text\r\n \r\n", "\u{feff}\r\ntwo lines\r\nof text\r\n "),
    ] {
        let wrapped = site.keyring.export().wrap(&site.host, &Secret::from(used.to_owned()));
        fs::write(folder.keys(&kept), wrapped).unwrap();
        fs::write(&file, content).unwrap();
        let passphrase = arguments::passphrase(Some(&file)).unwrap();
        let keys = restore::open_keys(&folder, &kept, passphrase.as_ref()).unwrap();
        assert!(keys == Some(site.keyring.export()), "{content:?}");
    }
}

#[tokio::test]
async fn what_is_restored_is_served() {
    let site = Site::new().await;
    site.back_up(true).await;
    let restored = site.restore("new", Some(passphrase())).await.unwrap();
    let images = site.serve("new", &restored).await;
    assert_eq!((images.whole, images.of_upstream, images.incomplete), (1, 0, 0), "{images:?}");
    assert!(images.served.is_some_and(|(first, last)| first == last));
}

#[tokio::test]
async fn without_the_keys_root_gets_new_ones() {
    let site = Site::new().await;
    site.back_up(false).await;
    let none = site.restore("new", Some(passphrase())).await.unwrap_err();
    assert!(matches!(none, BackupError::NoKeys), "{none}");
    let restored = site.restore("new", None).await.unwrap();
    let data = site.taken("new");
    assert!(restored.text().contains(&data.join("credentials").display().to_string()), "{}", restored.text());
    let keyring = Keyring::open_or_create(&site.host, &data.join("keyring")).unwrap();
    let consensus = restore::start(&site.host, &data, CLUSTER_VERSION).await.unwrap();
    let keys = consensus.view().load().tables().access_keys(None, 10).unwrap();
    assert_eq!(keys.len(), 1);
    let secret = keyring.open(ACCESS_KEY_PURPOSE, &keys[0].secret).unwrap();
    let credentials = fs::read_to_string(data.join("credentials")).unwrap();
    assert!(credentials.contains(&keys[0].id) && credentials.contains(secret.expose_str().unwrap()));
    consensus.stop().await;
}

#[tokio::test]
async fn damage_is_named_and_takes_nothing_else_along() {
    let site = Site::new().await;
    let kept = site.back_up(false).await;
    let folder = BackupFolder::open(&site.backups()).unwrap();
    let verify = || verify::verify(&site.backups(), &mut Progress::new()).unwrap();
    assert_eq!(verify().trouble(), None);

    let layer: Digest = BLOBS[1].0.parse().unwrap();
    damage(&folder.blob(&layer));
    let found = verify();
    assert!(found.trouble().is_some() && found.text().contains(&layer.hex()), "{}", found.text());
    let restored = site.restore("without-a-layer", None).await.unwrap();
    assert_eq!((restored.blobs.held, restored.blobs.missing), (1, 1));
    assert!(restored.trouble().is_some() && restored.text().contains(BLOBS[1].0), "{}", restored.text());
    let images = site.serve("without-a-layer", &restored).await;
    assert_eq!((images.whole, images.incomplete), (0, 1));
    assert!(images.incomplete_images.values().all(|why| why.contains(BLOBS[1].0)), "{images:?}");

    fs::remove_file(folder.blob(&layer)).unwrap();
    let found = verify();
    assert!(found.trouble().is_some() && found.text().contains("own/app"), "{}", found.text());

    damage(&folder.state(&kept));
    assert!(verify().text().contains("DAMAGED"));
    let refused = site.restore("nothing", None).await.unwrap_err();
    assert!(matches!(refused, BackupError::State { .. }), "{refused}");
    assert!(!site.dir.path().join("nothing").exists());
}

#[tokio::test]
async fn older_backups_go_with_what_only_they_had() {
    let site = Site::new().await;
    let first = site.back_up(false).await;
    let other = site.begin("another").map(drop).unwrap_err();
    assert!(matches!(other, BackupError::OtherCluster { .. }), "{other}");
    site.propose(Op::Tick).await;
    // One that was cut before it was on the list, and something of somebody else.
    let (cut, foreign) = (site.backups().join("000000000001"), site.backups().join("123456789012"));
    for (folder, file) in [(&cut, "state"), (&foreign, "notes")] {
        fs::create_dir(folder).unwrap();
        fs::write(folder.join(file), "x").unwrap();
    }
    let second = site.back_up(false).await;
    assert!(!cut.exists() && foreign.exists());
    let folder = BackupFolder::open(&site.backups()).unwrap();
    assert_eq!(
        folder.backups().iter().map(|kept| kept.log_index).collect::<Vec<_>>(),
        [first.log_index, second.log_index]
    );
    assert!(folder.find(Some(first.log_index)).is_ok() && matches!(folder.find(Some(0)), Err(BackupError::NoEntry(0))));

    let cluster = site.consensus.view().load().meta.cluster.unwrap().to_string();
    let mut writing = site.begin(&cluster).unwrap();
    assert!(matches!(site.begin(&cluster).map(drop), Err(BackupError::InUse(_))));
    let nobodys = writing.folder.blob(&format!("sha256:{}", "ab".repeat(32)).parse().unwrap());
    put(&writing, b"x", &nobodys);
    assert_eq!(keep::keep(&mut writing, 1).unwrap(), 1);
    assert!(!nobodys.exists() && !folder.state(&first).exists() && folder.state(&second).exists());
    for (digest, _) in BLOBS {
        assert!(folder.blob(&digest.parse().unwrap()).exists());
    }
    assert_eq!(BackupFolder::open(&site.backups()).unwrap().backups().len(), 1);
}
