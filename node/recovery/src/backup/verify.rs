//! `flotilla backup verify`: reads every state file, hashes every blob, and reports what a restore would lack.

use std::{fs::File, io::Read, path::Path};

use flotilla_base::{ByteLen, Timestamp};
use flotilla_cli::{ByteProgress, Progress, ProgressUpdate, age, table};
use flotilla_oci::Digest;
use flotilla_runtime::Host;
use flotilla_storage::Checksum;
use serde::Serialize;

use super::{
    BackupError, Report,
    arguments::BlobChoice,
    contents::{BackupState, BlobCounts},
    encrypted,
    folder::BackupFolder,
    order::EntryName,
    retention::digests,
};

const READ_BYTES: usize = 1 << 20;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VerifyReport {
    backups: Vec<VerifiedBackup>,
    blobs: u64,
    blobs_in_bytes: u64,
    /// The paths of the blob files that do not match their digest. Once they are deleted, the next backup copies those
    /// blobs again.
    damaged_blobs: Vec<String>,
    #[serde(skip)]
    now: Timestamp,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct VerifiedBackup {
    /// The name that selects the backup in `restore --at`.
    entry: String,
    log_index: u64,
    taken_at_ms: Timestamp,
    state_in_bytes: u64,
    has_keys: bool,
    /// Number of images, or `None` if the state is damaged.
    images: Option<u64>,
    /// The reason why the backup cannot be restored, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    damage: Option<String>,
    /// Whether the backup was made with blobs, that is, not with `--blobs none`.
    has_blobs: bool,
    blobs: BlobCounts,
}

impl Report for VerifyReport {
    fn text(&self) -> String {
        let row = |backup: &VerifiedBackup| {
            [
                backup.entry.clone(),
                age(backup.taken_at_ms.seconds(), self.now),
                ByteLen(backup.state_in_bytes).to_string(),
                if backup.has_keys { "yes" } else { "no" }.to_owned(),
                backup.images.map_or_else(|| "DAMAGED".to_owned(), |images| images.to_string()),
                backup.blobs.held.to_string(),
                backup.blobs.upstream.to_string(),
                backup.blobs.missing.to_string(),
            ]
        };
        let header = ["ENTRY", "AGE", "STATE", "KEYS", "IMAGES", "BLOBS", "UPSTREAM", "MISSING"];
        let mut text = table(header, self.backups.iter().map(row));
        text += &format!("{} blobs hashed, {}\n", self.blobs, ByteLen(self.blobs_in_bytes));
        for backup in &self.backups {
            text.extend(backup.damage.iter().map(|why| format!("damaged  entry {}: {why}\n", backup.entry)));
        }
        text.extend(self.damaged_blobs.iter().map(|path| format!("damaged  {path}: remove it and make a backup\n")));
        text + &self.backups.last().map(|newest| newest.blobs.missing_text()).unwrap_or_default()
    }

    fn problem(&self) -> Option<String> {
        let states = self.backups.iter().filter(|backup| backup.damage.is_some()).count();
        let newest = self.backups.last().filter(|newest| newest.has_blobs);
        match (states + self.damaged_blobs.len(), newest.map_or(0, |newest| newest.blobs.missing)) {
            (0, 0) => None,
            (0, missing) => Some(format!("{missing} blobs of pushed images are not in the newest backup")),
            (damaged, _) => Some(format!("{damaged} files are damaged")),
        }
    }
}

pub(super) fn verify(dir: &Path, progress: &mut Progress) -> Result<VerifyReport, BackupError> {
    let folder = BackupFolder::open(dir)?;
    let mut verified = VerifyReport {
        backups: Vec::new(),
        blobs: 0,
        blobs_in_bytes: 0,
        damaged_blobs: Vec::new(),
        now: Host::system().clock.now(),
    };
    for entry in folder.backups() {
        progress.show(&ProgressUpdate {
            text: format!("the state of entry {}", entry.log_index),
            ..ProgressUpdate::default()
        });
        let (images, blobs, damage) = match BackupState::open(&folder, entry).and_then(|state| state.summarize()) {
            Ok(contents) => (Some(contents.images), contents.blobs, None),
            Err(error) => (None, BlobCounts::default(), Some(error.chain())),
        };
        verified.backups.push(VerifiedBackup {
            entry: EntryName::of(entry, folder.backups()).to_string(),
            log_index: entry.log_index,
            taken_at_ms: entry.taken_at_ms,
            state_in_bytes: entry.state_in_bytes,
            has_keys: entry.has_keys,
            images,
            damage,
            has_blobs: entry.blobs != BlobChoice::None,
            blobs,
        });
    }
    let folders: Vec<_> = folder.blob_folders().collect();
    let mut shown = ByteProgress { label: "blobs".into(), ..ByteProgress::default() };
    if progress.is_terminal() {
        for (algorithm, path) in &folders {
            let lens = digests(algorithm, path)?.into_iter().filter_map(|(.., file)| Some(file.metadata().ok()?.len()));
            shown.total = lens.fold(shown.total, u64::saturating_add);
        }
    }
    for (number, (algorithm, path)) in folders.iter().enumerate() {
        // Digests are spread evenly over the folders, so the folder number measures progress.
        let fraction = Some((number as u64, folders.len() as u64));
        progress.print(&ProgressUpdate { text: "blobs".into(), fraction, seconds_left: None });
        for (digest, tag, file) in digests(algorithm, path)? {
            let on_read = |len: usize| {
                shown.done = shown.done.saturating_add(len as u64);
                progress.show_bytes(&shown);
            };
            let (is_intact, len) =
                if tag.is_empty() { hash(&digest, &file, on_read)? } else { hash_encrypted(&file, on_read)? };
            verified.blobs += 1;
            verified.blobs_in_bytes = verified.blobs_in_bytes.saturating_add(len);
            if !is_intact {
                verified.damaged_blobs.push(file.display().to_string());
            }
        }
    }
    Ok(verified)
}

/// Returns whether an encrypted file matches the hash at its end, and the length of its blob.
fn hash_encrypted(path: &Path, mut on_read: impl FnMut(usize)) -> Result<(bool, u64), BackupError> {
    let file = File::open(path).map_err(BackupError::io("open", path))?;
    let checked = encrypted::verify_parts(&file, |_, part| {
        on_read(part.len());
        Ok(())
    });
    let checked = checked.and_then(|is_intact| Ok((is_intact, file.metadata()?.len())));
    checked.map(|(is_intact, len)| (is_intact, encrypted::blob_len(len))).map_err(BackupError::io("read", path))
}

/// Returns whether the file matches `digest`, and the file's length.
fn hash(digest: &Digest, path: &Path, mut on_read: impl FnMut(usize)) -> Result<(bool, u64), BackupError> {
    let mut file = File::open(path).map_err(BackupError::io("open", path))?;
    let (mut sum, mut len) = (Checksum::of(digest), 0);
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match file.read(&mut buffer).map_err(BackupError::io("read", path))? {
            0 => return Ok((sum.matches(digest), len)),
            read => {
                sum.update(&buffer[..read]);
                on_read(read);
                len += read as u64;
            }
        }
    }
}
