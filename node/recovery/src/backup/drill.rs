//! `flotilla dr drill`: rehearses a disaster recovery. It restores a backup into a temporary single-node cluster, and
//! pulls every image from it.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_base::{ByteLen, Timestamp, count, count_with};
use flotilla_cli::{ClientOptions, DrillOptions, Progress, ProgressUpdate, Puller, connect, facts};
use flotilla_runtime::{Host, Tasks};
use flotilla_storage::{Passphrase, data_folder::DataFolder};
use serde::Serialize;

use super::{
    BackupError, Report,
    arguments::passphrase,
    check::Verdict,
    choice, create, images,
    images::ImageCounts,
    location::Location,
    objects, restore,
    restore::{OpenBackup, RestoreReport, RestoreTarget, seconds},
    storage::Machine,
};
use crate::{RunningNode, StartNode, root_keys};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DrillReport {
    log_index: u64,
    /// The recovery point: the age of the backup when the drill started.
    rpo_seconds: f64,
    /// Seconds from the start of the restore until the first image was pulled. `None` if no image was pulled.
    #[serde(skip_serializing_if = "Option::is_none")]
    rto_first_image_seconds: Option<f64>,
    /// Seconds from the start of the restore until the last image was pulled.
    rto_seconds: f64,
    blobs_in_bytes: u64,
    /// Number of blobs that were read and checked in the cluster's bucket.
    blobs_in_bucket: u64,
    /// Number of those that are damaged.
    damaged_in_bucket: u64,
    images: ImageCounts,
    /// The problem with which `flotilla restore` would end. Pulls alone miss the blobs of images that are withheld.
    #[serde(skip_serializing_if = "Option::is_none")]
    restore_problem: Option<String>,
    missing_blobs: BTreeMap<String, String>,
}

/// The drill's temporary folder and node. The caller must call [`Scratch::stop_node`], whether the drill succeeds or
/// not. Dropping this value deletes the folder, so it must outlive every task that could write there.
#[derive(Default)]
pub(super) struct Scratch {
    folder: Option<PathBuf>,
    node: Option<RunningNode>,
}

impl Scratch {
    fn make(&mut self, host: &Host, parent: &Path) -> Result<PathBuf, BackupError> {
        let path = parent.join(format!("flotilla-drill-{:016x}", host.entropy.u64()));
        host.disk.create_private_dir(&path).map_err(BackupError::io("create", &path))?;
        self.folder = Some(path.clone());
        Ok(path)
    }

    /// Stops the node, if one was started.
    pub(super) async fn stop_node(&mut self) {
        if let Some(node) = self.node.take() {
            node.stop.await;
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Some(path) = &self.folder
            && let Err(error) = fs::remove_dir_all(path)
        {
            // Warn the user, because the folder may contain keys. Ignore write errors: the terminal may be closed.
            let _ = writeln!(io::stderr(), "flotilla: remove {} by hand: {error}", path.display());
        }
    }
}

impl Report for DrillReport {
    fn text(&self) -> String {
        let (images, last) = (&self.images, self.rto_seconds);
        let served = match self.rto_first_image_seconds {
            Some(first) => format!("{first} s until the first image was served, {last} s until the last"),
            None => format!("{last} s, and no image was served"),
        };
        let withheld = (images.withheld > 0).then(|| format!("{} are archived, blocked or denied", images.withheld));
        let partial = || {
            format!(
                "{} no upstream",
                count_with(images.without_upstream, "cached image", "lacks blobs, and has", "lack blobs, and have")
            )
        };
        let in_bucket =
            || format!("{} read there, {} damaged", count(self.blobs_in_bucket, "blob"), self.damaged_in_bucket);
        let facts = facts([
            ("RPO", Some(format!("{} s, the age of the backup (entry {})", self.rpo_seconds, self.log_index))),
            ("RTO", Some(format!("{served}, with {} of blobs", ByteLen(self.blobs_in_bytes)))),
            (
                "images",
                Some(format!(
                    "{} served, {} will be fetched from their upstreams again",
                    images.whole, images.of_upstream
                )),
            ),
            ("partial", (images.without_upstream > 0).then(partial)),
            ("withheld", withheld),
            ("bucket", (self.blobs_in_bucket > 0).then(in_bucket)),
        ]);
        let incomplete = images.incomplete_images.iter().map(|(image, why)| format!("incomplete  {image}: {why}\n"));
        let missing = self.missing_blobs.iter().map(|(digest, name)| format!("missing  {digest}  {name}\n"));
        incomplete.chain(missing).fold(facts, |text, line| text + &line)
    }

