//! Brings the events that a rule wants to its receiver, for as long as this node leads: read a page, see what goes next, send
//! a few at once. What is cut anywhere is sent again by whoever leads then.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::causes;
use flotilla_consensus::ProposeError;
use flotilla_registry::{
    Refusal,
    event::{Envelope, Event, EventRule},
};
use flotilla_state::{Op, View};
use serde::Serialize;
use tokio::{task::JoinSet, time::Instant};

use super::{DeliveryError, Events, window::Window};
use crate::{metrics::Lag, run_error::RunError};

/// Deliveries to one receiver that are under way together.
const AT_ONCE: usize = 4;

/// Between two notes of how far a receiver is: so much may come twice after a change of the leader.
const NOTE_EVERY: Duration = Duration::from_secs(5);

/// After events could not be read.
const RETRY: Duration = Duration::from_secs(10);

/// A line of the dead letters.
#[derive(Serialize)]
struct DeadLetter<'a> {
    time: String,
    rule: &'a str,
    failure: String,
    event: &'a Envelope,
}

struct Ended {
    number: u64,
    event: Event,
    envelope: Envelope,
    outcome: Result<(), DeliveryError>,
}

pub(super) struct Receiver {
    events: Arc<Events>,
    rule: Arc<EventRule>,
    window: Window,
    /// What the state says of the receiver's position.
    noted: u64,
    note_at: Instant,
    lag: Lag,
}

impl Receiver {
    /// For as long as the rule is there.
    pub(super) async fn bring(events: Arc<Events>, rule: EventRule) {
        let name = rule.name.clone();
        if let Err(error) = Self::serve(events, rule).await {
            tracing::warn!(rule = name, error = causes(&error), "events are not delivered now");
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn serve(events: Arc<Events>, rule: EventRule) -> Result<(), RunError> {
        let Some(noted) = events.view.load().tables().event_position(&rule.name)? else { return Ok(()) };
        let lag = events.metrics.lag(&rule.name);
        let (window, rule) = (Window::new(noted), Arc::new(rule));
        Self { events, rule, window, noted, note_at: Instant::now() + NOTE_EVERY, lag }.live().await
    }

    async fn live(mut self) -> Result<(), RunError> {
        let drain = self.events.host.tasks.drain();
        let mut view = self.events.view.clone();
        let mut running = JoinSet::new();
        loop {
            let current = view.load();
            self.gather(&current)?;
            while running.len() < AT_ONCE
                && let Some((number, event)) = self.window.start(Instant::now())
            {
                running.spawn(self.deliver(&current, number, event));
            }
            self.lag.set(current.events.next.saturating_sub(self.window.position()));
            // It holds on to what the store had then.
            drop(current);
            let (seen, has_room) = (self.window.next(), self.window.room() > 0);
            let starts_at = self.window.starts_at().filter(|_| running.len() < AT_ONCE);
            let has_news = self.window.position() > self.noted;
            tokio::select! {
                () = drain.begun() => {
                    self.note().await?;
                    return Ok(());
                }
                Some(ended) = running.join_next() => {
                    // A task of ours neither panics nor is aborted.
                    if let Ok(ended) = ended {
                        self.ended(ended).await;
                    }
                }
                Some(_) = view.wait_until(|view| view.events.next > seen), if has_room => {}
                () = tokio::time::sleep_until(starts_at.unwrap_or(self.note_at)), if starts_at.is_some() => {}
                () = tokio::time::sleep_until(self.note_at), if has_news => {
                    if !self.note().await? {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Looks at the events that came since.
    fn gather(&mut self, view: &View) -> Result<(), RunError> {
        while self.window.room() > 0 && self.window.next() < view.events.next {
            let page = view.tables().events(self.window.next(), self.window.room())?;
            let Some((first, _)) = page.first() else {
                self.window.skip_to(view.events.next);
                break;
            };
            let missed = first.saturating_sub(self.window.next());
            if missed > 0 {
                self.events.metrics.missed(missed);
                tracing::warn!(rule = self.rule.name, missed, "events were forgotten before their receiver had them");
            }
            for (number, event) in page {
                if self.rule.wants(&event.what) {
                    self.window.take(number, event, Instant::now());
                } else {
                    self.window.skip_to(number.saturating_add(1));
                }
            }
        }
        Ok(())
    }

    fn deliver(&self, view: &View, number: u64, event: Event) -> impl Future<Output = Ended> + Send + use<> {
        let (events, rule) = (self.events.clone(), self.rule.clone());
        let envelope = Envelope::of(&view.registrar(), number, &event);
        async move {
            let body = Bytes::from(super::json(&envelope));
            let outcome = events.deliver.deliver(&rule, &envelope.id, body).await;
            Ended { number, event, envelope, outcome }
        }
    }

    async fn ended(&mut self, Ended { number, event, envelope, outcome }: Ended) {
        let Err(error) = outcome else {
            self.events.metrics.delivery("delivered");
            return self.window.done(number);
        };
        self.events.metrics.delivery("failed");
        tracing::debug!(rule = self.rule.name, %error, "an event was not delivered");
        let age = self.events.host.clock.now().since(event.at);
        if age < Duration::from_secs(self.events.config.retry_seconds) {
            return self.window.failed(number, Instant::now());
        }
        let letter = DeadLetter {
            time: self.events.host.clock.now().to_rfc3339(),
            rule: &self.rule.name,
            failure: causes(&error),
            event: &envelope,
        };
        match self.events.dead.write(super::json(&letter) + "\n").await {
            Ok(()) => {
                self.events.metrics.delivery("dead");
                self.window.done(number);
            }
            Err(error) => {
                tracing::error!(%error, "an event that could not be delivered cannot be written down either");
                self.window.failed(number, Instant::now());
            }
        }
    }

    /// Tells the cluster how far the receiver is. `false`: there is no such rule any more.
    async fn note(&mut self) -> Result<bool, RunError> {
        let below = self.window.position();
        self.note_at = Instant::now() + NOTE_EVERY;
        if below <= self.noted {
            return Ok(true);
        }
        let op = Op::DeliverEvents { rule: self.rule.name.clone(), below };
        match self.events.group.propose(op).await {
            Ok(()) => self.noted = below,
            Err(ProposeError::Refused(Refusal::NoDocument(_))) => return Ok(false),
            // The next one says it, or the next leader sends some again.
            Err(error) => tracing::debug!(%error, "how far a receiver of events is was not recorded"),
        }
        Ok(true)
    }
}
