//! `flotilla restore`: creates the data folder of a new cluster's first node from a backup.
//!
//! The steps are:
//! 1. Verify the backup's state, so that nothing is written if it is damaged.
//! 2. Copy the blobs. This takes longest, and a second attempt with the same backup reuses them. Objects that the
//!    backup names stay in their bucket, and get the new cluster's keep list if the bucket allows writes.
//! 3. Write the keys, then the state.
//! 4. Start the node without listeners or network, to prove that it starts.
//! 5. Build the outboards of the encrypted blobs, which needs the keys in the state.
//! 6. Remove the `restoring` marker (see `data_folder`). Until then, only another restore can use the folder.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ClusterId, NodeId, Timestamp, count, count_with};
use flotilla_cli::{Progress, ProgressUpdate, facts};
use flotilla_consensus::{Consensus, ConsensusConfig, ConsensusParts, RefoundError, SnapshotError, refound};
use flotilla_registry::{NodeRecord, NodeState, kms::KmsKey};
use flotilla_runtime::{Host, TASKS_DEADLINE, Tasks};
use flotilla_service::{DataKeys, new_local_key};
use flotilla_state::Refounding;
use flotilla_storage::{ExportedKeys, Keyring, Passphrase, data_folder::DataFolder};
use prometheus_client::registry::Registry;
use serde::Serialize;

use super::{
    BackupError, Report,
    contents::{BackupState, BlobCounts},
    copy,
    holdings::{Copies, Holdings, Objects},
    index::BackupEntry,
    lineage, objects,
    order::EntryName,
    passphrases, rollback,
    set::BackupSet,
};
use crate::root_keys;

/// One backup, with its state and the listings of its blobs.
pub(super) struct OpenBackup<'a> {
    pub(super) set: &'a BackupSet,
    pub(super) entry: &'a BackupEntry,
    pub(super) state: BackupState,
    copies: Copies,
    pub(super) objects: Option<Objects>,
}

impl<'a> OpenBackup<'a> {
    pub(super) async fn open(
        set: &'a BackupSet,
        entry: &'a BackupEntry,
        progress: &mut Progress,
    ) -> Result<Self, BackupError> {
        progress.show(&ProgressUpdate { text: "reading the state".into(), ..ProgressUpdate::default() });
        let state = set.state(entry).await?;
        Ok(Self {
            set,
            entry,
            state,
            copies: Copies::list(set, |_| true).await?,
            objects: Objects::of(set, entry).await?,
        })
    }

    pub(super) fn holdings(&self) -> Holdings<'_> {
        Holdings { copies: &self.copies, objects: self.objects.as_ref() }
    }
}

/// The data folder and identity of the node to create.
pub(super) struct RestoreTarget<'a> {
    pub(super) data: &'a Path,
    pub(super) name: &'a str,
    /// The node's region, or `None` for the old cluster's home region.
    pub(super) region: Option<&'a str>,
    pub(super) zone: &'a str,
    pub(super) max_level: u16,
    /// The file with access keys to add for root.
    pub(super) credentials: Option<&'a Path>,
    /// Whether the cluster is temporary, so that it must leave no trace in the bucket.
    pub(super) is_drill: bool,
}

/// The report of `--if-empty` for a folder that needs no restore.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SkippedRestore {
    data: String,
    is_skipped: bool,
}

impl SkippedRestore {
    /// Returns the report if `data` holds a node, and not an unfinished restore.
    pub(super) fn of(data: &Path) -> Option<Self> {
        let has_node = data.join("node").is_file() && !data.join("restoring").exists();
        has_node.then(|| Self { data: data.display().to_string(), is_skipped: true })
    }
}