    fn problem(&self) -> Option<String> {
        match (self.images.incomplete, self.damaged_in_bucket) {
            (0, 0) => self.restore_problem.clone(),
            (0, damaged) => {
                Some(format!("{} damaged", count_with(damaged, "blob", "in the bucket is", "in the bucket are")))
            }
            (incomplete, _) => Some(format!("{} could not be served", count(incomplete, "image"))),
        }
    }
}

pub(super) async fn drill(
    machine: &Machine,
    options: &DrillOptions,
    client: &ClientOptions,
    max_level: u16,
    start_node: StartNode,
    scratch: &mut Scratch,
    progress: &mut Progress,
) -> Result<DrillReport, BackupError> {
    let host = &machine.host;
    let from = options.from.as_ref().map(|from| Location::of_argument("--from", from)).transpose()?;
    let dir = scratch.make(host, &machine.scratch)?;
    let (from, passphrase) = match from {
        Some(from) => (machine.open(from)?, passphrase(options.passphrase_file.as_deref())?),
        None => {
            let (node, to) =
                (connect(client, options.data.as_deref())?, machine.open(Location::Folder(dir.join("backup")))?);
            let mut backup_options = create::BackupOptions::default();
            // The cluster's keys leave the node only if encrypted blobs need them. The second backup reuses the blobs.
            let mut passphrase = None;
            if create::create(&node, &to, &backup_options, None, progress).await?.blobs_without_keys > 0 {
                let text = format!("{:032x}", host.entropy.u128());
                (passphrase, backup_options.passphrase) = (Some(Passphrase::of(text.as_bytes())), Some(text.into()));
                create::create(&node, &to, &backup_options, None, progress).await?;
            }
            (to, passphrase)
        }
    };
    let started = host.clock.now();
    let set = choice::choose(&from, None).await?;
    let backup = OpenBackup::open(&set, set.find(None)?, progress).await?;
    let data = dir.join("data");
    let target = RestoreTarget {
        data: &data,
        name: "drill",
        region: None,
        zone: "a",
        max_level,
        credentials: None,
        is_drill: true,
    };
    let restored = restore::restore(&backup, started, passphrase.as_ref(), &target, progress).await?;
    let Served { images, damaged_in_bucket, reading_time } =
        serve(&backup, &data, &restored, max_level, start_node, scratch, progress).await?;
    // A real restore does not read the objects, so that time is no part of the recovery.
    let took = |until: Timestamp| seconds(until.since(started).saturating_sub(reading_time));
    let (first, last) = images.served.unzip();
    Ok(DrillReport {
        log_index: restored.log_index,
        rpo_seconds: seconds(started.since(restored.taken_at_ms)),
        rto_first_image_seconds: first.map(took),
        rto_seconds: took(last.unwrap_or_else(|| host.clock.now())),
        blobs_in_bytes: restored.blobs.held_in_bytes,
        blobs_in_bucket: restored.blobs.in_bucket,
        damaged_in_bucket,
        images,
        restore_problem: restored.problem(),
        missing_blobs: restored.blobs.missing_blobs,
    })
}

/// The result of [`serve`].
pub(super) struct Served {
    pub(super) images: ImageCounts,
    damaged_in_bucket: u64,
    /// The time that it took to check the objects.
    reading_time: Duration,
}

/// Starts a node on the restored folder `data`, and pulls every image from it. The node runs until
/// [`Scratch::stop_node`] is called.
///
/// The node cannot reach the bucket, so it cannot change it. The objects are read and checked beside it instead.
pub(super) async fn serve(
    backup: &OpenBackup<'_>,
    data: &Path,
    restored: &RestoreReport,
    max_level: u16,
    start_node: StartNode,
    scratch: &mut Scratch,
    progress: &mut Progress,
) -> Result<Served, BackupError> {
    progress.show(&ProgressUpdate { text: "starting a node".into(), ..ProgressUpdate::default() });
    let host = Host { tasks: Tasks::default(), ..Host::system() };
    let folder = DataFolder::acquire(&host, data)?;
    let keyring = folder.keyring(&host)()?;
    let node = start_node(host, folder, restored.region.clone(), max_level).await.map_err(BackupError::Serve)?;
    let node = scratch.node.insert(node);
    let root = root_keys::from_state(node.consensus.view().load().tables(), &keyring)?;
    let puller = Puller::new(node.address, &root.id, &root.secret)?;
    let began = node.host.clock.now();
    let objects = objects::check_all(backup, &node.blobs, restored.blobs.in_bucket_in_bytes, progress).await?;
    let reading_time = node.host.clock.now().since(began);
    let damaged_in_bucket = objects.values().filter(|verdict| **verdict == Verdict::Damaged).count() as u64;
    let images = images::pull_all(node, &puller, &objects, restored.images, progress).await?;
    Ok(Served { images, damaged_in_bucket, reading_time })
}
