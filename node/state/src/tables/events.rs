use flotilla_base::store::{StoreError, Table};
use flotilla_registry::event::Event;

use super::Tables;
use crate::{
    EventRange,
    format::{EVENT_POSITIONS, EVENTS, KEY_EVENTS, KEY_FIRST_STAMPED_EVENT, META, corrupt, decode_row, number_key},
};

impl Tables<'_> {
    pub fn event_range(&self) -> Result<EventRange, StoreError> {
        Ok(self.row(META, KEY_EVENTS)?.unwrap_or_default())
    }

    /// Returns the number of the first event from level 27 on.
    pub(crate) fn first_stamped_event(&self) -> Result<Option<u64>, StoreError> {
        self.row(META, KEY_FIRST_STAMPED_EVENT)
    }

    /// Returns events with their numbers, starting at `from`. The oldest events, and the oldest findings among
    /// the others, may have been deleted.
    pub fn events(&self, from: u64, limit: usize) -> Result<Vec<(u64, Event)>, StoreError> {
        let Some(before) = from.checked_sub(1) else { return self.events_after(None, limit) };
        self.events_after(Some(&number_key(before)), limit)
    }

    fn events_after(&self, after: Option<&[u8]>, limit: usize) -> Result<Vec<(u64, Event)>, StoreError> {
        let rows = self.scan_prefix(EVENTS, &[], after, limit)?;
        let read = |(key, row): &(bytes::Bytes, bytes::Bytes)| {
            let number = <[u8; 8]>::try_from(&key[..]).map_err(|error| corrupt(EVENTS, error))?;
            Ok((u64::from_be_bytes(number), decode_row(EVENTS, row)?))
        };
        rows.iter().map(read).collect()
    }

    /// Returns the lowest number, from `from` on, that is a key of `table`.
    pub(crate) fn first_number(&self, table: Table, from: u64) -> Result<Option<u64>, StoreError> {
        // Gaps are rare, and an overlay remembers single rows but no pages.
        if self.0.get(table, &number_key(from))?.is_some() {
            return Ok(Some(from));
        }
        let rows = self.0.page(table, &number_key(from), 1)?;
        let key = rows.first().map(|(key, _)| <[u8; 8]>::try_from(&key[..]).map_err(|error| corrupt(table, error)));
        Ok(key.transpose()?.map(u64::from_be_bytes))
    }

    /// Returns the number of the next event to deliver for an event rule.
    pub fn event_position(&self, rule: &str) -> Result<Option<u64>, StoreError> {
        self.row(EVENT_POSITIONS, rule.as_bytes())
    }
}
