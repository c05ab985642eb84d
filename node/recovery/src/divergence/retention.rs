//! Keeps the layers of lost pushes on this node's disk for a limited time, so that an operator can push the images
//! again.
//!
//! A disaster recovery can lose the most recent pushes, which are then called *void*. The cluster has no record of
//! their layers, so garbage collection or eviction would normally delete them.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{Timestamp, causes};
use flotilla_consensus::FormerLog;
use flotilla_oci::Digest;
use flotilla_runtime::{Disk, Host};
use flotilla_state::UNDELETE_WINDOW;
use flotilla_storage::BlobStore;

use super::{error::DivergenceError, manifests::ManifestParts};
use crate::{
    divergence_point,
    divergence_point::{DivergencePoint, DivergencePointError, LogEnding},
};

/// How long the layers of lost pushes are kept. The time starts when this node moves its old Raft log to another folder
/// to rejoin the cluster. Deleted images can be restored for the same length of time.
pub(super) const RETENTION: Duration = UNDELETE_WINDOW;
/// How often to update the list of protected layers. These layers belong to pushes that a disaster recovery discarded.
/// A layer leaves the list if its push turns out to have survived, or if an operator deletes the old Raft log that
/// recorded the push.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);

/// Protects the layers of images that were lost in a disaster recovery, so that the images can be pushed again.
///
/// When this node rejoins after a recovery, it saves its old Raft log. This function reads the recently saved logs to
/// find the lost pushes. It also spawns a task that keeps the list of protected layers up to date.
///
/// Call this before starting anything that may remove blobs.
pub async fn retain_replayable_layers(host: &Host, folder: &Path, blobs: &BlobStore) {
    let retainer = LayerRetainer { host: host.clone(), folder: folder.to_owned(), blobs: blobs.clone() };
    if !retainer.refresh().await {
        return;
    }
    host.tasks.spawn_job("void pushes", retainer, LayerRetainer::run);
}

#[derive(Clone)]
struct LayerRetainer {
    host: Host,
    folder: PathBuf,
    blobs: BlobStore,
}

impl LayerRetainer {
    async fn run(self) {
        let drain = self.host.tasks.drain();
        let refreshing = async {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            while self.refresh().await {
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
        };
        drain.unless_begun(refreshing).await;
    }

    /// Tells the blob store to keep the layers of pushes that were lost in a disaster recovery, so that they can be
    /// pushed again. Returns `false` once nothing has to be kept any more, and no further call is needed.
    async fn refresh(&self) -> bool {
        let (disk, folder, now) = (self.host.disk.clone(), self.folder.clone(), self.host.clock.now());
        match self.host.blocking.run(move || replayable(&disk, &folder, now)).await {
            Ok(Some(layers)) => {
                tracing::debug!(layers = layers.len(), "retaining the layers of void pushes");
                self.blobs.set_retained(layers);
                true
            }
            Ok(None) => {
                self.blobs.set_retained(HashSet::new());
                false
            }
            Err(error) => {
                tracing::warn!(error = causes(&error), "failed to determine the void pushes");
                true
            }
        }
    }
}

/// Returns the layers of all pushes that were lost in a disaster recovery.
///
/// The pushes are read from this node's old Raft logs. The node keeps its old log whenever it rejoins the cluster. Logs
/// that it has kept for longer than [`RETENTION`] are ignored. Returns `None` if that leaves no log to read.
fn replayable(
    disk: &Arc<dyn Disk>,
    folder: &Path,
    now: Timestamp,
) -> Result<Option<HashSet<Digest>>, DivergencePointError> {
    let mut logs = divergence_point::former_logs(folder)?;
    logs.retain(|log| divergence_point::set_aside_at(log).is_some_and(|at| now.since(at) < RETENTION));
    if logs.is_empty() {
        return Ok(None);
    }
    let mut layers = HashSet::new();
    for log in logs {
        if let Err(error) = collect(disk, &log, &mut layers) {
            let (log, error) = (log.display(), causes(&error));
            tracing::warn!(%log, error, "failed to read some void pushes: their layers may be garbage-collected");
        }
    }
    Ok(Some(layers))
}

/// Adds to `layers` the layers of all pushes that a disaster recovery discarded. Finds these pushes in `log`, a Raft
/// log that this node used before the recovery. Only one segment of the log is in memory at a time.
fn collect(disk: &Arc<dyn Disk>, log: &Path, layers: &mut HashSet<Digest>) -> Result<(), DivergenceError> {
    let promotion = match divergence_point::read(&**disk, log)?.map_or(LogEnding::Unknown, DivergencePoint::ending) {
        // The node was merely absent, so no push was lost: the cluster has all committed entries of this log.
        LogEnding::Absence => return Ok(()),
        LogEnding::Promotion(promotion) => Some(promotion),
        // It is unknown where this log diverged from the cluster's, so any push in it may be lost.
        LogEnding::NotRejoined | LogEnding::Unknown => None,
    };
    let mut parts = ManifestParts::default();
    for read in FormerLog::open(disk.clone(), log, promotion.as_ref())? {
        let (_, batch) = read?;
        for manifest in batch.commands.iter().filter_map(|command| parts.process(&command.op)) {
            layers.extend(manifest.content.named_blobs().map(|blob| blob.digest));
        }
    }
    Ok(())
}
