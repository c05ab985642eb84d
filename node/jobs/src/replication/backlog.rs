//! Measures how many queued images this node still has to replicate to its region, and how far each remote is behind.
//! The results are published as metrics.

use std::{sync::Arc, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::Digest;
use flotilla_registry::document::Remote;
use flotilla_state::WaitingImage;

use super::Replication;

const COUNT_INTERVAL: Duration = Duration::from_secs(30);
/// Number of rows read at a time. A count stops after `MAX_PAGES` pages.
const PAGE_SIZE: usize = 1_000;
const MAX_PAGES: usize = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Backlog {
    pub(super) images: u64,
    pub(super) bytes: u64,
    /// When the oldest waiting image was queued.
    pub(super) oldest: Option<Timestamp>,
}

/// The whole cluster's backlog for one remote.
pub(super) struct RemoteBacklog {
    pub(super) name: String,
    /// The waiting images. The oldest entry may also be a deletion.
    pub(super) backlog: Backlog,
    pub(super) waiting_deletions: u64,
    pub(super) dropped_deletions: u64,
    pub(super) differences: u64,
}

impl Replication {
    pub(super) async fn watch_backlog(self: Arc<Self>) {
        let drain = self.host.tasks.drain();
        loop {
            if let Err(error) = self.publish_backlogs().await {
                tracing::debug!(%error, "failed to count the replication backlog");
            }
            tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(COUNT_INTERVAL) => {}
            }
        }
    }

    async fn publish_backlogs(&self) -> Result<(), StoreError> {
        let region = self.region(&self.view.load());
        let own = self.backlog(&region, |digest| self.transfer.leads_region(digest)).await?;
        self.metrics.set_backlog(&own, self.host.clock.now());
        let remotes: Vec<Remote> = self.view.load().wanted_remotes(None).into_iter().cloned().collect();
        let mut backlogs = Vec::new();
        for remote in remotes {
            backlogs.push(self.remote_backlog(remote).await?);
        }
        let unserved = flotilla_service::unserved_destinations(&self.view.load()).len();
        self.metrics.set_remotes(&backlogs, unserved as u64, self.host.clock.now());
        Ok(())
    }

    /// Counts a remote's whole queue, so that its lag shows even if the node that should send is stuck.
    async fn remote_backlog(&self, Remote { name, destination, .. }: Remote) -> Result<RemoteBacklog, StoreError> {
        let images = self.backlog(&destination.queue_name(), |_| true).await?;
        let view = self.view.load();
        let counts = view.tables().remote_deletion_counts(&destination)?;
        let deletion = view.tables().remote_deletions(&destination, None, 1)?.first().map(|first| first.deleted_at);
        let backlog = Backlog { oldest: images.oldest.into_iter().chain(deletion).min(), ..images };
        let differences = view.tables().comparisons(&destination)?.last.map_or(0, |last| last.lasting());
        Ok(RemoteBacklog {
            name,
            backlog,
            differences,
            waiting_deletions: counts.waiting,
            dropped_deletions: counts.dropped,
        })
    }

    async fn backlog(&self, queue: &str, counts: impl Fn(&Digest) -> bool) -> Result<Backlog, StoreError> {
        let (mut backlog, mut after): (_, Option<WaitingImage>) = (Backlog::default(), None);
        for _ in 0..MAX_PAGES {
            let view = self.view.load();
            let page = view.tables().waiting_page(queue, after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (image, size) in page.iter().filter(|(image, _)| counts(&image.digest)) {
                if view.tables().is_left_out(queue, image)? {
                    continue;
                }
                backlog.images += 1;
                backlog.bytes = backlog.bytes.saturating_add(size.0);
                backlog.oldest = backlog.oldest.or(Some(image.wanted_at));
            }
            drop(view);
            tokio::task::yield_now().await;
        }
        Ok(backlog)
    }
}
