//! `flotilla backup`, which works in three steps:
//! 1. Download a snapshot of the state.
//! 2. Download the blobs that the snapshot refers to, unless the backup folder already has them.
//! 3. Add the backup to `backup.json`.
//!
//! If a backup is interrupted, the next one reuses the blobs that were already downloaded. Downloads are written in
//! parts, so memory use does not grow with their size.

use std::path::Path;

use flotilla_aws::{
    flotilla::{CreateBackup, CreateBackupInput, CreateBackupOutput, ReadBackup, ReadBackupInput},
    secretsmanager::Sensitive,
};
use flotilla_base::{ByteLen, Secret, Timestamp};
use flotilla_cli::{ByteProgress, CliError, Client, Progress, ProgressUpdate, facts};
use flotilla_runtime::Host;
use flotilla_state::BackupRow;
use serde::Serialize;

use super::{
    BackupError, Report,
    arguments::BlobChoice,
    contents::BackupState,
    download::{FetchOutcome, fetch},
    folder::{BackupEntry, BackupFolder, BackupWriter},
    retention,
};
use crate::retry::call_with_retry;

/// Maximum number of missing blobs that are listed by digest.
const MAX_LISTED_BLOBS: usize = 100;

pub(super) struct BackupOptions {
    pub(super) blobs: BlobChoice,
    pub(super) passphrase: Option<Secret>,
    pub(super) keep: Option<u32>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackupReport {
    log_index: u64,
    state_in_bytes: u64,
    has_keys: bool,
    /// Number of blobs that this backup copied.
    blobs: u64,
    blobs_in_bytes: u64,
    /// Number of blobs that were already in the folder.
    blobs_held: u64,
    /// Number of blobs that were not copied because their images were deleted while the backup ran. They do not make
    /// the backup fail.
    blobs_gone: u64,
    /// Number of required blobs of which no reachable node has an intact copy.
    blobs_missing: u64,
    missing_blobs: Vec<String>,
    /// Number of blobs that cannot be restored, because they are encrypted with keys that the backup does not include.
    pub(super) blobs_without_keys: u64,
    older_removed: u64,
}

impl Report for BackupReport {
    fn text(&self) -> String {
        let keys = match self.has_keys {
            true => "encrypted with the passphrase",
            false => "none: a restore will lack access keys, tokens and the values of secrets",
        };
        let copied = format!("{} copied, {}", self.blobs, ByteLen(self.blobs_in_bytes));
        let or_none = |count: u64, text: &str| (count > 0).then(|| format!("{count} {text}"));
        let missing: String = self.missing_blobs.iter().map(|digest| format!("missing  {digest}\n")).collect();
        let facts = facts([
            ("backup", Some(format!("entry {}, {}", self.log_index, ByteLen(self.state_in_bytes)))),
            ("keys", Some(keys.to_owned())),
            ("blobs", Some(format!("{copied}; {} already present", self.blobs_held))),
            ("gone", or_none(self.blobs_gone, "blobs of images that were deleted meanwhile")),
            ("removed", or_none(self.older_removed, "older backups")),
        ]);
        facts + &missing
    }

