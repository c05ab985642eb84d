//! `flotilla backup`: downloads a snapshot of the state, then the blobs that it refers to and the folder lacks, and
//! finally lists the backup in `backup.json`.
//!
//! An interrupted backup leaves complete blobs, which the next backup reuses. Only one downloaded part is in memory at
//! a time.

use std::path::Path;

use flotilla_aws::{
    flotilla::{
        BackupBlobStatus, CreateBackup, CreateBackupInput, CreateBackupOutput, ReadBackup, ReadBackupBlob,
        ReadBackupBlobInput, ReadBackupInput,
    },
    secretsmanager::Sensitive,
};
use flotilla_base::{ByteLen, Secret, Timestamp};
use flotilla_cli::{CliError, Client, Progress, Step, facts};
use flotilla_oci::Digest;
use flotilla_runtime::Host;
use flotilla_state::KnownRow;
use flotilla_storage::Checksum;
use serde::Serialize;

use super::{
    BackupError, Told,
    arguments::BlobChoice,
    contents::State,
    folder::{BackupFolder, Kept, Writing},
    keep,
};
use crate::patience::ask;

/// Maximum number of missing blobs that are listed by digest.
const NAMED_MOST: usize = 100;

pub(super) struct Wish {
    pub(super) blobs: BlobChoice,
    pub(super) passphrase: Option<Secret>,
    pub(super) keep: Option<u32>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Taken {
    log_index: u64,
    state_in_bytes: u64,
    has_keys: bool,
    /// Number of blobs that this backup copied.
    blobs: u64,
    blobs_in_bytes: u64,
    /// Number of blobs that were already in the folder.
    blobs_held: u64,
    /// Number of blobs whose images were deleted during the backup.
    blobs_gone: u64,
    /// Number of required blobs of which no reachable node has an intact copy.
    blobs_missing: u64,
    missing_blobs: Vec<String>,
    older_removed: u64,
}

impl Told for Taken {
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

