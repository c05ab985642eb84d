//! Records when tags were last validated and images last pulled. These times only move forward. Also counts
//! pulls and traffic.

use flotilla_base::store::StoreError;
use flotilla_oci::Name;

use super::{Applier, OpError, collection::check_batch_size};
use crate::{
    KEPT_TRAFFIC_BUCKETS, MAX_PULL_COUNTS, MAX_TRAFFIC_BUCKETS, Outcome, TRAFFIC_BUCKET_MS, TagRecord, Traffic,
    UsageReport,
    format::{IMAGES, PULL_COUNTS, TAGS, TRAFFIC, digest_key, number_key, read_number, tag_key},
};

impl Applier<'_, '_> {
    /// Records when tags were last checked against their upstream, and when images were last pulled. Skips tags that
    /// have changed since their check, and images that no longer exist.
    ///
    /// The reporting node's clock may be ahead. So a time in the future is replaced by the current time, as recorded in
    /// the replicated state.
    pub(super) fn record_use(&mut self, uses: UsageReport) -> Result<Outcome, OpError> {
        for (name, tag, version, at) in uses.validated {
            match self.tables().tag(&name, &tag)? {
                Some(stored) if stored.version == version => {
                    let validated_at = stored.validated_at.max(at.min(self.meta.time));
                    self.put(TAGS, tag_key(&name, &tag), &TagRecord { validated_at, ..stored })?;
                }
                _ => {}
            }
        }
        for (name, digest, at) in uses.pulled {
            if let Some(mut image) = self.tables().image(&name, &digest)? {
                image.last_pulled_at = image.last_pulled_at.max(Some(at.min(self.meta.time)));
                self.put(IMAGES, digest_key(&name, &digest), &image)?;
                let pulled_at = image.last_pulled_at;
                self.change_usage(&name, |usage| usage.last_pulled_at = usage.last_pulled_at.max(pulled_at))?;
            }
        }
        Ok(Outcome::Done)
    }

    /// Adds to the hourly counts. Skips repositories that do not exist, so that their number bounds the table.
    pub(super) fn count_pulls(&mut self, counts: Vec<(Name, u64, u64)>) -> Result<Outcome, OpError> {
        check_batch_size("counts", counts.len(), MAX_PULL_COUNTS)?;
        for (name, hour, pulls) in counts {
            if self.tables().repository(&name)?.is_some() {
                let counts = self.tables().pull_counts(&name)?.with(hour, pulls, self.meta.time);
                self.put(PULL_COUNTS, name.as_str().as_bytes().to_vec(), &counts)?;
            }
        }
        Ok(Outcome::Done)
    }

    /// Adds to the cluster's traffic. A bucket in the future is replaced by the current one, because the reporting
    /// node's clock may be ahead. Expired buckets are skipped.
    pub(super) fn count_traffic(&mut self, buckets: Vec<(u64, Traffic)>) -> Result<Outcome, OpError> {
        check_batch_size("buckets", buckets.len(), MAX_TRAFFIC_BUCKETS)?;
        for (bucket, mut traffic) in buckets {
            if bucket >= self.oldest_traffic_bucket() {
                let key = number_key(bucket.min(self.meta.time.0 / TRAFFIC_BUCKET_MS));
                traffic.add(self.tables().row(TRAFFIC, &key)?.unwrap_or_default());
                self.put(TRAFFIC, key, &traffic)?;
            }
        }
        Ok(Outcome::Done)
    }

    /// Deletes up to `limit` expired buckets, oldest first.
    pub(super) fn expire_traffic(&mut self, limit: usize) -> Result<(), StoreError> {
        for (key, _) in self.tables().scan_prefix(TRAFFIC, &[], None, limit)? {
            if read_number(TRAFFIC, &key)? >= self.oldest_traffic_bucket() {
                break;
            }
            self.remove(TRAFFIC, key.to_vec())?;
        }
        Ok(())
    }

    fn oldest_traffic_bucket(&self) -> u64 {
        (self.meta.time.0 / TRAFFIC_BUCKET_MS).saturating_sub(KEPT_TRAFFIC_BUCKETS)
    }
}
