//! Retains the layers of void pushes on this node's disk for a limited time. The cluster has no record of them, so they
//! would otherwise be garbage-collected or evicted before an operator could replay the images.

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

/// How long the layers are retained after the log was set aside. It equals the time for which deleted images can be
/// restored.
pub(super) const RETENTION: Duration = UNDELETE_WINDOW;
/// How often the retained set is recomputed. It shrinks once the divergence point is known, and when an operator
/// deletes a former log.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);

/// Protects the layers referenced by recently set-aside logs, and spawns a task that keeps that set up to date. Call
/// this before starting anything that may remove blobs.
pub async fn retain_replayable_layers(host: &Host, folder: &Path, blobs: &BlobStore) {
    let retainer = LayerRetainer { host: host.clone(), folder: folder.to_owned(), blobs: blobs.clone() };
    if !retainer.refresh().await {
        return;
    }
    let drain = host.tasks.drain();
    host.tasks.spawn("void pushes", async move {
        let refreshing = async {
            loop {
                tokio::time::sleep(REFRESH_INTERVAL).await;
                if !retainer.refresh().await {
                    return;
                }
            }
        };
        tokio::select! {
            () = refreshing => {}
            () = drain.begun() => {}
        }
    });
}

struct LayerRetainer {
    host: Host,
    folder: PathBuf,
    blobs: BlobStore,
}

impl LayerRetainer {
    /// Updates the blob store's set of retained layers. Returns whether it needs to be refreshed again later.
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

/// Returns the layers of all void pushes, or `None` if no log was set aside within [`RETENTION`].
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

/// Adds the layers of one former log's void pushes to `layers`. Holds one segment of the log in memory at a time.
fn collect(disk: &Arc<dyn Disk>, log: &Path, layers: &mut HashSet<Digest>) -> Result<(), DivergenceError> {
    let promotion = match divergence_point::read(&**disk, log)?.map_or(LogEnding::Unknown, DivergencePoint::ending) {
        // Nothing in this log is void: the cluster has all of its committed entries.
        LogEnding::Absence => return Ok(()),
        LogEnding::Promotion(promotion) => Some(promotion),
        // The divergence point is unknown, so treat the entire log as possibly void.
        LogEnding::NotRejoined | LogEnding::Unknown => None,
    };
    let mut parts = ManifestParts::default();
    for read in FormerLog::open(disk.clone(), log, promotion.as_ref())? {
        let (_, batch) = read?;
        for manifest in batch.commands.iter().filter_map(|command| parts.process(&command.op)) {
            layers.extend(manifest.content.blobs.iter().map(|blob| blob.digest));
        }
    }
    Ok(())
}
