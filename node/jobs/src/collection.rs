//! The end of blobs that nothing needs any more (`protocols.md` §3.9). The leader ends the records of those that nothing
//! refers to (`records`); each node removes what lies on its disk without a record, and what others own by now (`disk`).
//! Neither waits for the other: a node that was away for weeks finds out by itself.
//!
//! Invariants: nothing goes that is referred to, read, or younger than the grace (8), nor anything without a barrier; what
//! is removed is not brought back by a node that still had it (16).

mod disk;
mod records;

use std::{sync::Arc, time::Duration};

use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use flotilla_transfer::Transfer;
use prometheus_client::registry::Registry;

use crate::{CollectionConfig, Govern, metrics::Removed, run_error::RunError};

/// Blobs that are looked at together.
const PAGE: usize = 256;
/// Between two pages: a million blobs take a minute, and nobody notices.
const PAUSE: Duration = Duration::from_millis(10);

pub struct CollectionParts {
    pub host: Host,
    pub view: Published<View>,
    pub transfer: Arc<Transfer>,
    pub group: Arc<dyn Govern>,
    pub config: CollectionConfig,
}

/// The job.
pub struct Collection {
    host: Host,
    view: Published<View>,
    transfer: Arc<Transfer>,
    group: Arc<dyn Govern>,
    config: CollectionConfig,
    removed: Removed,
}

impl Collection {
    /// Starts the job; it ends with the node.
    pub fn start(parts: CollectionParts, registry: &mut Registry) -> Arc<Self> {
        let CollectionParts { host, view, transfer, group, config } = parts;
        let job = Arc::new(Self { host, view, transfer, group, config, removed: Removed::register(registry) });
        let running = job.clone();
        job.host.tasks.spawn("collection", async move { running.live().await });
        job
    }

    async fn live(&self) {
        let drain = self.host.tasks.drain();
        let mut view = self.view.clone();
        let every = Duration::from_secs(self.config.every_seconds.max(1));
        let mut seen = settled(&view.load());
        loop {
            let is_news = |view: &View| settled(view).is_some_and(|epoch| Some(epoch) != seen);
            tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(every) => {}
                // What this node owned until now may go.
                moved = view.wait_until(is_news) => if moved.is_none() { return },
            }
            seen = settled(&view.load());
            let outcome = tokio::select! {
                () = drain.begun() => return,
                outcome = self.run() => outcome,
            };
            if let Err(error) = outcome {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "blobs that nothing needs any more could not be looked for");
            }
        }
    }

    /// Cancel safe: the next run finds what is left.
    pub(crate) async fn run(&self) -> Result<(), RunError> {
        if self.group.leads() {
            self.end_links().await?;
            self.end_records().await?;
        }
        self.sweep().await
    }

    fn grace(&self) -> Duration {
        Duration::from_secs(self.config.grace_seconds)
    }
}

/// The ring epoch, when it is the only one that counts.
fn settled(view: &View) -> Option<u64> {
    let map = &view.cluster.map;
    (map.epochs().count() == 1).then(|| map.epoch())
}
