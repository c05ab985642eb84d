//! Sends images and deletions to remotes. The leader runs one worker for each remote, so that a dead remote delays no
//! other. Start reading at `worker`, then `sender` and `comparison`.
//!
//! The queues are in the replicated state, and every request may be repeated. So a worker can be stopped anywhere, and
//! a new leader continues.
//!
//! Invariants:
//! - A node writes a manifest or deletes only after a majority has confirmed that its state is current.
//! - An image is complete only when the remote has its blobs, its children and its manifest.
//! - A worker's memory does not grow with its queue (invariant 12 in `docs/invariants.md`).

mod comparison;
mod cursor;
mod deletion;
mod fault;
mod holders;
mod inventory;
mod metrics;
mod referrers;
mod sender;
mod tags;
mod worker;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_registry::document::Remote;
use flotilla_runtime::{ByteStream, Host, Published, Throttle, Workers};
use flotilla_service::Outbound;
use flotilla_state::View;
use futures_util::stream::try_unfold;
use prometheus_client::registry::Registry;

use self::{fault::Fault, metrics::Metrics, sender::Sender, worker::Worker};
use crate::{RaftGroup, leader::spawn_leader_job};

/// Time between two checks of the list of remotes.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const PACED_PIECE_BYTES: usize = 16 << 10;

pub struct RemotesParts {
    pub host: Host,
    pub view: Published<View>,
    pub group: Arc<dyn RaftGroup>,
    pub outbound: Arc<Outbound>,
    /// Maximum bytes per second to all remotes together.
    pub bandwidth: Option<ByteLen>,
}

/// The job that replicates to remotes.
pub struct Remotes {
    host: Host,
    view: Published<View>,
    group: Arc<dyn RaftGroup>,
    outbound: Arc<Outbound>,
    throttle: Option<Arc<Throttle>>,
    metrics: Metrics,
}

impl Remotes {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: RemotesParts, registry: &mut Registry) {
        let RemotesParts { host, view, group, outbound, bandwidth } = parts;
        let throttle = bandwidth.map(|bandwidth| Arc::new(Throttle::new(bandwidth)));
        let job = Arc::new(Self { host, view, group, outbound, throttle, metrics: Metrics::register(registry) });
        spawn_leader_job(&job.host, job.group.clone(), "remotes", job.clone(), |job| async move {
            tokio::join!(job.clone().lead(), job.watch_comparisons());
        });
        job.host.tasks.spawn_job("remote metrics", job.clone(), |job| async move {
            job.host.tasks.drain().unless_begun(job.export_counters()).await;
        });
    }

    /// Keeps a worker running for each remote. A changed remote gets a new one.
    async fn lead(self: Arc<Self>) {
        let mut workers = Workers::default();
        loop {
            let documents = self.view.load().documents.clone();
            let remotes: Vec<&Remote> = documents.all::<Remote>().map(|(_, remote)| remote).collect();
            workers.retain(|remote| remotes.contains(&remote));
            for remote in remotes {
                workers.ensure(remote, || {
                    let sender = Arc::new(Sender::new(self.clone(), remote.clone()));
                    async move {
                        tokio::join!(Worker::new(sender.clone()).run(), sender.keep_comparing());
                    }
                });
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Exports each remote's counters on every node, so that they exist before it becomes the leader.
    async fn export_counters(&self) {
        let (mut view, mut exported) = (self.view.clone(), BTreeSet::new());
        let is_needed = |view: &View| view.documents.all::<Remote>().next().is_some();
        while let Some(now) = view.wait_until(|view| !exported.is_empty() || is_needed(view)).await {
            let names: BTreeSet<String> = now.documents.all::<Remote>().map(|(_, it)| it.name.clone()).collect();
            drop(now);
            exported.difference(&names).for_each(|name| self.metrics.forget(name));
            names.difference(&exported).for_each(|name| self.metrics.begin(name));
            exported = names;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Slows an upload down to its share of the bandwidth. Small pieces keep each connection from looking idle.
    fn paced(&self, blob: ByteStream) -> ByteStream {
        let Some(throttle) = self.throttle.clone() else { return blob };
        ByteStream::new(try_unfold((blob, Bytes::new(), throttle), |(mut blob, mut rest, throttle)| async move {
            while rest.is_empty() {
                let Some(chunk) = blob.chunk().await else { return Ok(None) };
                rest = chunk?;
            }
            let piece = rest.split_to(rest.len().min(PACED_PIECE_BYTES));
            throttle.acquire(piece.len() as u64).await;
            Ok(Some((piece, (blob, rest, throttle))))
        }))
    }

    /// Checks that this node leads and knows every acknowledged change. An isolated or fenced node fails here.
    async fn confirm_leadership(&self) -> Result<(), Fault> {
        match self.group.barrier().await && self.group.is_leader() {
            true => Ok(()),
            false => Err(Fault::new(None, "this node is no longer the leader")),
        }
    }
}
