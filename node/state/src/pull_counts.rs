//! The number of pulls of each repository in each hour. Hours are counted from 1970.

use std::collections::BTreeMap;

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

use crate::{
    Tables,
    format::{PULL_COUNTS, corrupt, decode_row},
};

/// Maximum number of counts in one operation.
pub const MAX_PULL_COUNTS: usize = 1_000;
/// Number of hours for which counts are kept.
pub const PULL_COUNT_HOURS: u64 = 30 * 24;
pub const HOUR_MS: u64 = 3_600_000;

/// One repository's counts, oldest first, without the hours that had no pull. Each count is stored with the number of
/// hours since the one before, so that a typical entry takes two bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullCounts(Vec<(u64, u64)>);

/// The number of pulls on each day that had any, for the summaries in memory. Days are counted from 1970, in UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DailyPulls(Box<[(u32, u32)]>);

impl DailyPulls {
    /// Returns the number of pulls today and in the 29 days before.
    pub fn recent(&self, now: Timestamp) -> u64 {
        let is_recent = |day: u32| u64::from(day) * 24 + PULL_COUNT_HOURS > now.0 / HOUR_MS;
        self.0.iter().filter(|(day, _)| is_recent(*day)).map(|(_, pulls)| u64::from(*pulls)).sum()
    }
}

impl PullCounts {
    pub(crate) fn by_day(&self) -> DailyPulls {
        let (mut days, mut hour) = (Vec::<(u32, u32)>::new(), 0u64);
        for (gap, count) in &self.0 {
            hour = hour.saturating_add(*gap);
            let [day, count] = [hour / 24, *count].map(|number| u32::try_from(number).unwrap_or(u32::MAX));
            match days.last_mut() {
                Some((last, pulls)) if *last == day => *pulls = pulls.saturating_add(count),
                _ => days.push((day, count)),
            }
        }
        DailyPulls(days.into())
    }

    /// Returns the counts of the last 30 days by hour.
    pub fn by_hour(&self, now: Timestamp) -> BTreeMap<u64, u64> {
        let mut hour = 0u64;
        let all = self.0.iter().map(|(gap, count)| {
            hour = hour.saturating_add(*gap);
            (hour, *count)
        });
        all.filter(|(hour, _)| hour.saturating_add(PULL_COUNT_HOURS) >= now.0 / HOUR_MS).collect()
    }

    /// Adds pulls, and drops the expired counts. An hour in the future is replaced by the current one, because the
    /// reporting node's clock may be ahead.
    pub(crate) fn with(&self, hour: u64, pulls: u64, now: Timestamp) -> Self {
        let mut counts = self.by_hour(now);
        let count = counts.entry(hour.min(now.0 / HOUR_MS)).or_default();
        *count = count.saturating_add(pulls);
        let mut previous = 0;
        Self(counts.into_iter().map(|(hour, count)| (hour - std::mem::replace(&mut previous, hour), count)).collect())
    }
}

impl Tables<'_> {
    pub fn pull_counts(&self, repository: &Name) -> Result<PullCounts, StoreError> {
        Ok(self.row(PULL_COUNTS, repository.as_str().as_bytes())?.unwrap_or_default())
    }

    /// Returns a page of the repositories that have been pulled from, in name order.
    pub fn pull_counts_page(&self, after: Option<&str>, limit: usize) -> Result<Vec<(Name, PullCounts)>, StoreError> {
        let mut page = Vec::new();
        for (key, row) in self.scan_prefix(PULL_COUNTS, &[], after.map(str::as_bytes), limit)? {
            let name = String::from_utf8_lossy(&key).parse().map_err(|error| corrupt(PULL_COUNTS, error))?;
            page.push((name, decode_row(PULL_COUNTS, &row)?));
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::encode_row;

    #[test]
    fn a_repository_that_is_pulled_every_hour_keeps_30_days_in_under_1500_bytes() {
        let (first, mut counts) = (490_000, PullCounts::default());
        let last = first + 2 * PULL_COUNT_HOURS;
        for hour in first..=last {
            let now = Timestamp(hour * HOUR_MS);
            counts = counts.with(hour, 100, now).with(hour + 5, 20, now);
        }
        let by_hour = counts.by_hour(Timestamp(last * HOUR_MS));
        assert_eq!(by_hour, (last - PULL_COUNT_HOURS..=last).map(|hour| (hour, 120)).collect());
        let (daily, today) = (counts.by_day(), last % 24 + 1);
        assert_eq!(daily.recent(Timestamp(last * HOUR_MS)), (29 * 24 + today) * 120);
        assert_eq!(daily.recent(Timestamp((last + 29 * 24) * HOUR_MS)), today * 120);
        assert!(encode_row(&counts).len() < 1_500);
        assert!(counts.by_hour(Timestamp((last + PULL_COUNT_HOURS + 1) * HOUR_MS)).is_empty());
    }
}
