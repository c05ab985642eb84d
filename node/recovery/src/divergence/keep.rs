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

use super::{error::DivergenceError, manifests::Parts};
use crate::parting::{self, Ending, Parting, PartingError};

/// How long the layers are retained after the log was set aside. It equals the time for which deleted images can be
/// restored.
pub(super) const KEPT_FOR: Duration = UNDELETE_WINDOW;
/// How often the retained set is recomputed. It shrinks once the divergence point is known, and when an operator
/// deletes a former log.
const LOOK_EVERY: Duration = Duration::from_secs(3_600);

/// Protects the layers referenced by recently set-aside logs, and spawns a task that keeps that set up to date. Call
/// this before starting anything that may remove blobs.
pub async fn keep_replayable(host: &Host, folder: &Path, blobs: &BlobStore) {
    let keeper = Keeper { host: host.clone(), folder: folder.to_owned(), blobs: blobs.clone() };
    if !keeper.look().await {
        return;
    }
    let drain = host.tasks.drain();
    host.tasks.spawn("void pushes", async move {
        let looking = async {
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                if !keeper.look().await {
                    return;
                }
            }
        };
        tokio::select! {
            () = looking => {}
            () = drain.begun() => {}
        }
    });
}

struct Keeper {
    host: Host,
    folder: PathBuf,
    blobs: BlobStore,
}

impl Keeper {
    /// Updates the blob store's set of retained layers. Returns whether it needs to be refreshed again later.
    async fn look(&self) -> bool {
        let (disk, folder, now) = (self.host.disk.clone(), self.folder.clone(), self.host.clock.now());
        match self.host.blocking.run(move || replayable(&disk, &folder, now)).await {
            Ok(Some(layers)) => {
                tracing::debug!(layers = layers.len(), "retaining the layers of void pushes");
                self.blobs.guard(layers);
                true
            }
            Ok(None) => {
                self.blobs.guard(HashSet::new());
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
fn replayable(disk: &Arc<dyn Disk>, folder: &Path, now: Timestamp) -> Result<Option<HashSet<Digest>>, PartingError> {
    let mut logs = parting::former_logs(folder)?;
    logs.retain(|log| parting::put_aside_at(log).is_some_and(|at| now.since(at) < KEPT_FOR));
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
    let promotion = match parting::read(&**disk, log)?.map_or(Ending::Unknown, Parting::ending) {
        // Nothing in this log is void: the cluster has all of its committed entries.
        Ending::Absence => return Ok(()),
        Ending::Promotion(promotion) => Some(promotion),
        // The divergence point is unknown, so treat the entire log as possibly void.
        Ending::Open | Ending::Unknown => None,
    };
    let mut parts = Parts::default();
    for read in FormerLog::open(disk.clone(), log, promotion.as_ref())? {
        let (_, batch) = read?;
        for known in batch.commands.iter().filter_map(|command| parts.pushed(&command.op)) {
            layers.extend(known.content.blobs.iter().map(|blob| blob.digest));
        }
    }
    Ok(())
}