    fn problem(&self) -> Option<String> {
        match (self.blobs_missing, self.blobs_without_keys) {
            (0, 0) => None,
            (0, locked) => Some(format!(
                "{locked} blobs are encrypted with keys that this backup lacks, and cannot be restored: give \
                 --passphrase-file"
            )),
            (missing, _) => {
                Some(format!("{missing} blobs are not in the backup: no reachable node has an intact copy"))
            }
        }
    }
}

pub(super) async fn create(
    node: &Client,
    to: &Path,
    options: &BackupOptions,
    progress: &mut Progress,
) -> Result<BackupReport, BackupError> {
    progress.show(&ProgressUpdate {
        text: "waiting for the node to snapshot its state".into(),
        ..ProgressUpdate::default()
    });
    let passphrase = options.passphrase.as_ref().and_then(Secret::expose_str);
    let input = CreateBackupInput { passphrase: passphrase.map(|text| Sensitive(text.to_owned())) };
    let new = node.call::<CreateBackup>(&input).await.map_err(CliError::from)?;
    let mut writer = BackupWriter::begin(&Host::system(), to, &new.cluster_id, &new.account_id)?;
    let entry = state(node, &writer, &new, options.blobs, progress).await?;
    let mut report = blobs(node, &writer, &entry, progress).await?;
    writer.commit(entry)?;
    if let Some(keep) = options.keep {
        report.older_removed = retention::keep(&mut writer, keep)?;
    }
    Ok(report)
}

/// Downloads the state and the keys, without listing the backup in `backup.json` yet.
async fn state(
    node: &Client,
    writer: &BackupWriter,
    new: &CreateBackupOutput,
    blobs: BlobChoice,
    progress: &mut Progress,
) -> Result<BackupEntry, BackupError> {
    let text = format!("the state, {}", ByteLen(new.size_in_bytes));
    let shown = ByteProgress { label: "the state".into(), total: new.size_in_bytes, ..ByteProgress::default() };
    progress.show_bytes(&shown);
    let (mut file, mut hasher) = (writer.new_file()?, blake3::Hasher::new());
    while file.len() < new.size_in_bytes {
        let input = ReadBackupInput { backup_id: new.backup_id.clone(), first_byte: file.len() };
        let part = call_with_retry::<ReadBackup>(node, &input).await?.part.0;
        if part.is_empty() {
            return Err(BackupError::Truncated);
        }
        file.write(&part)?;
        hasher.update(&part);
        let fraction = Some((file.len(), new.size_in_bytes));
        progress.print(&ProgressUpdate { text: text.clone(), fraction, seconds_left: None });
        progress.show_bytes(&ByteProgress { done: file.len(), ..shown.clone() });
    }
    let mut entry = BackupEntry {
        log_index: new.log_index,
        number: None,
        cluster_epoch: None,
        // The cast is safe: `taken_at` counts seconds since 1970, so it is never negative.
        taken_at_ms: Timestamp((new.taken_at * 1000.0).round() as u64),
        state_in_bytes: new.size_in_bytes,
        blobs,
        has_keys: new.keys.is_some(),
    };
    writer.put_state(&mut entry, file, hasher.finalize(), new.lacks_majority)?;
    if let Some(keys) = &new.keys {
        writer.put_keys(&entry, &keys.0)?;
    }
    Ok(entry)
}

/// Downloads the blobs that the backup should include and that are not in the backup folder yet.
async fn blobs(
    node: &Client,
    writer: &BackupWriter,
    entry: &BackupEntry,
    progress: &mut Progress,
) -> Result<BackupReport, BackupError> {
    let folder = &writer.folder;
    let state = BackupState::open(folder, entry)?;
    // This reads the entire state, which also verifies the download.
    let (wanted, total_bytes) = to_copy(folder, &state, entry)?;
    let text = format!("{wanted} blobs, {}", ByteLen(total_bytes));
    let (mut shown, mut number) = (ByteProgress { total: total_bytes, ..ByteProgress::default() }, 0);
    let mut report = BackupReport {
        log_index: entry.log_index,
        state_in_bytes: entry.state_in_bytes,
        has_keys: entry.has_keys,
        blobs: 0,
        blobs_in_bytes: 0,
        blobs_held: 0,
        blobs_gone: 0,
        blobs_missing: 0,
        missing_blobs: Vec::new(),
        blobs_without_keys: 0,
        older_removed: 0,
    };
    let mut rows = state.rows()?;
    while let Some(page) = state.page(&mut rows)? {
        for row in page {
            let BackupRow::Blob(digest, record) = row else { continue };
            let Some(form) = state.keys.form(&digest, &record).filter(|_| entry.blobs.includes(&record)) else {
                continue;
            };
            report.blobs_without_keys += u64::from(form.needs_cluster_keys && !entry.has_keys);
            if folder.blob_len(&digest, &form, record.size)?.is_some() {
                report.blobs_held += 1;
                continue;
            }
            let before = report.blobs_in_bytes;
            number += 1;
            (shown.label, shown.done) = (format!("blob {number} of {wanted}"), before);
            progress.show_bytes(&shown);
            let fetched = fetch(node, writer, &digest, &form, |bytes| {
                shown.done = before.saturating_add(bytes);
                progress.show_bytes(&shown);
                let fraction = Some((shown.done, total_bytes));
                progress.print(&ProgressUpdate { text: text.clone(), fraction, seconds_left: None });
            });
            let outcome = fetched.await?;
            if !matches!(outcome, FetchOutcome::Copied(_)) {
                shown.total = shown.total.saturating_sub(record.size.unwrap_or_default().0);
            }
            match outcome {
                FetchOutcome::Copied(len) => {
                    report.blobs += 1;
                    report.blobs_in_bytes = before.saturating_add(len);
                }
                FetchOutcome::Gone => report.blobs_gone += 1,
                // A cached blob can be fetched from its upstream again, so it is not missing.
                FetchOutcome::Absent if !record.is_durable() => {}
                FetchOutcome::Absent | FetchOutcome::Unreadable => {
                    report.blobs_missing += 1;
                    if report.missing_blobs.len() < MAX_LISTED_BLOBS {
                        report.missing_blobs.push(digest.to_string());
                    }
                }
            }
        }
    }
    Ok(report)
}

/// Returns the number and total size of the blobs that have to be downloaded.
fn to_copy(folder: &BackupFolder, state: &BackupState<'_>, entry: &BackupEntry) -> Result<(u64, u64), BackupError> {
    let (mut blobs, mut bytes) = (0u64, 0u64);
    let mut rows = state.rows()?;
    while let Some(page) = state.page(&mut rows)? {
        for row in page {
            if let BackupRow::Blob(digest, record) = row
                && entry.blobs.includes(&record)
                && let Some(form) = state.keys.form(&digest, &record)
                && folder.blob_len(&digest, &form, record.size)?.is_none()
            {
                blobs += 1;
                bytes = bytes.saturating_add(record.size.unwrap_or_default().0);
            }
        }
    }
    Ok((blobs, bytes))
}
