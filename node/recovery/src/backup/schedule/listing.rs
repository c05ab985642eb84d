//! Lists the backups at the destination in this node's configuration.

use std::sync::Arc;

use flotilla_admin::{BackupList, BackupLister, StoredBackup};
use flotilla_base::ClusterId;
use tokio::{runtime::Handle, sync::Semaphore, time::timeout};

use super::ScheduleParts;
use crate::backup::{
    BackupError, choice, index::BackupEntry, location::Location, order::EntryName, set::BackupSet, storage::Machine,
};

/// Maximum number of backups in a list.
const MAX_LISTED: usize = 1000;
/// Maximum number of listings at a time. A folder that hangs holds a thread for each.
const MAX_LISTINGS: usize = 2;
/// How long a listing waits for a bucket, whose client would retry for minutes.
const BUCKET_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(4);

pub(super) fn lister(parts: &ScheduleParts) -> BackupLister {
    let (host, data, settings) = (parts.host.clone(), parts.data.clone(), parts.settings.clone());
    let slots = Arc::new(Semaphore::new(MAX_LISTINGS));
    Box::new(move |cluster| {
        let (settings, slots, blocking) = (settings.load(), slots.clone(), host.blocking);
        let machine = Machine { host: host.clone(), buckets: settings.buckets.clone(), scratch: data.clone() };
        Box::pin(async move {
            let Some(setting) = settings.setting() else { return Err("it has no backup.to".to_owned()) };
            let (slot, runtime) = (slots.acquire_owned().await, Handle::current());
            let work = move || {
                let _slot = slot;
                match runtime.block_on(async { timeout(BUCKET_TIMEOUT, list(&machine, &setting.to, cluster)).await }) {
                    Ok(listed) => listed.map_err(|error| error.chain()),
                    Err(_) => Err(format!("{} fails or does not answer", setting.to)),
                }
            };
            blocking.run(work).await
        })
    })
}

async fn list(machine: &Machine, to: &Location, cluster: ClusterId) -> Result<BackupList, BackupError> {
    let mut set = BackupSet::read(&machine.open(to.join(&choice::subfolder(&cluster.to_string())))?).await?;
    // The status vouches for the newest good backup, so its entry alone must not do.
    if let Some(set) = &mut set
        && let Some(at) = set.backups().iter().rposition(BackupEntry::is_good)
        && set.storage.read(&set.backups()[at].state()).await?.is_none()
        && !set.has_dropped(&set.backups()[at..=at]).await?
    {
        set.index.backups.remove(at);
    }
    let all = set.as_ref().map(BackupSet::backups).unwrap_or_default();
    let newest = all.iter().rev().take(MAX_LISTED).map(|backup| StoredBackup {
        entry: EntryName::of(backup, all).to_string(),
        taken_at: backup.taken_at_ms,
        state_bytes: backup.state_in_bytes,
        is_good: backup.is_good(),
        has_keys: backup.has_keys,
    });
    Ok(BackupList { destination: to.to_string(), count: all.len() as u64, newest: newest.collect() })
}
