//! The traffic of the whole cluster in buckets of five minutes. Buckets are numbered from 1970.

use flotilla_base::store::StoreError;
use serde::{Deserialize, Serialize};

use crate::{
    Tables,
    format::{TRAFFIC, decode_row, number_key, read_number},
};

pub const TRAFFIC_BUCKET_MS: u64 = 300_000;
/// Number of buckets that are kept before the current one. They cover 30 days.
pub const KEPT_TRAFFIC_BUCKETS: u64 = 30 * 24 * 12;
/// Maximum number of buckets in one operation.
pub const MAX_TRAFFIC_BUCKETS: usize = 500;

/// The traffic in one period. Apart from `pulls`, it covers only the repositories of cache rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    pub pulls: u64,
    pub hits: u64,
    pub misses: u64,
    pub served_bytes: u64,
    pub upstream_bytes: u64,
}

impl Traffic {
    pub fn add(&mut self, other: Self) {
        self.pulls = self.pulls.saturating_add(other.pulls);
        self.hits = self.hits.saturating_add(other.hits);
        self.misses = self.misses.saturating_add(other.misses);
        self.served_bytes = self.served_bytes.saturating_add(other.served_bytes);
        self.upstream_bytes = self.upstream_bytes.saturating_add(other.upstream_bytes);
    }
}

impl Tables<'_> {
    /// Returns the buckets from number `first` on that had traffic, oldest first. Their expiry bounds their number.
    pub fn traffic_since(&self, first: u64) -> Result<Vec<(u64, Traffic)>, StoreError> {
        let after = first.checked_sub(1).map(number_key);
        let rows = self.scan_prefix(TRAFFIC, &[], after.as_deref(), usize::MAX)?;
        rows.iter().map(|(key, row)| Ok((read_number(TRAFFIC, key)?, decode_row(TRAFFIC, row)?))).collect()
    }
}