    fn trouble(&self) -> Option<String> {
        let missing = self.blobs_missing;
        (missing > 0).then(|| format!("{missing} blobs are not in the backup: no reachable node has an intact copy"))
    }
}

/// The result of downloading one blob.
enum Fetched {
    Whole(u64),
    Absent,
    /// The cluster has the blob, but could not deliver it intact.
    Unreadable,
    Gone,
}

pub(super) async fn take(node: &Client, to: &Path, wish: &Wish, progress: &mut Progress) -> Result<Taken, BackupError> {
    progress.show(&Step { text: "waiting for the node to snapshot its state".into(), ..Step::default() });
    let passphrase = wish.passphrase.as_ref().and_then(Secret::expose_str);
    let input = CreateBackupInput { passphrase: passphrase.map(|text| Sensitive(text.to_owned())) };
    let new = node.call::<CreateBackup>(&input).await.map_err(CliError::from)?;
    let mut writing = Writing::begin(&Host::system(), to, &new.cluster_id, &new.account_id)?;
    let kept = state(node, &writing, &new, wish.blobs, progress).await?;
    let mut taken = blobs(node, &writing, &kept, progress).await?;
    writing.put(kept)?;
    if let Some(keep) = wish.keep {
        taken.older_removed = keep::keep(&mut writing, keep)?;
    }
    Ok(taken)
}

/// Downloads the state and the keys, without listing the backup in `backup.json` yet.
async fn state(
    node: &Client,
    writing: &Writing,
    new: &CreateBackupOutput,
    blobs: BlobChoice,
    progress: &mut Progress,
) -> Result<Kept, BackupError> {
    let text = format!("the state, {}", ByteLen(new.size_in_bytes));
    let mut file = writing.new_file()?;
    while file.len() < new.size_in_bytes {
        let input = ReadBackupInput { backup_id: new.backup_id.clone(), first_byte: file.len() };
        let part = ask::<ReadBackup>(node, &input).await?.part.0;
        if part.is_empty() {
            return Err(BackupError::Cut);
        }
        file.write(&part)?;
        let part = Some((file.len(), new.size_in_bytes));
        progress.show(&Step { text: text.clone(), part, seconds_left: None });
    }
    let kept = Kept {
        log_index: new.log_index,
        // The cast saturates at zero, and no state predates 1970.
        taken_at_ms: Timestamp((new.taken_at * 1000.0).round() as u64),
        state_in_bytes: new.size_in_bytes,
        blobs,
        has_keys: new.keys.is_some(),
    };
    file.finish(&writing.folder.state(&kept))?;
    if let Some(keys) = &new.keys {
        writing.put_keys(&kept, &keys.0)?;
    }
    Ok(kept)
}

/// Downloads the selected blobs that the state refers to and the folder lacks.
async fn blobs(node: &Client, writing: &Writing, kept: &Kept, progress: &mut Progress) -> Result<Taken, BackupError> {
    let folder = &writing.folder;
    let state = State::open(folder, kept)?;
    // This reads the entire state, which also verifies the download.
    let (wanted, all) = to_copy(folder, &state, kept)?;
    let text = format!("{wanted} blobs, {}", ByteLen(all));
    let mut taken = Taken {
        log_index: kept.log_index,
        state_in_bytes: kept.state_in_bytes,
        has_keys: kept.has_keys,
        blobs: 0,
        blobs_in_bytes: 0,
        blobs_held: 0,
        blobs_gone: 0,
        blobs_missing: 0,
        missing_blobs: Vec::new(),
        older_removed: 0,
    };
    let mut rows = state.rows()?;
    while let Some(page) = state.page(&mut rows)? {
        for row in page {
            let KnownRow::Blob(digest, record) = row else { continue };
            if !kept.blobs.takes(&record) {
                continue;
            }
            if folder.blob_len(&digest, record.size)?.is_some() {
                taken.blobs_held += 1;
                continue;
            }
            let before = taken.blobs_in_bytes;
            let fetched = fetch(node, writing, &digest, |bytes| {
                let part = Some((before.saturating_add(bytes), all));
                progress.show(&Step { text: text.clone(), part, seconds_left: None });
            });
            match fetched.await? {
                Fetched::Whole(len) => {
                    taken.blobs += 1;
                    taken.blobs_in_bytes = before.saturating_add(len);
                }
                Fetched::Gone => taken.blobs_gone += 1,
                // A cached blob can be fetched from its upstream again, so it is not missing.
                Fetched::Absent if !record.is_promised() => {}
                Fetched::Absent | Fetched::Unreadable => {
                    taken.blobs_missing += 1;
                    if taken.missing_blobs.len() < NAMED_MOST {
                        taken.missing_blobs.push(digest.to_string());
                    }
                }
            }
        }
    }
    Ok(taken)
}

/// Returns the number and total size of the blobs that have to be downloaded.
fn to_copy(folder: &BackupFolder, state: &State<'_>, kept: &Kept) -> Result<(u64, u64), BackupError> {
    let (mut blobs, mut bytes) = (0u64, 0u64);
    let mut rows = state.rows()?;
    while let Some(page) = state.page(&mut rows)? {
        for row in page {
            if let KnownRow::Blob(digest, record) = row
                && kept.blobs.takes(&record)
                && folder.blob_len(&digest, record.size)?.is_none()
            {
                blobs += 1;
                bytes = bytes.saturating_add(record.size.unwrap_or_default().0);
            }
        }
    }
    Ok((blobs, bytes))
}

/// Downloads and verifies one blob. Calls `on_progress` with the number of bytes received so far.
async fn fetch(
    node: &Client,
    writing: &Writing,
    digest: &Digest,
    mut came: impl FnMut(u64),
) -> Result<Fetched, BackupError> {
    let mut file = writing.new_file()?;
    let mut sum = Checksum::of(digest);
    loop {
        let input = ReadBackupBlobInput { layer_digest: digest.to_string(), first_byte: file.len() };
        let answer = ask::<ReadBackupBlob>(node, &input).await?;
        match answer.status {
            BackupBlobStatus::Held => {}
            BackupBlobStatus::Absent if answer.unreadable => return Ok(Fetched::Unreadable),
            BackupBlobStatus::Absent => return Ok(Fetched::Absent),
            BackupBlobStatus::Gone => return Ok(Fetched::Gone),
        }
        sum.update(&answer.part.0);
        file.write(&answer.part.0)?;
        came(file.len());
        if file.len() >= answer.size_in_bytes {
            break;
        }
        if answer.part.0.is_empty() {
            return Err(BackupError::Cut);
        }
    }
    // A node of an earlier release may send damaged bytes.
    if !sum.matches(digest) {
        return Ok(Fetched::Unreadable);
    }
    let len = file.len();
    file.finish(&writing.folder.blob(digest))?;
    Ok(Fetched::Whole(len))
}
