//! Accounts for the store's used, reserved and free space.

use std::collections::BTreeMap;

use flotilla_oci::Digest;
use flotilla_runtime::DiskUsage;

use super::{BlobConfig, eviction::lru::Shortfall, layout::Inventory};
use crate::metrics::Metrics;

/// Number of inodes left free for other users of the file system.
const RESERVED_INODES: u64 = 1_024;
/// The node accepts replicas of cached blobs only until the store is this full, in percent. If the low watermark (the
/// usage at which eviction stops) is lower, that is the limit instead.
const MAX_REPLICA_FILL_PERCENT: u8 = 95;
/// Inodes per blob: one for the data and one for the piece hashes.
const INODES_PER_BLOB: u64 = 2;

#[derive(Clone, Copy, Debug)]
pub(crate) enum StorageClass {
    Complete,
    Partial,
    Quarantine,
}

#[derive(Default)]
pub(super) struct Space {
    pub(super) blobs: u64,
    pub(super) complete_bytes: u64,
    /// The sizes of the partial blobs that nobody is writing. Whoever removes an entry must either resume that blob or
    /// delete its files.
    pub(super) idle_partials: BTreeMap<Digest, u64>,
    /// Bytes reserved for active writers and uploads.
    pub(super) reserved_bytes: u64,
    /// The part of `reserved_bytes` that has not been written yet.
    pub(super) unwritten_bytes: u64,
    pub(super) quarantined: u64,
    pub(super) quarantined_bytes: u64,
    /// Free bytes on the file system when it was last queried.
    pub(super) free_bytes: u64,
}

fn percent_of(bytes: u64, percent: u8) -> u64 {
    let percent = u64::from(percent);
    bytes / 100 * percent + bytes % 100 * percent / 100
}

impl Space {
    pub(super) fn new(inventory: Inventory) -> Self {
        Self {
            idle_partials: inventory.partials.into_iter().collect(),
            quarantined: inventory.quarantined.len() as u64,
            quarantined_bytes: inventory.quarantined_bytes,
            ..Self::default()
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let sums = [self.complete_bytes, self.partial_bytes(), self.quarantined_bytes];
        sums.into_iter().fold(0, u64::saturating_add)
    }

    fn partial_bytes(&self) -> u64 {
        self.idle_partials.values().fold(self.reserved_bytes, |sum, bytes| sum.saturating_add(*bytes))
    }

    /// Returns whether a blob of `len` bytes fits, given that `existing_bytes` of it are already on disk.
    pub(super) fn fits(&self, config: &BlobConfig, usage: DiskUsage, len: u64, existing_bytes: u64) -> bool {
        self.shortfall(self.used_bytes(), config, usage, len, existing_bytes).is_zero()
    }

    /// Returns how much space must be freed by evicting complete blobs, so that the blob `digest` fits. Other blobs'
    /// abandoned partial files count as free space, because they are deleted first.
    pub(super) fn shortfall_without_idle(
        &self,
        config: &BlobConfig,
        usage: DiskUsage,
        digest: Option<&Digest>,
        len: u64,
    ) -> Shortfall {
        let (mut existing_bytes, mut freed_bytes, mut freed_inodes) = (0, 0u64, 0u64);
        for (idle, bytes) in &self.idle_partials {
            if Some(idle) == digest {
                existing_bytes = *bytes;
            } else {
                freed_bytes = freed_bytes.saturating_add(*bytes);
                freed_inodes += INODES_PER_BLOB;
            }
        }
        let usage = DiskUsage {
            free_bytes: usage.free_bytes.saturating_add(freed_bytes),
            free_inodes: usage.free_inodes.saturating_add(freed_inodes),
            ..usage
        };
        self.shortfall(self.used_bytes().saturating_sub(freed_bytes), config, usage, len, existing_bytes)
    }

    /// Returns how much space is lacking to store a copy of another node's blob of `len` bytes.
    ///
    /// Such copies may fill the store only up to the low watermark, at which eviction stops. This leaves room for blobs
    /// that clients request. It also prevents an endless cycle in which eviction deletes a blob and the repair job
    /// copies it back.
    pub(super) fn shortfall_for_copy(&self, config: &BlobConfig, usage: DiskUsage, len: u64) -> Shortfall {
        let need = self.shortfall(self.used_bytes(), config, usage, len, 0);
        let room = percent_of(
            self.capacity_bytes(config, usage.free_bytes),
            config.watermarks.low_percent.min(MAX_REPLICA_FILL_PERCENT),
        );
        let over = self.used_bytes().saturating_add(len).saturating_sub(room);
        Shortfall { bytes: need.bytes.max(over), ..need }
    }

    /// Returns the store's current capacity: `max_bytes`, or less if the file system cannot provide that much.
    pub(super) fn capacity_bytes(&self, config: &BlobConfig, free_bytes: u64) -> u64 {
        let of_disk = self.used_bytes().saturating_add(free_bytes);
        let kept = config.reserve.0.saturating_add(self.unwritten_bytes);
        of_disk.saturating_sub(kept).min(config.max_bytes.0)
    }

    /// Returns the bytes that may still be added before blobs take `percent` of the capacity.
    pub(super) fn room_below(&self, percent: u8, config: &BlobConfig, usage: DiskUsage) -> u64 {
        percent_of(self.capacity_bytes(config, usage.free_bytes), percent).saturating_sub(self.used_bytes())
    }

    /// Returns the bytes by which usage exceeds `percent` of the capacity.
    pub(super) fn bytes_above(&self, percent: u8, config: &BlobConfig, usage: DiskUsage) -> u64 {
        self.used_bytes().saturating_sub(percent_of(self.capacity_bytes(config, usage.free_bytes), percent))
    }

    fn shortfall(
        &self,
        used_bytes: u64,
        config: &BlobConfig,
        usage: DiskUsage,
        len: u64,
        existing_bytes: u64,
    ) -> Shortfall {
        let used = used_bytes.saturating_sub(existing_bytes).saturating_add(len);
        let wanted =
            self.unwritten_bytes.saturating_add(len.saturating_sub(existing_bytes)).saturating_add(config.reserve.0);
        let over_budget = used.saturating_sub(config.max_bytes.0);
        let over_disk = wanted.saturating_sub(usage.free_bytes);
        let inodes = RESERVED_INODES.saturating_sub(usage.free_inodes);
        Shortfall { bytes: over_budget.max(over_disk), blobs: inodes.div_ceil(INODES_PER_BLOB) }
    }

    pub(super) fn report(&self, metrics: &Metrics) {
        metrics.set_bytes(StorageClass::Complete, self.complete_bytes);
        metrics.set_bytes(StorageClass::Partial, self.partial_bytes());
        metrics.set_bytes(StorageClass::Quarantine, self.quarantined_bytes);
        metrics.set_free(self.free_bytes);
    }
}