impl Report for SkippedRestore {
    fn text(&self) -> String {
        format!("nothing was restored: {} already holds a node\n", self.data)
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RestoreReport {
    pub(super) cluster_id: String,
    node_id: String,
    /// The location of the backup, which may be a subfolder of the given one.
    from: String,
    data: String,
    pub(super) region: String,
    pub(super) log_index: u64,
    pub(super) taken_at_ms: Timestamp,
    pub(super) images: u64,
    pub(super) blobs: BlobCounts,
    /// The path of the file with root's new keys, if the old keys could not be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    credentials: Option<String>,
    /// The URL at which the new cluster's blobs stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    bucket: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// The reason why the new cluster has no keep list yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    keep_list_error: Option<String>,
    /// The newest good backup, if the restored one is not good.
    #[serde(skip_serializing_if = "Option::is_none")]
    good_entry: Option<String>,
    /// Another backup, which has changes that the cluster had lost in a rollback or a promotion.
    #[serde(skip_serializing_if = "Option::is_none")]
    rolled_back_entry: Option<String>,
    pub(super) seconds: f64,
}

impl Report for RestoreReport {
    fn text(&self) -> String {
        let blobs = &self.blobs;
        let from_upstream = format!("{} will be fetched from their upstreams again", blobs.upstream);
        let lost = "access keys, tokens, the versions of KMS keys and the values of secrets: \
            the backup has no keys, or no passphrase was given";
        let in_bucket =
            |url| format!("{} of the blobs stay in it, so the nodes need bucket.url = \"{url}\"", blobs.in_bucket);
        let unprotected = |why| {
            format!(
                "not written ({why}). Start the node soon, with write access: until then, the old cluster may delete \
                 the objects once it has dropped this backup"
            )
        };
        let rolled_back = |entry| format!("entry {entry} has changes that the cluster lost later; `--at` selects it");
        let facts = facts([
            ("from", Some(self.from.clone())),
            ("cluster", Some(format!("{}, a new one", self.cluster_id))),
            (
                "state",
                Some(format!(
                    "of {} (entry {}), {}",
                    self.taken_at_ms.to_rfc3339(),
                    self.log_index,
                    count(self.images, "image")
                )),
            ),
            ("blobs", Some(format!("{}, {}; {from_upstream}", blobs.held, ByteLen(blobs.held_in_bytes)))),
            ("bucket", self.bucket.as_ref().map(in_bucket)),
            ("keep list", self.keep_list_error.as_ref().map(unprotected)),
            ("last good", self.good_entry.as_ref().map(|entry| format!("entry {entry}, which `--at` selects"))),
            ("rolled back", self.rolled_back_entry.as_ref().map(rolled_back)),
            ("lost", self.credentials.as_ref().map(|_| lost.to_owned())),
            ("root's keys", self.credentials.clone()),
            (
                "next",
                Some(format!(
                    "`flotilla serve` with node.data_dir = \"{}\" and node.region = \"{}\"",
                    self.data, self.region
                )),
            ),
        ]);
        facts + &blobs.missing_text()
    }

    fn problem(&self) -> Option<String> {
        let missing = self.blobs.missing;
        let lack = (missing > 0).then(|| {
            format!("{} missing from the backup, or without a key", count_with(missing, "needed blob", "was", "were"))
        });
        lack.or_else(|| self.warning.clone()).map(|problem| format!("restored, but {problem}"))
    }
}

pub(super) async fn restore(
    backup: &OpenBackup<'_>,
    started: Timestamp,
    passphrase: Option<&Passphrase>,
    target: &RestoreTarget<'_>,
    progress: &mut Progress,
) -> Result<RestoreReport, BackupError> {
    // Use a separate task set, which is shut down when the restore ends.
    let host = Host { tasks: Tasks::default(), ..Host::system() };
    let (entry, state) = (backup.entry, &backup.state);
    let contents = state.summarize(backup.holdings())?;
    let level = contents.meta.level;
    if level > target.max_level {
        return Err(RefoundError::State(SnapshotError::Newer { state: level, program: target.max_level }).into());
    }
    let keys = decrypt_keys(backup.set, entry, passphrase).await?;
    let source = format!("{} {} {}", backup.set.index.cluster_id, entry.folder(), keys.is_some());
    let data = DataFolder::acquire_for_restore(&host, target.data, &source)?;
    // Without the old keyring, no restored access key can be decrypted, so root needs a new one.
    let root_file = target.credentials.map(Path::to_owned).or_else(|| keys.is_none().then(|| data.join("credentials")));
    let root = root_file.as_ref().map(|file| root_keys::load_or_generate(&host, file)).transpose()?;
    let credentials = root_file.filter(|_| keys.is_none()).map(|file| file.display().to_string());
    let cluster = cluster_id(data.record.node);
    let keep_list_error = if target.is_drill { None } else { objects::adopt(backup, cluster).await? };
    let warning = objects::check_keep_list(backup).await?.or(objects::check_access(backup).await?);
    // A restore protects the objects itself, whereas a drill promises a later restore.
    let borrowed = backup.set.check_owns_keep_list(entry).err().filter(|_| target.is_drill);
    let warning = warning.or(borrowed.map(|error| error.to_string()));
    let skipped = backup.set.index.unreadable.iter().find(|name| name.log_index > entry.log_index);
    let warning = warning.or(skipped.map(|name| format!("the state of the later entry {name} is damaged")));
    let mut blobs = copy::copy(&host, backup, &contents, &data, keys.is_some(), progress).await?;

    progress.show(&ProgressUpdate { text: "writing the state".into(), ..ProgressUpdate::default() });
    let (keyring, new_keys) = make_keyring(&host, &data, keys, state)?;
    let root_key = root.map(|root| root.into_record(&contents.settings.account_id, &keyring, host.clock.now()));
    drop(keyring);
    let region = target.region.unwrap_or(&contents.settings.home_region).to_owned();
    let refounding = Refounding {
        bucket: backup.objects.as_ref().map(|objects| objects.storage.location.to_string()),
        missing_objects: objects::missing(backup)?,
        locked_objects: if new_keys.is_some() { objects::under_built_in_keys(backup)? } else { BTreeSet::new() },
        taken_at: lineage::covered_time(backup, passphrase.is_some(), &blobs),
        cluster,
        node: NodeRecord {
            id: data.record.node,
            name: target.name.to_owned(),
            region: region.clone(),
            zone: target.zone.to_owned(),
            max_level: target.max_level,
            state: NodeState::Active,
            joined_at: host.clock.now(),
        },
        root_key,
        new_keys,
    };
    refound(&host, data.path(), &state.file, &refounding)?;
    let consensus = start(&host, &data, target.max_level).await?;
    let built = build_outboards(&host, &data, &consensus, state, &mut blobs, progress).await;
    consensus.stop().await;
    drop(consensus);
    built?;
    host.tasks.finish(TASKS_DEADLINE).await;
    data.finish_restore(&host)?;
    let good = backup.set.backups().iter().rfind(|other| other.is_good()).filter(|_| !entry.is_good());
    Ok(RestoreReport {
        cluster_id: refounding.cluster.to_string(),
        from: backup.set.storage.location.to_string(),
        node_id: data.record.node.to_string(),
        data: data.path().display().to_string(),
        region,
        log_index: entry.log_index,
        taken_at_ms: entry.taken_at_ms,
        images: contents.images,
        blobs,
        credentials,
        bucket: refounding.bucket,
        warning,
        keep_list_error,
        good_entry: good.map(|good| EntryName::of(good, backup.set.backups()).to_string()),
        rolled_back_entry: rollback::spared(backup.set)
            .filter(|(spared, _)| spared.folder() != entry.folder())
            .map(|(_, name)| name.to_string()),
        seconds: seconds(host.clock.now().since(started)),
    })
}

/// Derives the new cluster's id from its node's random one. Every attempt on a folder thus gets the same id, and an
/// interrupted one leaves no keep list behind.
fn cluster_id(node: NodeId) -> ClusterId {
    let hash = blake3::hash(&node.0.to_be_bytes());
    ClusterId(hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes)))
}

