//! Copies a backup's blobs into the blob store of the node being restored. The store verifies each plain one against
//! its digest. An encrypted one is verified against the hash in its file.

use std::{fs::File, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ByteRange};
use flotilla_cli::{Progress, ProgressUpdate};
use flotilla_oci::Digest;
use flotilla_runtime::Host;
use flotilla_state::BackupRow;
use flotilla_storage::{BlobConfig, BlobStore, Evictable, StorageError, Watermarks, data_folder::DataFolder};
use prometheus_client::registry::Registry;

use super::{
    BackupError,
    contents::{BackupState, BlobCounts, StateSummary},
    encrypted,
    folder::BackupFolder,
};

const READ_BYTES: u64 = 1 << 20;
/// A size limit larger than any disk, so that the limit never refuses a blob of the backup.
const NO_LIMIT: ByteLen = ByteLen(1 << 60);

/// An [`Evictable`] that allows no eviction.
struct NeverEvictable;

impl Evictable for NeverEvictable {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        vec![false; digests.len()]
    }
}

/// Opens the blob store in a data folder on which no node is running.
pub(super) async fn open(host: &Host, data: &DataFolder) -> Result<BlobStore, BackupError> {
    let config = BlobConfig {
        dir: data.join("blobs"),
        max_bytes: NO_LIMIT,
        reserve: ByteLen(0),
        verify_interval: Duration::from_secs(24 * 3600),
        reuse_after: Duration::from_secs(60),
        watermarks: Watermarks::NONE,
    };
    Ok(BlobStore::open(host.clone(), config, Arc::new(NeverEvictable), &mut Registry::default()).await?)
}

/// Copies the blobs from the backup into the data folder. Only blobs that the backed-up state refers to are copied. A
/// damaged blob is counted as absent, and so is one that needs the old cluster's keys, unless the restore `has_keys`.
pub(super) async fn copy(
    host: &Host,
    folder: &BackupFolder,
    state: &BackupState<'_>,
    contents: &StateSummary,
    data: &DataFolder,
    has_keys: bool,
    progress: &mut Progress,
) -> Result<BlobCounts, BackupError> {
    let store = open(host, data).await?;
    let mut blob_counts = contents.blobs.clone();
    let (count, total_bytes) = (blob_counts.held, blob_counts.held_in_bytes);
    let text = format!("{count} blobs, {}", ByteLen(total_bytes));
    let mut done = 0u64;
    let mut rows = state.rows()?;
    while let Some(page) = state.page(&mut rows)? {
        for row in page {
            let BackupRow::Blob(digest, record) = row else { continue };
            let Some(form) = state.keys.form(&digest, &record) else { continue };
            let Some(len) = folder.blob_len(&digest, &form, record.size)? else { continue };
            if form.needs_cluster_keys && !has_keys {
                blob_counts.count_damaged(&digest, &record, len);
                continue;
            }
            let path = folder.blob(&digest, &form);
            let source = File::open(&path).map_err(BackupError::io("open", path))?;
            let stored = match form.is_encrypted() {
                true => store.import_encrypted(&digest, move |copy| encrypted::verify(&source, Some(copy))).await,
                false => put(&store, &digest, &source, len).await,
            };
            match stored {
                // An earlier attempt may already have copied the blob.
                Ok(()) | Err(StorageError::AlreadyComplete { .. }) => {}
                Err(StorageError::Mismatch { .. } | StorageError::Incomplete { .. } | StorageError::TooLong { .. }) => {
                    blob_counts.count_damaged(&digest, &record, len);
                }
                Err(error) => return Err(error.into()),
            }
            done = done.saturating_add(len);
            progress.show(&ProgressUpdate {
                text: text.clone(),
                fraction: Some((done, total_bytes)),
                seconds_left: None,
            });
        }
    }
    Ok(blob_counts)
}

async fn put(store: &BlobStore, digest: &Digest, source: &File, len: u64) -> Result<(), StorageError> {
    let mut writer = store.begin(digest, ByteLen(len)).await?;
    loop {
        let from = writer.resume_at();
        let part = ByteRange { start: from, end: from.saturating_add(READ_BYTES).min(len) };
        if part.is_empty() {
            return writer.publish().await.map(drop);
        }
        let mut bytes = vec![0; usize::try_from(part.len()).unwrap_or(0)];
        match std::os::unix::fs::FileExt::read_exact_at(source, &mut bytes, from) {
            Ok(()) => writer.write(bytes.into()).await?,
            // The file is truncated or unreadable at this offset.
            Err(_) => {
                let (have, len) = (ByteLen(from), ByteLen(len));
                writer.discard().await;
                return Err(StorageError::Incomplete { digest: *digest, have, len });
            }
        }
    }
}
