//! Determines the storage limit of a node without `storage.max_bytes`: the limit of its first start, plus a share of
//! what the disk has grown by since.
//!
//! The free space alone cannot tell, because the node's own blobs use it up. The disk's earlier size is kept in a file
//! of its own, so that older releases can still read the `node` file.

use std::{io, path::Path};

use flotilla_base::ByteLen;
use flotilla_runtime::{DiskUsage, Host, read_file, write_file};
use flotilla_storage::data_folder::DataFolder;
use serde::Deserialize;

const FILE: &str = "disk.toml";
const FILE_LIMIT_BYTES: u64 = 4096;
/// The share of new space that blobs may use, the same as at the first start.
const SHARE_PERCENT: u64 = 80;

/// A size of the disk, and the limit that goes with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
struct Baseline {
    disk_bytes: u64,
    limit_bytes: u64,
}

impl Baseline {
    /// Returns the baseline of a folder that has none. An older release may have made it, on a disk that has grown
    /// since.
    fn new(first_limit: ByteLen, usage: DiskUsage) -> Self {
        Self { disk_bytes: usage.total_bytes, limit_bytes: first_limit.0.max(usage.free_bytes / 100 * SHARE_PERCENT) }
    }

    /// Returns the limit on a disk of `disk_bytes`. The baseline itself never moves, because the size of a ZFS or btrfs
    /// file system goes up and down.
    fn limit(self, disk_bytes: u64) -> ByteLen {
        ByteLen(self.limit_bytes.saturating_add(disk_bytes.saturating_sub(self.disk_bytes) / 100 * SHARE_PERCENT))
    }
}

/// Returns the default limit, and records the disk's size if that has not been done.
pub(crate) async fn default_limit(host: &Host, folder: &DataFolder) -> io::Result<ByteLen> {
    let (reader, path, first_limit) = (host.clone(), folder.path().to_owned(), folder.record.storage_max);
    host.blocking.run(move || Ok(limit(&reader, &path, first_limit, reader.disk.usage(&path)?))).await
}

fn limit(host: &Host, folder: &Path, first_limit: ByteLen, usage: DiskUsage) -> ByteLen {
    let path = folder.join(FILE);
    let stored = read_file(&*host.disk, &path, FILE_LIMIT_BYTES).ok().flatten();
    let baseline = stored.and_then(|bytes| toml::from_str(str::from_utf8(&bytes).ok()?).ok()).unwrap_or_else(|| {
        let baseline = Baseline::new(first_limit, usage);
        let text = format!("disk_bytes = {}\nlimit_bytes = {}\n", baseline.disk_bytes, baseline.limit_bytes);
        // A node on a full disk must still start.
        if let Err(error) = write_file(&*host.disk, &path, text.as_bytes()) {
            tracing::warn!(%error, path = %path.display(), "failed to record the size of the disk");
        }
        baseline
    });
    baseline.limit(usage.total_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit of a node whose first limit was 4000 bytes.
    fn limit_on(folder: &Path, total_bytes: u64, free_bytes: u64) -> u64 {
        limit(&Host::system(), folder, ByteLen(4000), DiskUsage { total_bytes, free_bytes, free_inodes: 1 }).0
    }

    #[test]
    fn the_limit_follows_the_size_of_the_disk_and_not_its_free_space() {
        let folder = tempfile::tempdir().unwrap();
        for (total, free, expected) in
            [(6000, 5000, 4000), (6000, 1000, 4000), (6000, 6000, 4000), (16_000, 11_000, 12_000), (5000, 0, 4000)]
        {
            assert_eq!(limit_on(folder.path(), total, free), expected, "{free} of {total} bytes are free");
        }
    }

    #[test]
    fn a_disk_that_grew_before_its_size_was_recorded_is_used_too() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(FILE), "damaged").unwrap();
        assert_eq!(limit_on(folder.path(), 16_000, 11_000), 8800);
        assert_eq!(limit_on(folder.path(), 16_000, 6000), 8800);
    }
}
