//! `flotilla restore`: creates the data folder of a new cluster's first node from a backup.
//!
//! The steps are:
//! 1. Verify the backup's state, so that nothing is written if it is damaged.
//! 2. Copy the blobs. This takes longest, and a second attempt reuses them.
//! 3. Write the keys, then the state.
//! 4. Start the node without listeners or network, to prove that it starts.
//! 5. Remove the `restoring` marker (see `data_folder`). Until then, only another restore can use the folder.

use std::{fs, path::Path, time::Duration};

use flotilla_base::{ByteLen, ClusterId, Timestamp};
use flotilla_cli::{Progress, Step, facts};
use flotilla_consensus::{Consensus, ConsensusConfig, Parts, RefoundError, SnapshotError, refound};
use flotilla_registry::{NodeRecord, NodeState, access::AccessKey};
use flotilla_runtime::{Host, TASKS_DEADLINE, Tasks};
use flotilla_state::Refounding;
use flotilla_storage::{ExportedKeys, Keyring, Passphrase, data_folder::DataFolder};
use prometheus_client::registry::Registry;
use serde::Serialize;

use super::{
    BackupError, Told,
    contents::{Contents, Holdings, State},
    copy,
    folder::{BackupFolder, Kept},
};
use crate::root_keys;

/// The data folder and identity of the node to create.
pub(super) struct Place<'a> {
    pub(super) data: &'a Path,
    pub(super) name: &'a str,
    /// The node's region, or `None` for the old cluster's home region.
    pub(super) region: Option<&'a str>,
    pub(super) zone: &'a str,
    pub(super) speaks: u16,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Restored {
    pub(super) cluster_id: String,
    node_id: String,
    data: String,
    pub(super) region: String,
    pub(super) log_index: u64,
    pub(super) taken_at_ms: Timestamp,
    pub(super) images: u64,
    pub(super) blobs: Holdings,
    /// The path of the file with root's new keys, if the old keys could not be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    credentials: Option<String>,
    pub(super) seconds: f64,
}

impl Told for Restored {
    fn text(&self) -> String {
        let blobs = &self.blobs;
        let of_upstream = format!("{} will be fetched from their upstreams again", blobs.upstream);
        let lost = "access keys, tokens and the values of secrets: the backup has no keys, or no passphrase was given";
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
            ("blobs", Some(format!("{}, {}; {of_upstream}", blobs.held, ByteLen(blobs.held_in_bytes)))),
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

    fn trouble(&self) -> Option<String> {
        let missing = self.blobs.missing;
        (missing > 0).then(|| format!("restored, but {missing} blobs of pushed images were not in the backup"))
    }
}

pub(super) async fn restore(
    folder: &BackupFolder,
    kept: &Kept,
    passphrase: Option<&Passphrase>,
    place: &Place<'_>,
    progress: &mut Progress,
) -> Result<Restored, BackupError> {
    // Use a separate task set, which is shut down when the restore ends.
    let host = Host { tasks: Tasks::default(), ..Host::system() };
    let begun = host.clock.now();
    progress.show(&Step { text: "reading the state".into(), ..Step::default() });
    let state = State::open(folder, kept)?;
    let contents = state.look_through()?;
    let level = contents.meta.cluster_version;
    if level > place.speaks {
        return Err(RefoundError::State(SnapshotError::Newer { state: level, program: place.speaks }).into());
    }
    let keys = open_keys(folder, kept, passphrase)?;
    let data = DataFolder::take_to_restore(&host, place.data)?;
    let blobs = copy::copy(&host, folder, &state, &contents, &data, progress).await?;

    progress.show(&Step { text: "writing the state".into(), ..Step::default() });
    let root_key = make_keyring(&host, &data, keys, &contents)?;
    let credentials = root_key.is_some().then(|| data.join("credentials").display().to_string());
    let region = place.region.unwrap_or(&contents.settings.home_region).to_owned();
    let refounding = Refounding {
        cluster: ClusterId(host.entropy.u64()),
        node: NodeRecord {
            id: data.record.node,
            name: place.name.to_owned(),
            region: region.clone(),
            zone: place.zone.to_owned(),
            speaks: place.speaks,
            state: NodeState::Active,
            joined_at: host.clock.now(),
        },
        root_key,
    };
    refound(&host, data.path(), &state.file, &refounding)?;
    let consensus = start(&host, &data, place.speaks).await?;
    consensus.stop().await;
    drop(consensus);
    host.tasks.finish(TASKS_DEADLINE).await;
    data.restored(&host)?;
    Ok(Restored {
        cluster_id: refounding.cluster.to_string(),
        node_id: data.record.node.to_string(),
        data: data.path().display().to_string(),
        region,
        log_index: kept.log_index,
        taken_at_ms: kept.taken_at_ms,
        images: contents.images,
        blobs,
        credentials,
        seconds: seconds(host.clock.now().since(begun)),
    })
}

pub(super) fn seconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 10.0).round() / 10.0
}

/// Starts the single-node Raft group stored in `data`, without any network access.
pub(super) async fn start(
    host: &Host,
    data: &DataFolder,
    speaks: u16,
) -> Result<std::sync::Arc<Consensus>, BackupError> {
    let (dir, config) = (data.path().to_owned(), ConsensusConfig::default());
    let parts = Parts { speaks, ..Parts::alone(data.record.node, host.clone(), dir, config) };
    Ok(Consensus::start(parts, &mut Registry::default()).await?)
}

/// Decrypts the backup's keys. Returns `None` without a passphrase, in which case the restore generates new keys.
pub(super) fn open_keys(
    folder: &BackupFolder,
    kept: &Kept,
    passphrase: Option<&Passphrase>,
) -> Result<Option<ExportedKeys>, BackupError> {
    let Some(passphrase) = passphrase else { return Ok(None) };
    if !kept.has_keys {
        return Err(BackupError::NoKeys);
    }
    let path = folder.keys(kept);
    let wrapped = fs::read(&path).map_err(BackupError::io("read", &path))?;
    let keys = passphrase.forms().find_map(|form| ExportedKeys::open_wrapped(&wrapped, form));
    keys.map(Some).ok_or(BackupError::Passphrase(path))
}

/// Creates the new cluster's keyring from the backup's `keys`. Without them, generates a new keyring and a new access
/// key for root, and returns that access key.
fn make_keyring(
    host: &Host,
    data: &DataFolder,
    keys: Option<ExportedKeys>,
    contents: &Contents,
) -> Result<Option<AccessKey>, BackupError> {
    let dir = data.join("keyring");
    if let Some(keys) = keys {
        Keyring::open_or_import(host, &dir, None, &keys)?;
        return Ok(None);
    }
    let keyring = Keyring::open_or_create(host, &dir)?;
    let root = root_keys::given_or_made(host, &data.join("credentials"))?;
    Ok(Some(root.record(&contents.settings.account_id, &keyring, host.clock.now())))
}
