//! The pull log. It records who pulled which image and whose pull failed, as JSON lines in this node's data folder and
//! outside Raft. Any node can search the logs of all nodes.
//!
//! A pull only updates a [`Buffer`] in memory. A task moves the buffer to the [`Files`] every [`WINDOW`], earlier when
//! it fills up, and before each search. Records are lost in a crash, or if the disk is full or too slow, and searches
//! say so.

mod buffer;
mod failure;
mod files;
mod filter;
mod line;
mod metrics;
mod scan;
mod search;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, sync::Arc, time::Duration};

use flotilla_access::mark_log_open;
use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_peer::{Health, Peers, Router};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, Semaphore};

use self::{
    buffer::{Added, Buffer, Lane, Request},
    files::Files,
    metrics::Metrics,
    search::{SearchFailedPulls, SearchPullLog},
};
pub use self::{
    failure::{FailedPull, PullFailure},
    filter::{LIST_PULLS, PullQuery},
    search::PullPage,
};
use crate::{Access, Parts, Permit};

/// The longest time for which a record stays in memory, where it absorbs the repeats of its pull.
const WINDOW: Duration = Duration::from_secs(10);

/// Maximum number of searches that read this node's files at one time. Further ones wait.
const MAX_SEARCHES: usize = 2;

/// The `[pull_log]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PullLogConfig {
    /// Maximum size of the served pulls in this node's pull log. Failed pulls take up to an eighth more.
    /// Zero turns the log off. Default: 256 MiB.
    #[serde(deserialize_with = "flotilla_base::readable_size")]
    pub max_bytes: ByteLen,
}

impl Default for PullLogConfig {
    fn default() -> Self {
        Self { max_bytes: ByteLen::mib(256) }
    }
}

/// The two parts of the log. Each has its own files, and a search reads only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullOutcome {
    Served,
    Failed,
}

/// A request for a manifest that this node has answered.
#[derive(Clone, Copy, Debug)]
pub struct ServedPull<'a> {
    pub repository: &'a Name,
    pub tag: Option<&'a Tag>,
    pub digest: &'a Digest,
    pub is_index: bool,
    /// Whether the client received the manifest, and not only its digest.
    pub is_download: bool,
}

pub struct PullLog {
    node: NodeId,
    name: String,
    host: Host,
    view: Published<View>,
    peers: Peers,
    health: Published<Health>,
    access: Arc<Access>,
    buffer: Arc<Buffer>,
    /// The files, or `None` if the log is turned off. The lock is held from taking records until they are written, so
    /// that they stay in order.
    files: Option<Arc<Mutex<Files>>>,
    wake: Notify,
    searches: Arc<Semaphore>,
    metrics: Metrics,
}

impl PullLog {
    /// Starts the log with its files in `dir`. Without a `dir`, nothing is recorded.
    pub(crate) fn start(
        parts: &Parts,
        access: Arc<Access>,
        config: &PullLogConfig,
        dir: Option<PathBuf>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let metrics = Metrics::register(registry);
        if let Some(dir) = dir.clone().filter(|_| config.max_bytes.0 == 0) {
            // The mark is never removed, so a run that turns the log on reports this time as a gap.
            let (host, now) = (parts.host.clone(), parts.host.clock.now());
            let mark = move || mark_log_open(&*host.disk, &dir, Timestamp(0), now);
            let blocking = parts.host.blocking;
            parts.host.tasks.spawn("pull log", async move { _ = blocking.run(mark).await });
        }
        let files = dir.filter(|_| config.max_bytes.0 > 0);
        let files = files.map(|dir| Files::new(parts.host.disk.clone(), dir, config.max_bytes, metrics.clone()));
        let log = Arc::new(Self {
            node: parts.node.node,
            name: parts.node.name.clone(),
            host: parts.host.clone(),
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            access,
            buffer: Arc::new(Buffer::new(parts.host.clock.clone())),
            files: files.map(|files| Arc::new(Mutex::new(files))),
            wake: Notify::new(),
            searches: Arc::new(Semaphore::new(MAX_SEARCHES)),
            metrics,
        });
        // The lock keeps searches waiting until an interruption of the last run has been noted.
        if let Some(files) = log.files.clone().and_then(|files| files.try_lock_owned().ok()) {
            let writer = log.clone();
            log.host.tasks.spawn("pull log", async move { writer.run_writer(files).await });
        }
        log
    }

    pub(crate) fn mount(self: &Arc<Self>, router: Router) -> Router {
        router.mount::<SearchPullLog>(self).mount::<SearchFailedPulls>(self)
    }

    /// Records a pull. This runs for every manifest request, so it neither waits nor formats anything.
    pub fn record(&self, permit: Permit<'_>, pull: ServedPull<'_>) {
        self.add(Request {
            principal: &permit.caller().principal.0,
            address: permit.caller().source_ip,
            repository: pull.repository,
            tag: pull.tag,
            digest: Some(pull.digest),
            is_index: pull.is_index,
            is_download: pull.is_download,
            failure: None,
        });
    }

    fn add(&self, request: Request<'_>) {
        if self.files.is_none() {
            return;
        }
        match self.buffer.add(request) {
            Added::Kept => {}
            Added::FilledBatch => self.wake.notify_one(),
            Added::Dropped => drop(self.metrics.dropped.inc()),
        }
    }

    /// Records that this node has started on an earlier copy of its disk.
    pub async fn note_rollback(&self) {
        let (Some(mut files), now) = (self.flush(0).await, self.host.clock.now()) else { return };
        self.host.blocking.run(move || files.note_rollback(now)).await;
    }

    async fn run_writer(&self, mut files: OwnedMutexGuard<Files>) {
        let (drain, now) = (self.host.tasks.drain(), self.host.clock.now());
        if let Err(error) = self.host.blocking.run(move || files.begin(now)).await {
            tracing::warn!(%error, "failed to open the pull log");
        }
        let mut window = tokio::time::interval_at(tokio::time::Instant::now() + WINDOW, WINDOW);
        window.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            // The listeners close before the tasks are asked to finish, so the last round misses no pull.
            let (is_last, at_least) = tokio::select! {
                () = drain.begun() => (true, 0),
                () = self.wake.notified() => (false, buffer::BATCH_RECORDS),
                _ = window.tick() => (false, 0),
            };
            if let Some(mut files) = self.flush(at_least).await.filter(|_| is_last) {
                if let Err(error) = self.host.blocking.run(move || files.close()).await {
                    tracing::warn!(%error, "failed to close the pull log");
                }
                return;
            }
        }
    }

    /// Writes each lane that has `at_least` records, and returns the files, still locked. Cancel safe.
    async fn flush(&self, at_least: usize) -> Option<OwnedMutexGuard<Files>> {
        let (mut files, buffer) = (self.files.clone()?.lock_owned().await, self.buffer.clone());
        let write = move || {
            for lane in Lane::ALL {
                files.write(lane, &buffer.take(lane, at_least));
            }
            files.note_drops(buffer.take_drops());
            files
        };
        Some(self.host.blocking.run(write).await)
    }
}
