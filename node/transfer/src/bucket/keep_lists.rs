//! Keep lists, the files with which other clusters and backups prevent the deletion of objects.
//!
//! A list has a first line, one nonce per line in hex, and a last line that reveals truncation. A cluster's list also
//! covers every object that has its id and epoch in the name.
//!
//! A list for each node would be rewritten every hour at the size of the state, and a node without access to the bucket
//! could not write its own.

use std::fmt::Write;

use flotilla_base::{ClusterId, Epoch};
use flotilla_runtime::{Bucket, BucketError};

use super::objects::cut;

pub const FOLDER: &str = "keep";
/// The start of the name of each cluster's list.
pub const CLUSTER_PREFIX: &str = "keep/cluster-";
/// The start of the name of each backup's list.
pub const BACKUP_PREFIX: &str = "keep/backup-";
const FIRST_LINE: &str = "flotilla keep list 1";
const LAST_LINE: &str = "end";
/// Maximum size of a list, which is enough for 30 million objects.
const MAX_BYTES: u64 = 512 << 20;

pub fn of_cluster(cluster: ClusterId, epoch: Epoch) -> String {
    format!("{CLUSTER_PREFIX}{cluster}-{}", epoch.0)
}

/// Creates or replaces a list.
///
/// # Errors
/// Fails if the bucket does.
pub async fn write(bucket: &dyn Bucket, name: &str, nonces: impl IntoIterator<Item = u64>) -> Result<(), BucketError> {
    let mut text = format!("{FIRST_LINE}\n");
    nonces.into_iter().for_each(|nonce| writeln!(text, "{nonce:016x}").unwrap_or_default());
    text.extend([LAST_LINE, "\n"]);
    bucket.put(name, text.len() as u64, bytes::Bytes::from(text).into()).await
}

/// Returns the nonces that a list names.
///
/// # Errors
/// Fails if the bucket does, or the file is no complete list of this format.
pub async fn read(bucket: &dyn Bucket, name: &str) -> Result<Vec<u64>, BucketError> {
    let unreadable = || BucketError::Unavailable(format!("{name} is damaged, or is no keep list of this version"));
    let text = read_text(bucket, name, MAX_BYTES).await?.ok_or_else(unreadable)?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    if lines.next() != Some(FIRST_LINE) || lines.next_back() != Some(LAST_LINE) {
        return Err(unreadable());
    }
    lines.map(|line| u64::from_str_radix(line, 16).map_err(|_| unreadable())).collect()
}

/// Returns a file's text, or `None` if it is no text or longer than `max_bytes`.
///
/// # Errors
/// Fails if the bucket does, or has no such file.
pub async fn read_text(bucket: &dyn Bucket, name: &str, max_bytes: u64) -> Result<Option<String>, BucketError> {
    let (mut content, mut bytes) = (bucket.get(name, 0).await?, Vec::new());
    while let Some(chunk) = content.body.chunk().await {
        bytes.extend_from_slice(&chunk.map_err(cut)?);
        if content.len.max(bytes.len() as u64) > max_bytes {
            return Ok(None);
        }
    }
    Ok(flotilla_base::text::decode(&bytes).ok())
}
