//! Reads the state file of a backup, and determines which of its blobs the backup folder contains.

use std::{collections::BTreeMap, fs::File};

use flotilla_base::store::StoreError;
use flotilla_consensus::{SnapshotError, StateRows};
use flotilla_oci::{Digest, Name};
use flotilla_registry::Settings;
use flotilla_state::{BackupRow, BlobRecord, Meta};
use flotilla_storage::Checksum;
use serde::Serialize;

use super::{
    BackupError,
    encrypted::{BackupKeys, StoredForm},
    folder::{BackupEntry, BackupFolder},
};

/// Maximum number of missing blobs that are listed by digest. The rest are only counted.
const MAX_LISTED_BLOBS: usize = 100;

/// An open state file of a backup, whose rows are read page by page.
pub(super) struct BackupState<'a> {
    folder: &'a BackupFolder,
    entry: &'a BackupEntry,
    pub(super) file: File,
    pub(super) keys: BackupKeys,
}

/// A summary of a backup's state, produced by reading and verifying the entire file.
pub(super) struct StateSummary {
    pub(super) meta: Meta,
    pub(super) settings: Settings,
    pub(super) images: u64,
    pub(super) blobs: BlobCounts,
}

/// The blobs that a backup's state refers to, counted by where they are available.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BlobCounts {
    /// Number of blobs in the backup folder.
    pub(super) held: u64,
    pub(super) held_in_bytes: u64,
    /// Number of cached blobs that are not in the backup, but can be fetched from an upstream again.
    pub(super) upstream: u64,
    /// Number of blobs that are not in the backup although they must be kept permanently, such as pushed ones.
    pub(super) missing: u64,
    /// A sample of the missing blobs. Maps each digest to the name of one repository that contains the blob.
    pub(super) missing_blobs: BTreeMap<String, String>,
}

impl<'a> BackupState<'a> {
    /// Opens the state file of the backup `entry`, and reads how its blobs are encrypted.
    ///
    /// # Errors
    /// Fails if the file is missing, cannot be opened or is damaged.
    pub(super) fn open(folder: &'a BackupFolder, entry: &'a BackupEntry) -> Result<Self, BackupError> {
        let path = folder.state(entry);
        let file = File::open(&path).map_err(BackupError::io("open", path))?;
        let state = Self { folder, entry, file, keys: BackupKeys::default() };
        Ok(Self { keys: state.read_keys()?, ..state })
    }

    /// Reads the rows about keys in a pass of their own, because they come after the rows of the blobs.
    fn read_keys(&self) -> Result<BackupKeys, BackupError> {
        let (mut keys, mut documents, mut rows) = (BackupKeys::default(), Vec::new(), self.rows()?);
        while let Some(page) = self.page(&mut rows)? {
            for row in page {
                match row {
                    BackupRow::Meta(meta) if !meta.encrypts() => return Ok(keys),
                    BackupRow::Settings(settings) => keys.settings = settings,
                    BackupRow::Key(record) => documents.push(*record),
                    BackupRow::KeyShares(digest, shares) => drop(keys.shares.insert(digest, shares)),
                    _ => {}
                }
            }
        }
        Ok(BackupKeys { documents: documents.into_iter().collect(), ..keys })
    }

