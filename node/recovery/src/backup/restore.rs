//! `flotilla restore`: the folder of the first node of a new cluster, out of a backup.
//!
//! Order: nothing is begun of a state that is damaged; blobs, which take long and are found again by a second attempt; keys;
//! the state; a start without doors and without a network, which proves that it starts. Only then the folder is a node's:
//! until its mark is gone (`data_folder`) nobody but another restore takes it.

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

/// What the new node is.
pub(super) struct Place<'a> {
    pub(super) data: &'a Path,
    pub(super) name: &'a str,
    /// `None`: where the old cluster was at home.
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
    /// Root's new keys, when those of before are lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    credentials: Option<String>,
    pub(super) seconds: f64,
}

impl Told for Restored {
    fn text(&self) -> String {
        let blobs = &self.blobs;
        let of_upstream = format!("{} come from their upstreams again", blobs.upstream);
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
    // Tasks of its own, which end with it.
    let host = Host { tasks: Tasks::default(), ..Host::system() };
    let begun = host.clock.now();
    progress.show(&Step { text: "the state is read".into(), ..Step::default() });
    let state = State::open(folder, kept)?;
    let contents = state.look_through()?;
    let level = contents.meta.cluster_version;
    if level > place.speaks {
        return Err(RefoundError::State(SnapshotError::Newer { state: level, program: place.speaks }).into());
    }
    let keys = open_keys(folder, kept, passphrase)?;
    let data = DataFolder::take_to_restore(&host, place.data)?;
    let blobs = copy::copy(&host, folder, &state, &contents, &data, progress).await?;

    progress.show(&Step { text: "the state is written".into(), ..Step::default() });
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

/// The group of one that lies in the folder, which nobody can reach and which reaches nobody.
pub(super) async fn start(
    host: &Host,
    data: &DataFolder,
    speaks: u16,
) -> Result<std::sync::Arc<Consensus>, BackupError> {
    let (dir, config) = (data.path().to_owned(), ConsensusConfig::default());
    let parts = Parts { speaks, ..Parts::alone(data.record.node, host.clone(), dir, config) };
    Ok(Consensus::start(parts, &mut Registry::default()).await?)
}

/// `None` without a passphrase: then a restore does without.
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

/// The new cluster's keys: those of the old one, or new ones, with a new key of root that is sealed under them.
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