/// Checks the encrypted blobs against their digests, and writes their outboards. The first pull of each would otherwise
/// wait for that. Blobs that only an external key opens are left to the running node, which can reach the key service.
async fn build_outboards(
    host: &Host,
    data: &DataFolder,
    consensus: &Consensus,
    state: &BackupState,
    counts: &mut BlobCounts,
    progress: &mut Progress,
) -> Result<(), BackupError> {
    let view = consensus.view().load();
    if !view.documents.uses_encryption() {
        return Ok(());
    }
    let (store, keyring) = (copy::open(host, data).await?, Keyring::open_or_create(host, &data.join("keyring"))?);
    DataKeys::start(host, consensus.view(), Arc::new(keyring), &store, None);
    for byte in 0..=u8::MAX {
        for digest in store.list_complete(byte).await? {
            let (text, fraction) = ("checking the encrypted blobs".into(), Some((u64::from(byte), 256)));
            progress.show(&ProgressUpdate { text, fraction, ..ProgressUpdate::default() });
            store.ensure_outboard(&digest).await?;
            if store.take_damaged().digests.contains(&digest)
                && let Ok(Some(record)) = view.tables().blob(&digest)
                && let Some(blob) = state.blob(digest, record)
            {
                counts.count_damaged(state, &blob, blob.len());
            }
        }
    }
    Ok(())
}

pub(super) fn seconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 10.0).round() / 10.0
}

/// Starts the single-node Raft group stored in `data`, without any network access.
pub(super) async fn start(host: &Host, data: &DataFolder, max_level: u16) -> Result<Arc<Consensus>, BackupError> {
    let (dir, config) = (data.path().to_owned(), ConsensusConfig::default());
    let parts = ConsensusParts { max_level, ..ConsensusParts::alone(data.record.node, host.clone(), dir, config) };
    Ok(Consensus::start(parts, &mut Registry::default()).await?)
}

/// Decrypts the backup's keys. Returns `None` without a passphrase, in which case the restore generates new keys.
pub(super) async fn decrypt_keys(
    set: &BackupSet,
    entry: &BackupEntry,
    passphrase: Option<&Passphrase>,
) -> Result<Option<ExportedKeys>, BackupError> {
    let Some(passphrase) = passphrase else { return Ok(None) };
    if entry.has_keys
        && let Some(keys) = set.decrypt_keys(entry, passphrase).await?
    {
        return Ok(Some(keys));
    }
    Err(match passphrases::newest_opened(set, passphrase).await? {
        Some(other) => BackupError::OtherPassphrase {
            entry: EntryName::of(other, set.backups()),
            time: other.taken_at_ms.to_rfc3339(),
        },
        None if entry.has_keys => BackupError::Passphrase(set.storage.location.join(&entry.keys())),
        None => BackupError::NoKeys,
    })
}

/// Creates the keyring of the restored cluster from the backup's `keys`. Without them it generates one, and also
/// returns a replacement for each built-in key of `state`.
fn make_keyring(
    host: &Host,
    data: &DataFolder,
    keys: Option<ExportedKeys>,
    state: &BackupState,
) -> Result<(Keyring, Option<Vec<KmsKey>>), BackupError> {
    let dir = data.join("keyring");
    if let Some(keys) = keys {
        return Ok((Keyring::open_or_import(host, &dir, None, &keys)?, None));
    }
    let keyring = Keyring::open_or_create(host, &dir)?;
    let new_keys = state.built_in_keys().map(|key| new_local_key(host, &keyring, key.id, key.manager)).collect();
    Ok((keyring, Some(new_keys)))
}
