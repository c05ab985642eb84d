//! The layers of images whose push is void stay on this node's disk for a while: the cluster has no record of them, so that they
//! would be collected, or go when room is needed, before anybody could replay an image.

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

/// From when the log was put aside: as long as deleted images can be restored.
pub(super) const KEPT_FOR: Duration = UNDELETE_WINDOW;
/// What is void is known soon after the first look; and whoever removes a log wants its room back.
const LOOK_EVERY: Duration = Duration::from_secs(3_600);

/// Holds fast what the logs name that this node put aside lately. Before anything may remove blobs; then for as long as the node
/// lives.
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
    /// Whether there is a reason to look again.
    async fn look(&self) -> bool {
        let (disk, folder, now) = (self.host.disk.clone(), self.folder.clone(), self.host.clock.now());
        match self.host.blocking.run(move || replayable(&disk, &folder, now)).await {
            Ok(Some(layers)) => {
                tracing::debug!(layers = layers.len(), "layers of void pushes are kept");
                self.blobs.guard(layers);
                true
            }
            Ok(None) => {
                self.blobs.guard(HashSet::new());
                false
            }
            Err(error) => {
                tracing::warn!(error = causes(&error), "which pushes are void cannot be looked up");
                true
            }
        }
    }
}

/// All that the images need which were pushed behind the back of the others; `None` when that is too long ago, or never was.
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
            tracing::warn!(%log, error, "not all void pushes can be read: their layers may be collected");
        }
    }
    Ok(Some(layers))
}

/// Those of one log. One file of it is in memory at a time.
fn collect(disk: &Arc<dyn Disk>, log: &Path, layers: &mut HashSet<Digest>) -> Result<(), DivergenceError> {
    let promotion = match parting::read(&**disk, log)?.map_or(Ending::Unknown, Parting::ending) {
        // The others have all that was agreed on.
        Ending::Absence => return Ok(()),
        Ending::Promotion(promotion) => Some(promotion),
        // Some of it may be void.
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