    /// Starts reading the rows from the beginning.
    ///
    /// # Errors
    /// [`BackupError::State`] if the file does not start with a readable, valid header.
    pub(super) fn rows(&self) -> Result<StateRows<'_>, BackupError> {
        StateRows::over(&self.file).map_err(|error| self.state_error(error))
    }

    /// Returns the next page of rows, or `None` at the end of the file. Rows that backups do not need are left out.
    ///
    /// The file is fully verified only once this has returned `None`.
    ///
    /// # Errors
    /// [`BackupError::State`] if the file is unreadable or damaged.
    pub(super) fn page(&self, rows: &mut StateRows<'_>) -> Result<Option<Vec<BackupRow>>, BackupError> {
        let Some(page) = rows.page().map_err(|error| self.state_error(error))? else { return Ok(None) };
        let known = page.iter().map(|(table, key, row)| BackupRow::read(*table, key, row));
        let known = known.filter(|row| !matches!(row, Ok(BackupRow::Other))).collect::<Result<_, StoreError>>();
        known.map(Some).map_err(|error| self.state_error(error.into()))
    }

    fn state_error(&self, source: SnapshotError) -> BackupError {
        BackupError::State { path: self.folder.state(self.entry), source }
    }

    /// Reads the backup's entire state, and checks which of its blobs exist in the backup folder. Does not read the
    /// blobs.
    ///
    /// # Errors
    /// [`BackupError::State`] if the state cannot be read or is damaged. That includes a manifest that does not match
    /// its digest.
    pub(super) fn summarize(&self) -> Result<StateSummary, BackupError> {
        let damaged = |what| self.state_error(SnapshotError::Damaged(what));
        let (mut meta, mut settings, mut images, mut blobs) = (None, Settings::default(), 0, BlobCounts::default());
        let mut rows = self.rows()?;
        while let Some(page) = self.page(&mut rows)? {
            for row in page {
                match row {
                    BackupRow::Meta(found) => meta = Some(found),
                    BackupRow::Settings(found) => settings = found,
                    BackupRow::Image => images += 1,
                    BackupRow::Manifest(digest, bytes) => {
                        let mut sum = Checksum::of(&digest);
                        sum.update(&bytes);
                        if !sum.matches(&digest) {
                            return Err(damaged("a manifest does not match its digest"));
                        }
                    }
                    BackupRow::Blob(digest, record) => {
                        let Some(form) = self.keys.form(&digest, &record) else { continue };
                        blobs.count(self.folder, &digest, &form, &record)?;
                    }
                    BackupRow::Link(name, digest) => blobs.note_repository(&name, &digest),
                    BackupRow::Key(_) | BackupRow::KeyShares(..) | BackupRow::Other => {}
                }
            }
        }
        match meta {
            Some(meta) if meta.cluster.is_some() => Ok(StateSummary { meta, settings, images, blobs }),
            _ => Err(damaged("it has no cluster id")),
        }
    }
}

impl BlobCounts {
    fn count(
        &mut self,
        folder: &BackupFolder,
        digest: &Digest,
        form: &StoredForm,
        record: &BlobRecord,
    ) -> Result<(), BackupError> {
        match folder.blob_len(digest, form, record.size)? {
            Some(len) => {
                self.held += 1;
                self.held_in_bytes = self.held_in_bytes.saturating_add(len);
            }
            None => self.count_absent(digest, record),
        }
        Ok(())
    }

    fn count_absent(&mut self, digest: &Digest, record: &BlobRecord) {
        // A blob that is no longer referenced does not count as missing.
        if !record.is_referenced() {
            return;
        }
        if !record.is_durable() {
            self.upstream += 1;
            return;
        }
        self.missing += 1;
        if self.missing_blobs.len() < MAX_LISTED_BLOBS {
            self.missing_blobs.insert(digest.to_string(), String::new());
        }
    }

    /// Reclassifies a blob that was counted as present but turned out to be damaged, or to lack its keys.
    pub(super) fn count_damaged(&mut self, digest: &Digest, record: &BlobRecord, len: u64) {
        self.held = self.held.saturating_sub(1);
        self.held_in_bytes = self.held_in_bytes.saturating_sub(len);
        self.count_absent(digest, record);
    }

    fn note_repository(&mut self, name: &Name, digest: &Digest) {
        if !self.missing_blobs.is_empty()
            && let Some(repository) = self.missing_blobs.get_mut(&digest.to_string())
            && repository.is_empty()
        {
            name.as_str().clone_into(repository);
        }
    }

    /// Formats one line for each entry of `missing_blobs`.
    pub(super) fn missing_text(&self) -> String {
        let line = |(digest, repository): (&String, &String)| format!("missing  {digest}  {repository}\n");
        self.missing_blobs.iter().map(line).collect()
    }
}
