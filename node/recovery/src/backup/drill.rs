//! `flotilla dr drill`: what a disaster would ask for, tried without one. A backup becomes a node of a cluster of its own, which
//! serves every image, to this process alone.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use flotilla_base::{ByteLen, Timestamp};
use flotilla_cli::{ClientOptions, DrillOptions, Progress, Puller, Step, connect, facts};
use flotilla_runtime::{Host, Tasks};
use flotilla_storage::data_folder::DataFolder;
use serde::Serialize;

use super::{
    BackupError, Told,
    arguments::{BlobChoice, passphrase},
    folder::BackupFolder,
    images::{self, Images},
    restore::{self, Place, Restored, seconds},
    take,
};
use crate::{RunningNode, StartNode, root_keys};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Drilled {
    log_index: u64,
    /// What would be lost: the age of the backup when the drill began.
    rpo_seconds: f64,
    /// From the first byte that is read until a client had the first image; absent when it got none.
    #[serde(skip_serializing_if = "Option::is_none")]
    rto_first_image_seconds: Option<f64>,
    /// The same until it had the last one.
    rto_seconds: f64,
    blobs_in_bytes: u64,
    images: Images,
}

/// What there is only for the drill. However that ends, whoever runs it has it ended, and keeps it until no task is left that could
/// still write into the folder, which goes with it.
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

    /// Stops the node.
    pub(super) async fn end(&mut self) {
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
            // Keys may be in it. A terminal that is gone cannot be told.
            let _ = writeln!(io::stderr(), "flotilla: remove {} by hand: {error}", path.display());
        }
    }
}

impl Told for Drilled {
    fn text(&self) -> String {
        let (images, last) = (&self.images, self.rto_seconds);
        let served = match self.rto_first_image_seconds {
            Some(first) => format!("{first} s until the first image was served, {last} s until the last"),
            None => format!("{last} s, and no image was served"),
        };
        let withheld = (images.withheld > 0).then(|| format!("{} are archived, blocked or denied", images.withheld));
        let facts = facts([
            ("RPO", Some(format!("{} s, the age of the backup (entry {})", self.rpo_seconds, self.log_index))),
            ("RTO", Some(format!("{served}, with {} of blobs", ByteLen(self.blobs_in_bytes)))),
            (
                "images",
                Some(format!("{} served, {} come from their upstreams again", images.whole, images.of_upstream)),
            ),
            ("withheld", withheld),
        ]);
        let incomplete = images.incomplete_images.iter().map(|(image, why)| format!("incomplete  {image}: {why}\n"));
        incomplete.fold(facts, |text, line| text + &line)
    }

    fn trouble(&self) -> Option<String> {
        let incomplete = self.images.incomplete;
        (incomplete > 0).then(|| format!("{incomplete} images could not be served"))
    }
}

pub(super) async fn drill(
    options: &DrillOptions,
    client: &ClientOptions,
    speaks: u16,
    start_node: StartNode,
    scratch: &mut Scratch,
    progress: &mut Progress,
) -> Result<Drilled, BackupError> {
    let host = Host::system();
    let dir = scratch.make(&host, &options.scratch.clone().unwrap_or_else(std::env::temp_dir))?;
    let from = match &options.from {
        Some(from) => from.clone(),
        None => {
            let (node, to) = (connect(client, options.data.as_deref())?, dir.join("backup"));
            let wish = take::Wish { blobs: BlobChoice::Pushed, passphrase: None, keep: None };
            take::take(&node, &to, &wish, progress).await?;
            to
        }
    };
    let begun = host.clock.now();
    let folder = BackupFolder::open(&from)?;
    let kept = folder.find(None)?;
    let passphrase = passphrase(options.passphrase_file.as_deref())?;
    let data = dir.join("data");
    let place = Place { data: &data, name: "drill", region: None, zone: "a", speaks };
    let restored = restore::restore(&folder, kept, passphrase.as_ref(), &place, progress).await?;
    let images = serve(&data, &restored, speaks, start_node, scratch, progress).await?;
    let took = |until: Timestamp| seconds(until.since(begun));
    let (first, last) = images.served.unzip();
    Ok(Drilled {
        log_index: restored.log_index,
        rpo_seconds: seconds(begun.since(kept.taken_at_ms)),
        rto_first_image_seconds: first.map(took),
        rto_seconds: took(last.unwrap_or_else(|| host.clock.now())),
        blobs_in_bytes: restored.blobs.held_in_bytes,
        images,
    })
}

/// Starts a node on what was restored in `data`, and pulls every image from it. The node goes on until `scratch` is ended.
pub(super) async fn serve(
    data: &Path,
    restored: &Restored,
    speaks: u16,
    start_node: StartNode,
    scratch: &mut Scratch,
    progress: &mut Progress,
) -> Result<Images, BackupError> {
    progress.show(&Step { text: "a node starts".into(), ..Step::default() });
    let host = Host { tasks: Tasks::default(), ..Host::system() };
    let folder = DataFolder::take(&host, data)?;
    let keyring = folder.keyring(&host)()?;
    let node = start_node(host, folder, restored.region.clone(), speaks).await.map_err(BackupError::Serve)?;
    let node = scratch.node.insert(node);
    let root = root_keys::of_state(node.consensus.view().load().tables(), &keyring)?;
    let puller = Puller::new(node.address, &root.id, &root.secret)?;
    images::pull_all(node, &puller, restored.images, progress).await
}
