//! Delivers one rule's events to its webhook while this node is the leader. It reads a page of events, picks those that
//! can be sent next, and sends a few in parallel. After an interruption, the next leader sends the unconfirmed events
//! again.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::causes;
use flotilla_consensus::ProposeError;
use flotilla_registry::{
    Refusal,
    event::{Envelope, Event, Subscription},
};
use flotilla_runtime::panics;
use flotilla_state::{Op, View};
use serde::Serialize;
use tokio::{task::JoinSet, time::Instant};

use super::{DeliveryError, Events, window::Window};
use crate::{metrics::Lag, run_error::RunError};

/// Maximum number of concurrent deliveries to one receiver.
const MAX_CONCURRENT_DELIVERIES: usize = 4;

/// How often the delivery progress is recorded in the replicated state. Events delivered since the last record may be
/// sent again after a leader change.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// The pause before delivery restarts after the events could not be read.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// One line of the dead letter file.
#[derive(Serialize)]
struct DeadLetter<'a> {
    time: String,
    rule: &'a str,
    failure: String,
    event: &'a Envelope,
}

struct FinishedDelivery {
    number: u64,
    event: Event,
    envelope: Envelope,
    outcome: Result<(), DeliveryError>,
}

pub(super) struct Receiver {
    events: Arc<Events>,
    rule: Arc<Subscription>,
    window: Window,
    /// The number of the first undelivered event, as last recorded in the replicated state.
    recorded_position: u64,
    started_at: Instant,
    checkpoint_at: Instant,
    lag: Lag,
}

impl Receiver {
    /// Delivers the rule's events until the rule is deleted or the node stops.
    pub(super) async fn run(events: Arc<Events>, rule: Subscription) {
        let name = rule.name.clone();
        if let Err(error) = Self::serve(events, rule).await {
            tracing::warn!(rule = name, error = causes(&error), "event delivery failed; retrying later");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn serve(events: Arc<Events>, rule: Subscription) -> Result<(), RunError> {
        let Some(recorded_position) = events.view.load().tables().event_position(&rule.name)? else { return Ok(()) };
        let lag = events.metrics.lag(&rule.name);
        let (window, rule, started_at) = (Window::new(recorded_position), Arc::new(rule), Instant::now());
        Self {
            events,
            rule,
            window,
            recorded_position,
            started_at,
            checkpoint_at: started_at + CHECKPOINT_INTERVAL,
            lag,
        }
        .run_loop()
        .await
    }

    async fn run_loop(mut self) -> Result<(), RunError> {
        let drain = self.events.host.tasks.drain();
        let mut view = self.events.view.clone();
        let mut running = JoinSet::new();
        loop {
            let current = view.load();
            self.fill_window(&current)?;
            while running.len() < MAX_CONCURRENT_DELIVERIES
                && let Some((number, event)) = self.window.start(Instant::now())
            {
                running.spawn(self.deliver(&current, number, event));
            }
            self.lag.set(current.events.next.saturating_sub(self.window.position()));
            // Release this snapshot of the state before waiting, because it keeps an old version of the store alive.
            drop(current);
            let (seen, has_room) = (self.window.next(), self.window.room() > 0);
            let starts_at = self.window.starts_at().filter(|_| running.len() < MAX_CONCURRENT_DELIVERIES);
            let has_advanced = self.window.position() > self.recorded_position;
            tokio::select! {
                () = drain.begun() => {
                    self.checkpoint().await?;
                    return Ok(());
                }
                Some(ended) = running.join_next() => {
                    if let Some(ended) = panics::propagate(ended) {
                        self.handle_result(ended).await;
                    }
                }
                Some(_) = view.wait_until(|view| view.events.next > seen), if has_room => {}
                () = tokio::time::sleep_until(starts_at.unwrap_or(self.checkpoint_at)), if starts_at.is_some() => {}
                () = tokio::time::sleep_until(self.checkpoint_at), if has_advanced => {
                    if !self.checkpoint().await? {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Reads new events, and adds those that match the rule to `window`, the set of events awaiting delivery.
    fn fill_window(&mut self, view: &View) -> Result<(), RunError> {
        while self.window.room() > 0 && self.window.next() < view.events.next {
            let page = view.tables().events(self.window.next(), self.window.room())?;
            let Some((first, _)) = page.first() else {
                self.window.skip_to(view.events.next);
                break;
            };
            let missed = first.saturating_sub(self.window.next());
            if missed > 0 {
                self.events.metrics.missed(missed);
                tracing::warn!(rule = self.rule.name, missed, "events were discarded before they were delivered");
            }
            for (number, event) in page {
                if self.rule.wants(&view.registrar(), number, &event) {
                    self.window.push(number, event, Instant::now());
                } else {
                    self.window.skip_to(number.saturating_add(1));
                }
            }
        }
        Ok(())
    }

    fn deliver(&self, view: &View, number: u64, event: Event) -> impl Future<Output = FinishedDelivery> + Send + use<> {
        let (events, rule) = (self.events.clone(), self.rule.clone());
        let envelope = Envelope::of(&view.registrar(), number, &event);
        async move {
            let body = Bytes::from(super::json(&envelope));
            if let Some((destination, per_second)) = &rule.rate_limit {
                tokio::time::sleep_until(events.turns.take(destination, *per_second, Instant::now())).await;
            }
            let outcome = events.deliver.deliver(&rule, &envelope.id, body).await;
            FinishedDelivery { number, event, envelope, outcome }
        }
    }

    async fn handle_result(&mut self, FinishedDelivery { number, event, envelope, outcome }: FinishedDelivery) {
        let Err(error) = outcome else {
            self.events.metrics.delivery("delivered");
            return self.window.done(number);
        };
        self.events.metrics.delivery("failed");
        tracing::debug!(rule = self.rule.name, %error, "failed to deliver an event");
        // A paused rule's backlog gets the whole time too. A time for each event would let refused ones stall the rule.
        let age = self.events.host.clock.now().since(event.at).min(self.started_at.elapsed());
        if age < Duration::from_secs(self.events.config.retry_seconds) {
            return self.window.failed(number, Instant::now());
        }
        let letter = DeadLetter {
            time: self.events.host.clock.now().to_rfc3339(),
            rule: &self.rule.name,
            failure: causes(&error),
            event: &envelope,
        };
        match self.events.dead_letters.write(super::json(&letter) + "\n").await {
            Ok(()) => {
                self.events.metrics.delivery("dead");
                self.window.done(number);
            }
            Err(error) => {
                tracing::error!(%error, "failed to write an undeliverable event to the dead letter file");
                self.window.failed(number, Instant::now());
            }
        }
    }

    /// Records in the replicated state how far the events have been delivered. Returns `false` if the rule no longer
    /// exists.
    async fn checkpoint(&mut self) -> Result<bool, RunError> {
        let below = self.window.position();
        self.checkpoint_at = Instant::now() + CHECKPOINT_INTERVAL;
        if below <= self.recorded_position {
            return Ok(true);
        }
        let op = Op::DeliverEvents { rule: self.rule.name.clone(), below };
        match self.events.group.propose(op).await {
            Ok(()) => self.recorded_position = below,
            Err(ProposeError::Refused(Refusal::NoDocument(_))) => return Ok(false),
            // The failure is harmless, because the next checkpoint tries again. If the leader changes before that, some
            // events are merely sent twice.
            Err(error) => tracing::debug!(%error, "failed to record the position of an event receiver"),
        }
        Ok(true)
    }
}
