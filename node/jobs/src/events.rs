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
mod turns;
mod window;

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_registry::event::Subscription;
use flotilla_runtime::{BoxFuture, Host, Published, Workers};
use flotilla_state::View;
pub use post::{DeliveryError, Post};
use prometheus_client::registry::Registry;
use serde::Serialize;

use self::{dead_letters::DeadLetters, receiver::Receiver, turns::Turns};
use crate::{EventsConfig, RaftGroup, leader::while_leading, metrics::EventMetrics};

/// How often to check for changed rules.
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
    turns: Turns,
    metrics: EventMetrics,
}

impl Events {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: EventsParts, registry: &mut Registry) {
        let EventsParts { host, view, group, deliver, dir, config } = parts;
        let dead_letters = DeadLetters::new(&host, dir.join("dead-letters.jsonl"));
        let metrics = EventMetrics::register(registry);
        let job = Arc::new(Self { host, view, group, deliver, config, dead_letters, turns: Turns::default(), metrics });
        if let Some(path) = job.config.file.clone() {
            let write = |(job, path): (Arc<Self>, _)| async move { job.write_file(path).await };
            job.host.tasks.spawn_job("event file", (job.clone(), path), write);
        }
        job.host.tasks.spawn_job("events", job.clone(), |job| async move {
            while_leading(&*job.group, &job.host.tasks.drain(), || job.lead()).await;
        });
    }

    /// Runs one delivery task for each enabled subscription. A task is restarted when its subscription changes.
    async fn lead(self: &Arc<Self>) {
        let (drain, mut receivers) = (self.host.tasks.drain(), Workers::default());
        while !drain.is_begun() {
            let mut wanted = self.view.load().documents.subscriptions();
            wanted.retain(|subscription| subscription.enabled);
            receivers.retain(|subscription| wanted.contains(subscription));
            for subscription in &wanted {
                receivers.ensure(subscription, || Receiver::run(self.clone(), subscription.clone()));
            }
            drain.unless_begun(tokio::time::sleep(CHECK_INTERVAL)).await;
        }
        // Wait for the delivery tasks to record which events they have delivered.
        receivers.join().await;
    }
}

fn json<T: Serialize>(value: &T) -> String {
    serde_json::to_string(value).expect("events have only string keys, so serializing them cannot fail")
}
