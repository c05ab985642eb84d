use flotilla_base::{
    ByteLen, Timestamp,
    store::{Row, StoreError},
};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{ReplicationFailure, document::Destination, image::Provenance};

use super::Tables;
use crate::{
    Backfill, ReplicationRecord, ReplicationState, WaitingImage,
    format::{
        BACKFILL_RESULTS, BACKFILLS, REPLICATION_QUEUE, REPLICATIONS, corrupt, decode_row, digest_key, digest_prefix,
        number_key, read_digest_key, region_prefix, replication_key, waiting_key,
    },
};

impl Tables<'_> {
    /// Returns the record of an image's replication to `region`. Returns `None` if the image was never queued for that
    /// region, for example because it was pushed before the replication rule was created.
    pub fn replication(
        &self,
        repository: &Name,
        digest: &Digest,
        region: &str,
    ) -> Result<Option<ReplicationRecord>, StoreError> {
        self.row(REPLICATIONS, &replication_key(repository, digest, region))
    }

    /// Returns all replication records of an image, ordered by region.
    pub(crate) fn replications(
        &self,
        repository: &Name,
        digest: &Digest,
    ) -> Result<Vec<(String, ReplicationRecord)>, StoreError> {
        let rows = self.scan_prefix(REPLICATIONS, &digest_prefix(repository, digest), None, usize::MAX)?;
        rows.iter().map(|(region, row)| Ok((read_region(region)?, decode_row(REPLICATIONS, row)?))).collect()
    }

    /// Returns the regions whose replication queues are not empty.
    pub fn waiting_regions(&self) -> Result<Vec<String>, StoreError> {
        Ok(self.waiting_queues()?.into_iter().filter(|name| Destination::from_queue_name(name).is_none()).collect())
    }

    /// Returns the names of the replication queues that are not empty, of regions and of remotes.
    pub fn waiting_queues(&self) -> Result<Vec<String>, StoreError> {
        let mut regions: Vec<String> = Vec::new();
        loop {
            // Skip past all rows of the last region found.
            let after = regions.last().map(|region| [region.as_bytes(), &[1]].concat());
            let next = self.scan_prefix(REPLICATION_QUEUE, &[], after.as_deref(), 1)?.pop();
            let Some((key, _)) = next else { return Ok(regions) };
            regions.push(read_region(key.split(|byte| *byte == 0).next().unwrap_or_default())?);
        }
    }

    /// Returns whether a queued image is a cached one that a recovery region lacks the layers or the room for. No rule
    /// has asked for it, so it is no backlog, although it is still tried.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn is_left_out(&self, region: &str, image: &WaitingImage) -> Result<bool, StoreError> {
        use ReplicationFailure::{LayersMissing, StorageFull};
        let WaitingImage { repository, digest, .. } = image;
        let state = self.replication(repository, digest, region)?.map(|record| record.state);
        if !matches!(state, Some(ReplicationState::Failed(LayersMissing | StorageFull)))
            || Destination::from_queue_name(region).is_some()
        {
            return Ok(false);
        }
        let is_cached = self.image(repository, digest)?.is_some_and(|image| image.provenance == Provenance::Cached);
        let rules = self.replication_rules()?;
        Ok(is_cached && rules.destinations_of(repository).iter().all(|destination| destination.region != region))
    }

    /// Returns a page of a region's replication queue, oldest first, starting after the entry `after`. Each image comes
    /// with the total size of its blobs. `limit` is capped at 1,001, and a shorter page is the last one.
    pub fn waiting_page(
        &self,
        region: &str,
        after: Option<&WaitingImage>,
        limit: usize,
    ) -> Result<Vec<(WaitingImage, ByteLen)>, StoreError> {
        let prefix = region_prefix(region);
        let after = after.map(|after| waiting_key(region, after).split_off(prefix.len()));
        let rows = self.scan_prefix(REPLICATION_QUEUE, &prefix, after.as_deref(), limit)?;
        let read = |(key, row): &Row| {
            let (at, image) = key
                .split_first_chunk::<8>()
                .ok_or_else(|| corrupt(REPLICATION_QUEUE, "key is too short for its timestamp"))?;
            let (repository, digest) = read_digest_key(REPLICATION_QUEUE, image)?;
            let wanted_at = Timestamp(u64::from_be_bytes(*at));
            Ok((WaitingImage { wanted_at, repository, digest }, decode_row(REPLICATION_QUEUE, row)?))
        };
        rows.iter().map(read).collect()
    }

    pub fn backfill(&self, number: u64) -> Result<Option<Backfill>, StoreError> {
        self.row(BACKFILLS, &number_key(number))
    }

    /// Returns all backfills, in the order in which they were started.
    pub fn backfills(&self) -> Result<Vec<Backfill>, StoreError> {
        self.all(BACKFILLS)
    }

    /// Returns a page of the images that a backfill has processed, starting after the key `after`. An image that could
    /// not be replicated comes with the reason.
    pub fn backfill_results(
        &self,
        number: u64,
        after: Option<&(Name, Digest)>,
        limit: usize,
    ) -> Result<Vec<(Name, Digest, Option<ReplicationFailure>)>, StoreError> {
        let after = after.map(|(name, digest)| digest_key(name, digest));
        let rows = self.scan_prefix(BACKFILL_RESULTS, &number_key(number), after.as_deref(), limit)?;
        let read = |(key, row): &Row| {
            let (repository, digest) = read_digest_key(BACKFILL_RESULTS, key)?;
            Ok((repository, digest, decode_row(BACKFILL_RESULTS, row)?))
        };
        rows.iter().map(read).collect()
    }
}

fn read_region(key: &[u8]) -> Result<String, StoreError> {
    str::from_utf8(key).map(str::to_owned).map_err(|error| corrupt(REPLICATIONS, error))
}
