//! `flotilla restore`: creates the data folder of a new cluster's first node from a backup.
//!
//! The steps are:
//! 1. Verify the backup's state, so that nothing is written if it is damaged.
//! 2. Copy the blobs. This takes longest, and a second attempt reuses them.
//! 3. Write the keys, then the state.
//! 4. Start the node without listeners or network, to prove that it starts.
//! 5. Build the outboards of the encrypted blobs, which needs the keys in the state.
//! 6. Remove the `restoring` marker (see `data_folder`). Until then, only another restore can use the folder.

use std::{fs, path::Path, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ClusterId, Timestamp};
use flotilla_cli::{Progress, ProgressUpdate, facts};
use flotilla_consensus::{Consensus, ConsensusConfig, ConsensusParts, RefoundError, SnapshotError, refound};
use flotilla_registry::{
    NodeRecord, NodeState,
    access::AccessKey,
    kms::{KeyId, KeyManager, KmsKey},
};
use flotilla_runtime::{Host, TASKS_DEADLINE, Tasks};
use flotilla_service::{DataKeys, new_local_key};
use flotilla_state::Refounding;
use flotilla_storage::{ExportedKeys, Keyring, Passphrase, data_folder::DataFolder};
use prometheus_client::registry::Registry;
use serde::Serialize;

use super::{
    BackupError, Report,
    contents::{BackupState, BlobCounts, StateSummary},
    copy,
    folder::{BackupEntry, BackupFolder},
};
use crate::root_keys;

/// The data folder and identity of the node to create.
pub(super) struct RestoreTarget<'a> {
    pub(super) data: &'a Path,
    pub(super) name: &'a str,
    /// The node's region, or `None` for the old cluster's home region.
    pub(super) region: Option<&'a str>,
    pub(super) zone: &'a str,
    pub(super) max_level: u16,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RestoreReport {
    pub(super) cluster_id: String,
    node_id: String,
    data: String,
    pub(super) region: String,
    pub(super) log_index: u64,
    pub(super) taken_at_ms: Timestamp,
    pub(super) images: u64,
    pub(super) blobs: BlobCounts,
    /// The path of the file with root's new keys, if the old keys could not be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    credentials: Option<String>,
    pub(super) seconds: f64,
}

