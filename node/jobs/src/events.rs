//! Delivers image events to webhooks and to a local file.
//!
//! - The leader sends events to the webhook of each matching rule (`receiver`, `window`). Each event is sent at least
//!   once, and the events of one repository are sent in order.
//! - If an event cannot be delivered within `retry_seconds`, it is written to the dead letter file instead.
//! - If configured, each node also writes all events to a local file (`file`).
//!
//! Invariants:
//! - An event is marked as done only after it was delivered or written to the dead letter file.
//! - Only a fixed number of events per rule is held in memory.

mod dead_letters;
mod file;
mod post;
mod receiver;
#[cfg(test)]
mod tests;
mod window;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_registry::event::Subscription;
use flotilla_runtime::{BoxFuture, Host, Published};
use flotilla_state::View;
pub use post::{DeliveryError, Post};
use prometheus_client::registry::Registry;
use serde::Serialize;
use tokio::task::{AbortHandle, JoinSet};

use self::{dead_letters::DeadLetters, receiver::Receiver};
use crate::{EventsConfig, RaftGroup, metrics::EventMetrics};

/// How often to check for changed rules and for a change of leadership.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The transport that sends events to a rule's receiver.
pub trait Deliver: Send + Sync + 'static {
    /// Makes one delivery attempt. `id` is the event's id, and `event` the request body.
    fn deliver<'a>(
        &'a self,
        subscription: &'a Subscription,
        id: &'a str,
        event: Bytes,
    ) -> BoxFuture<'a, Result<(), DeliveryError>>;
}

pub struct EventsParts {
    pub host: Host,
    pub view: Published<View>,
    pub group: Arc<dyn RaftGroup>,
    pub deliver: Arc<dyn Deliver>,
    /// The folder of the dead letter file.
    pub dir: PathBuf,
    pub config: EventsConfig,
}

/// The event delivery job.
pub struct Events {
    host: Host,
    view: Published<View>,
    group: Arc<dyn RaftGroup>,
    deliver: Arc<dyn Deliver>,
    config: EventsConfig,
    dead_letters: DeadLetters,
    metrics: EventMetrics,
}

/// The running delivery tasks by the name of their subscription.
type Receivers = BTreeMap<String, (Subscription, AbortHandle)>;

impl Events {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: EventsParts, registry: &mut Registry) {
        let EventsParts { host, view, group, deliver, dir, config } = parts;
        let dead_letters = DeadLetters::new(&host, dir.join("dead-letters.jsonl"));
        let metrics = EventMetrics::register(registry);
        let job = Arc::new(Self { host, view, group, deliver, config, dead_letters, metrics });
        if let Some(path) = job.config.file.clone() {
            let writer = job.clone();
            job.host.tasks.spawn("event file", async move { writer.write_file(path).await });
        }
        let running = job.clone();
        job.host.tasks.spawn("events", async move { running.run_loop().await });
    }

    async fn run_loop(self: Arc<Self>) {
        let drain = self.host.tasks.drain();
        let (mut receivers, mut tasks) = (Receivers::new(), JoinSet::new());
        let mut was_leader = false;
        while !drain.is_begun() {
            // A new leader catches up with the log before it delivers events. The log records which events the previous
            // leader has delivered, so catching up avoids many duplicates.
            let is_leader = self.group.is_leader() && (was_leader || self.group.barrier().await);
            was_leader = is_leader;
            self.reconcile(is_leader, &mut receivers, &mut tasks);
            tokio::select! {
                () = drain.begun() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                Some(_) = tasks.join_next() => {}
            }
        }
        // Wait for the delivery tasks to record which events they have delivered.
        while tasks.join_next().await.is_some() {}
    }

    /// Makes sure that the leader runs exactly one delivery task for each enabled subscription, and that other nodes
    /// run none. A task is restarted when its subscription changes.
    fn reconcile(self: &Arc<Self>, is_leader: bool, receivers: &mut Receivers, tasks: &mut JoinSet<()>) {
        let mut wanted = if is_leader { self.view.load().documents.subscriptions() } else { Vec::new() };
        wanted.retain(|subscription| subscription.enabled);
        receivers.retain(|_, (subscription, task)| {
            let stays = wanted.contains(subscription) && !task.is_finished();
            if !stays {
                task.abort();
            }
            stays
        });
        for subscription in wanted {
            if !receivers.contains_key(&subscription.name) {
                let task = tasks.spawn(Receiver::run(self.clone(), subscription.clone()));
                receivers.insert(subscription.name.clone(), (subscription, task));
            }
        }
    }
}

fn json<T: Serialize>(value: &T) -> String {
    serde_json::to_string(value).expect("events have only string keys, so serializing them cannot fail")
}
