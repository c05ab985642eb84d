//! Measures how many queued images this node still has to replicate to its region. The results are published as
//! metrics.

use std::{sync::Arc, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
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

impl Replication {
    pub(super) async fn watch_backlog(self: Arc<Self>) {
        let drain = self.host.tasks.drain();
        loop {
            match self.backlog().await {
                Ok(backlog) => self.metrics.set_backlog(&backlog, self.host.clock.now()),
                Err(error) => tracing::debug!(%error, "failed to count the replication backlog"),
            }
            tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(COUNT_INTERVAL) => {}
            }
        }
    }

    async fn backlog(&self) -> Result<Backlog, StoreError> {
        let (mut backlog, mut after): (_, Option<WaitingImage>) = (Backlog::default(), None);
        for _ in 0..MAX_PAGES {
            let view = self.view.load();
            let page = view.tables().waiting_page(&self.region(&view), after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (image, size) in page.iter().filter(|(image, _)| self.transfer.leads_region(&image.digest)) {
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
