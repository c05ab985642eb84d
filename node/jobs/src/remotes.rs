//! Sends images and deletions to remotes. The leader runs one worker for each remote, so that a dead remote delays no
//! other. Start reading at `worker`, then `sender`.
//!
//! The queues are in the replicated state, and every request may be repeated. So a worker can be stopped anywhere, and
//! a new leader continues.
//!
//! Invariants:
//! - A node writes a manifest or deletes only after a majority has confirmed that its state is current.
//! - An image is complete only when the remote has its blobs, its children and its manifest.
//! - A worker's memory does not grow with its queue (invariant 12 in `docs/invariants.md`).

mod cursor;
mod deletion;
mod fault;
mod metrics;
mod sender;
mod tags;
mod worker;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_registry::document::Remote;
use flotilla_runtime::{Host, Published};
use flotilla_service::Outbound;
use flotilla_state::View;
use prometheus_client::registry::Registry;
use tokio::task::{AbortHandle, JoinSet};

use self::{fault::Fault, metrics::Metrics, sender::Sender, worker::Worker};
use crate::RaftGroup;

/// Time between two checks of the leadership and of the list of remotes.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub struct RemotesParts {
    pub host: Host,
    pub view: Published<View>,
    pub group: Arc<dyn RaftGroup>,
    pub outbound: Arc<Outbound>,
}

/// The job that replicates to remotes.
pub struct Remotes {
    host: Host,
    view: Published<View>,
    group: Arc<dyn RaftGroup>,
    outbound: Arc<Outbound>,
    metrics: Metrics,
}

impl Remotes {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: RemotesParts, registry: &mut Registry) {
        let RemotesParts { host, view, group, outbound } = parts;
        let (tasks, drain) = (host.tasks.clone(), host.tasks.drain());
        let job = Arc::new(Self { host, view, group, outbound, metrics: Metrics::register(registry) });
        tasks.spawn("remotes", async move {
            tokio::select! {
                () = drain.begun() => {}
                () = job.supervise() => {}
            }
        });
    }

    /// Keeps a worker running for each remote while this node leads. A changed remote gets a new one.
    async fn supervise(self: Arc<Self>) {
        let (mut view, mut tasks) = (self.view.clone(), JoinSet::new());
        let mut workers: Vec<(Remote, AbortHandle)> = Vec::new();
        let mut exported: BTreeSet<String> = BTreeSet::new();
        loop {
            let is_needed = |view: &View| !exported.is_empty() || view.documents.all::<Remote>().next().is_some();
            let Some(documents) = view.wait_until(is_needed).await.map(|view| view.documents.clone()) else { return };
            // Every node exports the counters, so that they exist before it becomes the leader.
            let names: BTreeSet<String> = documents.all::<Remote>().map(|(_, remote)| remote.name.clone()).collect();
            exported.difference(&names).for_each(|name| self.metrics.forget(name));
            names.difference(&exported).for_each(|name| self.metrics.begin(name));
            exported = names;
            let leads = self.group.is_leader() && !self.outbound.is_isolated();
            let wanted: Vec<&Remote> = documents.all::<Remote>().map(|(_, remote)| remote).filter(|_| leads).collect();
            workers.retain(|(remote, task)| {
                let stays = wanted.contains(&remote) && !task.is_finished();
                if !stays {
                    task.abort();
                }
                stays
            });
            while tasks.try_join_next().is_some() {}
            for remote in wanted {
                if workers.iter().all(|(running, _)| running != remote) {
                    let worker = Worker::new(Sender::new(self.clone(), remote.clone()));
                    workers.push((remote.clone(), tasks.spawn(worker.run())));
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Checks that this node leads and knows every acknowledged change. An isolated or fenced node fails here.
    async fn confirm_leadership(&self) -> Result<(), Fault> {
        match self.group.barrier().await && self.group.is_leader() {
            true => Ok(()),
            false => Err(Fault::new(None, "this node is no longer the leader")),
        }
    }
}
