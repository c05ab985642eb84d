//! The event log. The latest 10,000 events are kept, whether or not they were delivered. A receiver that falls further
//! behind misses the oldest, and can detect that from the event numbers.

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Refusal,
    document::{DocumentId, DocumentType},
    event::{Event, EventKind, EventRule},
};

use super::{Applier, OpError};
use crate::{
    EventRange, MAX_EVENTS, Outcome,
    format::{EVENT_POSITIONS, EVENTS, KEY_EVENTS, META, number_key},
};

const MAX_RETAINED_EVENTS: u64 = 10_000;

impl Applier<'_, '_> {
    /// Appends an event to the log. Every operation that visibly changes images calls this.
    pub(super) fn emit(&mut self, what: EventKind) -> Result<(), StoreError> {
        if !self.meta.records_events() {
            return Ok(());
        }
        let EventRange { mut first, next } = self.tables().event_range()?;
        self.put(EVENTS, number_key(next), &Event { at: self.meta.time, what })?;
        if next - first >= MAX_RETAINED_EVENTS {
            self.remove(EVENTS, number_key(first))?;
            first += 1;
        }
        self.put(META, KEY_EVENTS.to_vec(), &EventRange { first, next: next + 1 })
    }

    pub(super) fn record_events(&mut self, events: Vec<EventKind>) -> Result<Outcome, OpError> {
        if events.len() > MAX_EVENTS {
            return Err(Refusal::Limit { what: "events at once".into(), limit: MAX_EVENTS as u64 }.into());
        }
        for event in events {
            self.emit(event)?;
        }
        Ok(Outcome::Done)
    }

    /// Makes a new event rule start at the end of the event log, so that it receives only future events.
    pub(super) fn init_event_position(&mut self, rule: &EventRule) -> Result<(), StoreError> {
        let next = self.tables().event_range()?.next;
        self.put(EVENT_POSITIONS, rule.name.clone().into_bytes(), &next)
    }

    pub(super) fn deliver_events(&mut self, rule: String, below: u64) -> Result<Outcome, OpError> {
        let id = DocumentId { family: EventRule::FAMILY, name: rule };
        let next = self.tables().event_range()?.next;
        match self.tables().event_position(&id.name)? {
            None => Err(Refusal::NoDocument(id).into()),
            // Never move the delivery position backwards. Such an outdated update can come from a former or slow
            // leader.
            Some(position) if below <= position => Ok(Outcome::Done),
            Some(_) => {
                self.put(EVENT_POSITIONS, id.name.into_bytes(), &below.min(next))?;
                Ok(Outcome::Done)
            }
        }
    }
}
