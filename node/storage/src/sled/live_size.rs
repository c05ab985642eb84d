//! Keeps the total size of all keys and values in a counter in the database. Without the counter, each start would
//! spend seconds adding up millions of rows.

use flotilla_base::store::StoreError;
use sled::{Batch, Db};

use super::sled_error;

/// The key under which the store's total size is kept.
///
/// It sorts first, which puts it next to the row with the last applied log index. Every write updates both, so keeping
/// them together touches fewer pages.
pub(super) const KEY: [u8; 1] = [0];

/// Returns the approximate total size of all keys and values.
pub(super) fn bytes(db: &Db) -> Result<u64, StoreError> {
    let stored = db.get(KEY).map_err(sled_error("read the store"))?;
    if let Some(stored) = stored.as_deref().and_then(|stored| stored.first_chunk()) {
        return Ok(u64::from_be_bytes(*stored));
    }
    // There is no counter if the store is empty, or was written by a release that did not keep one.
    let mut sum = 0u64;
    for row in db.iter() {
        let (key, value) = row.map_err(sled_error("measure the store"))?;
        sum = sum.saturating_add((key.len() + value.len()) as u64);
    }
    Ok(sum)
}

pub(super) fn store(batch: &mut Batch, bytes: u64) {
    batch.insert(&KEY, &bytes.to_be_bytes());
}