impl Report for RestoreReport {
    fn text(&self) -> String {
        let blobs = &self.blobs;
        let from_upstream = format!("{} will be fetched from their upstreams again", blobs.upstream);
        let lost = "access keys, tokens, KMS keys and the values of secrets: \
            the backup has no keys, or no passphrase was given";
        let facts = facts([
            ("cluster", Some(format!("{}, a new one", self.cluster_id))),
            (
                "state",
                Some(format!(
                    "of {} (entry {}), {} images",
                    self.taken_at_ms.to_rfc3339(),
                    self.log_index,
                    self.images
                )),
            ),
            ("blobs", Some(format!("{}, {}; {from_upstream}", blobs.held, ByteLen(blobs.held_in_bytes)))),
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
        (missing > 0).then(|| format!("restored, but {missing} blobs of pushed images were not in the backup"))
    }
}

pub(super) async fn restore(
    folder: &BackupFolder,
    entry: &BackupEntry,
    passphrase: Option<&Passphrase>,
    target: &RestoreTarget<'_>,
    progress: &mut Progress,
) -> Result<RestoreReport, BackupError> {
    // Use a separate task set, which is shut down when the restore ends.
    let host = Host { tasks: Tasks::default(), ..Host::system() };
    let started = host.clock.now();
    progress.show(&ProgressUpdate { text: "reading the state".into(), ..ProgressUpdate::default() });
    let state = BackupState::open(folder, entry)?;
    let contents = state.summarize()?;
    let level = contents.meta.level;
    if level > target.max_level {
        return Err(RefoundError::State(SnapshotError::Newer { state: level, program: target.max_level }).into());
    }
    let keys = decrypt_keys(folder, entry, passphrase)?;
    let data = DataFolder::acquire_for_restore(&host, target.data)?;
    let mut blobs = copy::copy(&host, folder, &state, &contents, &data, keys.is_some(), progress).await?;

    progress.show(&ProgressUpdate { text: "writing the state".into(), ..ProgressUpdate::default() });
    let (root_key, cluster_key) = make_keyring(&host, &data, keys, &contents)?.unzip();
    let credentials = root_key.is_some().then(|| data.join("credentials").display().to_string());
    let region = target.region.unwrap_or(&contents.settings.home_region).to_owned();
    let refounding = Refounding {
        cluster: ClusterId(host.entropy.u64()),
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
        cluster_key,
    };
    refound(&host, data.path(), &state.file, &refounding)?;
    let consensus = start(&host, &data, target.max_level).await?;
    let built = build_outboards(&host, &data, &consensus, &mut blobs, progress).await;
    consensus.stop().await;
    drop(consensus);
    built?;
    host.tasks.finish(TASKS_DEADLINE).await;
    data.finish_restore(&host)?;
    Ok(RestoreReport {
        cluster_id: refounding.cluster.to_string(),
        node_id: data.record.node.to_string(),
        data: data.path().display().to_string(),
        region,
        log_index: entry.log_index,
        taken_at_ms: entry.taken_at_ms,
        images: contents.images,
        blobs,
        credentials,
        seconds: seconds(host.clock.now().since(started)),
    })
}

/// Checks the encrypted blobs against their digests, and writes their outboards. The first pull of each would otherwise
/// wait for that. Blobs that only an external key opens are left to the running node, which can reach the key service.
async fn build_outboards(
    host: &Host,
    data: &DataFolder,
    consensus: &Consensus,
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
        let (text, fraction) = ("checking the encrypted blobs".into(), Some((u64::from(byte), 256)));
        progress.show(&ProgressUpdate { text, fraction, ..ProgressUpdate::default() });
        for digest in store.list_complete(byte).await? {
            store.ensure_outboard(&digest).await?;
            if store.take_damaged().digests.contains(&digest)
                && let Ok(Some(record)) = view.tables().blob(&digest)
            {
                counts.count_damaged(&digest, &record, record.size.unwrap_or_default().0);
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
pub(super) fn decrypt_keys(
    folder: &BackupFolder,
    entry: &BackupEntry,
    passphrase: Option<&Passphrase>,
) -> Result<Option<ExportedKeys>, BackupError> {
    let Some(passphrase) = passphrase else { return Ok(None) };
    if !entry.has_keys {
        return Err(BackupError::NoKeys);
    }
    let path = folder.keys(entry);
    let wrapped = fs::read(&path).map_err(BackupError::io("read", &path))?;
    let keys = passphrase.forms().find_map(|form| ExportedKeys::from_wrapped(&wrapped, form));
    keys.map(Some).ok_or(BackupError::Passphrase(path))
}

/// Creates the keyring of the restored cluster.
///
/// If `keys` from the backup are given, imports them and returns `None`. Otherwise generates a new keyring. The old
/// access keys then cannot be decrypted, so this also returns a new access key for root, and a new key for blobs.
fn make_keyring(
    host: &Host,
    data: &DataFolder,
    keys: Option<ExportedKeys>,
    contents: &StateSummary,
) -> Result<Option<(AccessKey, KmsKey)>, BackupError> {
    let dir = data.join("keyring");
    if let Some(keys) = keys {
        Keyring::open_or_import(host, &dir, None, &keys)?;
        return Ok(None);
    }
    let keyring = Keyring::open_or_create(host, &dir)?;
    let root = root_keys::load_or_generate(host, &data.join("credentials"))?;
    let root_key = root.into_record(&contents.settings.account_id, &keyring, host.clock.now());
    Ok(Some((root_key, new_local_key(host, &keyring, KeyId::CLUSTER, KeyManager::Cluster))))
}
