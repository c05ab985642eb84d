//! Copies a backup's blobs into the blob store of the node being restored. The store verifies each plain one against
//! its digest. An encrypted one is verified against the hash in its file.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, count};
use flotilla_cli::{Progress, ProgressUpdate};
use flotilla_oci::Digest;
use flotilla_runtime::Host;
use flotilla_storage::{BlobConfig, BlobStore, Evictable, StorageError, Watermarks, data_folder::DataFolder};
use futures_util::stream;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc;

use super::{
    BackupError,
    contents::{BlobCounts, StateBlob, StateSummary},
    encrypted::EncryptedContent,
    holdings::{CopyName, Held},
    restore::OpenBackup,
    storage::Content,
};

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

/// Copies the blobs from the backup into the data folder. Only blobs that the backed-up state refers to are copied, and
/// objects stay in their bucket. A damaged blob is counted as absent, and so is one that needs the old cluster's keys,
/// unless the restore `has_keys`.
pub(super) async fn copy(
    host: &Host,
    backup: &OpenBackup<'_>,
    contents: &StateSummary,
    data: &DataFolder,
    has_keys: bool,
    progress: &mut Progress,
) -> Result<BlobCounts, BackupError> {
    let (store, storage, all) = (open(host, data).await?, &backup.set.storage, &contents.blobs);
    let total_bytes = all.held_in_bytes.saturating_sub(all.in_bucket_in_bytes);
    let text = format!("{}, {}", count(all.held - all.in_bucket, "blob"), ByteLen(total_bytes));
    let (counts, done, progress) = (RefCell::new(all.clone()), Cell::new(0u64), RefCell::new(progress));
    let refused = Cell::new(0);
    let to_copy = |blob: StateBlob| match backup.holdings().find(&blob)? {
        held if blob.form.needs_cluster_keys && !has_keys => {
            counts.borrow_mut().count_unusable(&backup.state, &blob, &held);
            None
        }
        Held::Copy(copy, len) => Some(((blob, copy, len), len)),
        Held::Object(..) => None,
    };
    let blobs = backup.state.blobs()?.filter_map(|blob| blob.map(to_copy).transpose());
    let copy = async |(blob, copy, len): (StateBlob, CopyName, u64)| {
        let read = async || match storage.read(&copy.file()).await? {
            Some(content) if blob.form.is_encrypted() => put_encrypted(&store, &blob.digest, content).await,
            Some(content) => put(&store, &blob.digest, content).await,
            None => Err(StorageError::Mismatch { digest: blob.digest }.into()),
        };
        match backup.set.unless_unreadable(backup.entry, read).await {
            Ok(None) => {
                refused.set(refused.get() + 1);
                counts.borrow_mut().count_damaged(&backup.state, &blob, len);
            }
            // An earlier attempt may already have copied the blob.
            Ok(Some(())) | Err(BackupError::Blobs(StorageError::AlreadyComplete { .. })) => {}
            // The backup's file is damaged, or cannot be read at some offset.
            Err(
                BackupError::Blobs(
                    StorageError::Mismatch { .. } | StorageError::Incomplete { .. } | StorageError::TooLong { .. },
                )
                | BackupError::Io { .. },
            ) => counts.borrow_mut().count_damaged(&backup.state, &blob, len),
            Err(error) => return Err(error),
        }
        done.set(done.get().saturating_add(len));
        let fraction = Some((done.get(), total_bytes));
        progress.borrow_mut().show(&ProgressUpdate { text: text.clone(), fraction, seconds_left: None });
        Ok(())
    };
    storage.for_each(stream::iter(blobs), copy).await?;
    if refused.get() > 0 && refused.get() == all.held {
        return Err(BackupError::NoBlobDelivered(storage.location.clone()));
    }
    Ok(counts.into_inner())
}

async fn put(store: &BlobStore, digest: &Digest, mut content: Content) -> Result<(), BackupError> {
    let mut writer = store.begin(digest, ByteLen(content.len)).await?;
    // An earlier attempt may have written the beginning.
    let mut to_skip = writer.resume_at();
    loop {
        match content.chunk().await {
            Ok(Some(mut part)) => {
                to_skip -= part.split_to(to_skip.min(part.len() as u64) as usize).len() as u64;
                if !part.is_empty() {
                    writer.write(part).await?;
                }
            }
            Ok(None) => return Ok(writer.publish().await.map(drop)?),
            Err(error) => {
                writer.discard().await;
                return Err(error);
            }
        }
    }
}

async fn put_encrypted(store: &BlobStore, digest: &Digest, content: Content) -> Result<(), BackupError> {
    // The parts are followed by `None` if they were intact.
    let (sender, mut receiver) = mpsc::channel::<Option<Bytes>>(2);
    let import = store.import_encrypted(digest, move |file| {
        let mut offset = 0;
        while let Some(part) = receiver.blocking_recv() {
            let Some(part) = part else { return Ok(true) };
            file.write_at(offset, &part)?;
            offset += part.len() as u64;
        }
        Ok(false)
    });
    let read = async move {
        let mut content = EncryptedContent::new(content);
        while let Some(part) = content.chunk().await? {
            if sender.send(Some(part)).await.is_err() {
                return Ok(());
            }
        }
        if content.is_intact() {
            let _import_has_failed = sender.send(None).await;
        }
        Ok::<_, BackupError>(())
    };
    let (imported, read) = tokio::join!(import, read);
    read.and(imported.map_err(Into::into))
}
