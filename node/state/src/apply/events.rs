//! The event log. The latest 10,000 events are kept, whether or not they were delivered. A receiver that falls further
//! behind misses the oldest, and can detect that from the event numbers.
//!
//! Events about single findings have a separate allowance of the same size, so that they never displace other events.
//! Deleting the oldest finding can therefore leave a gap in the numbers.

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Refusal,
    document::{DocumentId, DocumentType},
    event::{BusRule, BusTarget, Event, EventKind, EventRule},
};

use super::{Applier, OpError};
use crate::{
    EventRange, MAX_EVENTS, Outcome,
    format::{
        EVENT_POSITIONS, EVENTS, FINDING_EVENTS, KEY_EVENT_COUNTS, KEY_EVENTS, KEY_FIRST_STAMPED_EVENT, META,
        empty_row, number_key,
    },
    records::EventCounts,
};

const MAX_RETAINED_EVENTS: u64 = 10_000;

impl Applier<'_, '_> {
    /// Appends an event to the log. Every operation that visibly changes images calls this.
    pub(super) fn emit(&mut self, what: EventKind) -> Result<(), StoreError> {
        let EventRange { first, next } = self.tables().event_range()?;
        let is_finding = matches!(what, EventKind::Finding(_) | EventKind::FindingGroup(..));
        let stored: Option<EventCounts> = self.tables().row(META, KEY_EVENT_COUNTS)?;
        let mut counts = stored.unwrap_or(EventCounts { findings: 0, others: next - first });
        self.put(EVENTS, number_key(next), &Event { at: self.meta.time, what })?;
        if self.meta.stamps_events() && self.tables().first_stamped_event()?.is_none() {
            self.put(META, KEY_FIRST_STAMPED_EVENT.to_vec(), &next)?;
        }
        if is_finding {
            self.overlay.write(FINDING_EVENTS, number_key(next), Some(empty_row()))?;
            counts.findings += 1;
        } else {
            counts.others += 1;
        }
        let mut first = first;
        // An event of another kind also displaces the findings that are older than the one it replaces.
        while counts.findings > MAX_RETAINED_EVENTS || counts.others > MAX_RETAINED_EVENTS {
            let table = if is_finding { FINDING_EVENTS } else { EVENTS };
            let Some(oldest) = self.tables().first_number(table, first)? else { break };
            let was_finding =
                counts.findings > 0 && self.tables().row::<()>(FINDING_EVENTS, &number_key(oldest))?.is_some();
            *(if was_finding { &mut counts.findings } else { &mut counts.others }) -= 1;
            self.remove(FINDING_EVENTS, number_key(oldest))?;
            self.remove(EVENTS, number_key(oldest))?;
            first = self.tables().first_number(EVENTS, first)?.unwrap_or(next);
        }
        if is_finding || stored.is_some() {
            self.put(META, KEY_EVENT_COUNTS.to_vec(), &counts)?;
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
    pub(super) fn init_event_position(&mut self, name: &str) -> Result<(), StoreError> {
        let next = self.tables().event_range()?.next;
        self.put(EVENT_POSITIONS, name.as_bytes().to_vec(), &next)
    }

    /// Keeps a delivery position for each target of an EventBridge rule. As in AWS, a target does not receive the
    /// events from before it was added, nor those from while its rule was disabled. Its waiting events follow it to a
    /// new destination, because that is how a broken one is replaced.
    pub(super) fn track_targets(&mut self, before: Option<&BusRule>, rule: &BusRule) -> Result<(), StoreError> {
        for id in before.iter().flat_map(|before| before.targets.keys()).filter(|id| !rule.targets.contains_key(*id)) {
            self.remove(EVENT_POSITIONS, rule.subscription_name(id).into_bytes())?;
        }
        for (id, target) in &rule.targets {
            let old_target = before.filter(|before| before.enabled).and_then(|before| before.targets.get(id));
            let has_moved = |old: &BusTarget| old.destination_arn != target.destination_arn;
            if old_target.is_none_or(|old| has_moved(old) && !self.meta.keeps_events_of_moved_targets()) {
                self.init_event_position(&rule.subscription_name(id))?;
            }
        }
        Ok(())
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
