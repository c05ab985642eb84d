//! Reads the state file of a backup, and determines which of its blobs the backup contains.

use std::{collections::BTreeMap, fs::File, iter, ops::Range};

use flotilla_consensus::{SnapshotError, StateRows};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Settings,
    document::{BucketUse, DocumentType},
    kms::{KeyManager, KmsKey},
};
use flotilla_state::{BackupRow, BlobRecord, Meta};
use flotilla_storage::Checksum;
use serde::Serialize;

use super::{
    BackupError,
    encrypted::{BackupKeys, SharesBuilder, StoredForm},
    holdings::{Held, Holdings},
    last_copies::{LastCopies, LastCopySearch},
    location::Location,
};

/// Maximum number of missing blobs that are listed by digest. The rest are only counted.
const MAX_LISTED_BLOBS: usize = 100;

/// An open state file of a backup, whose rows are read page by page.
pub(super) struct BackupState {
    at: Location,
    pub(super) file: File,
    /// The pages of the file that have the rows of blobs.
    blob_pages: Range<usize>,
    keys: BackupKeys,
    last_copies: LastCopies,
    /// Number of last copies that may be absent, because the cluster did not have them either.
    pub(super) lost_before: u64,
    pub(super) bucket: Option<BucketUse>,
}

/// A blob that a backup's state refers to.
pub(super) struct StateBlob {
    pub(super) digest: Digest,
    pub(super) record: BlobRecord,
    pub(super) form: StoredForm,
}

/// A summary of a backup's state, produced by reading and verifying the entire file.
pub(super) struct StateSummary {
    pub(super) meta: Meta,
    pub(super) settings: Settings,
    pub(super) images: u64,
    /// Number of needed blobs that only the cluster's keys open.
    pub(super) encrypted: u64,
    pub(super) blobs: BlobCounts,
}

/// The blobs that a backup's state refers to, counted by where they are available.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BlobCounts {
    /// Number of blobs in the backup.
    pub(super) held: u64,
    pub(super) held_in_bytes: u64,
    /// The part of `held` that the backup names in the cluster's bucket.
    pub(super) in_bucket: u64,
    pub(super) in_bucket_in_bytes: u64,
    /// Number of cached blobs that are not in the backup, but can be fetched from an upstream again.
    pub(super) upstream: u64,
    /// Number of cached blobs without an upstream that the cluster did not have when the backup was made.
    pub(super) lost_before: u64,
    /// Number of blobs that are not in the backup although they must be kept permanently, such as pushed ones.
    pub(super) missing: u64,
    /// A sample of the missing blobs. Maps each digest to the name of one repository that contains the blob.
    pub(super) missing_blobs: BTreeMap<String, String>,
}

impl StateBlob {
    /// Returns the blob's length, or 0 if the state does not know it.
    pub(super) fn len(&self) -> u64 {
        self.record.size.unwrap_or_default().0
    }
}

impl BackupState {
    /// Reads from `file` how its blobs are stored. That takes a pass of its own, because those rows come after the rows
    /// of the blobs. `at` names the file in errors.
    ///
    /// # Errors
    /// Fails if the file is damaged.
    pub(super) fn open(file: File, at: Location) -> Result<Self, BackupError> {
        Self::read(file, at.clone()).map_err(|source| BackupError::State { at, source })
    }

    fn read(file: File, at: Location) -> Result<Self, SnapshotError> {
        let (mut keys, mut documents, mut bucket) = (BackupKeys::default(), Vec::new(), None);
        let (mut rows, mut search) = (StateRows::over(&file)?, LastCopySearch::default());
        let mut shares = SharesBuilder::default();
        let mut blob_pages = None;
        for (number, page) in iter::from_fn(move || rows.page().transpose()).enumerate() {
            for stored in page? {
                let row = BackupRow::read(stored.0, &stored.1, &stored.2)?;
                search.note(&stored, &row);
                match row {
                    BackupRow::Settings(settings) => keys.settings = settings,
                    BackupRow::Blob(..) => blob_pages.get_or_insert(number..number).end = number + 1,
                    BackupRow::Key(record) => documents.push(*record),
                    BackupRow::KeyShares(digest, list) => shares.add(&digest, list),
                    BackupRow::Bucket(record) => bucket = BucketUse::of(&record.document).cloned(),
                    _ => {}
                }
            }
        }
        let blob_pages = blob_pages.unwrap_or_default();
        (keys.documents, keys.shares) = (documents.into_iter().collect(), shares.finish());
        Ok(Self { at, file, blob_pages, last_copies: search.finish(&keys.settings)?, keys, lost_before: 0, bucket })
    }

    /// Reads the rows from the beginning. The file is fully verified only once they have ended.
    ///
    /// # Errors
    /// [`BackupError::State`] if the file is unreadable or damaged.
    pub(super) fn rows(&self) -> Result<impl Iterator<Item = Result<BackupRow, BackupError>>, BackupError> {
        self.decode(StateRows::over(&self.file))
    }

    /// Like [`BackupState::rows`], but skips most of the rows that are no blobs. Opening the file has decoded them.
    pub(super) fn blob_rows(&self) -> Result<impl Iterator<Item = Result<BackupRow, BackupError>>, BackupError> {
        self.decode(StateRows::over_pages(&self.file, self.blob_pages.clone()))
    }

    fn decode(
        &self,
        rows: Result<StateRows<'_>, SnapshotError>,
    ) -> Result<impl Iterator<Item = Result<BackupRow, BackupError>>, BackupError> {
        let mut rows = rows.map_err(|error| self.state_error(error))?;
        let pages = iter::from_fn(move || rows.page().transpose());
        let decoded = pages.flat_map(|page| match page {
            Ok(page) => page.iter().map(|(table, key, row)| Ok(BackupRow::read(*table, key, row)?)).collect(),
            Err(error) => vec![Err(error)],
        });
        Ok(decoded.map(|row| row.map_err(|error| self.state_error(error))))
    }

    /// Like [`BackupState::rows`], for the blobs. Those that only deleted keys protect are left out.
    pub(super) fn blobs(&self) -> Result<impl Iterator<Item = Result<StateBlob, BackupError>>, BackupError> {
        let blob = |row| if let BackupRow::Blob(digest, record) = row { self.blob(digest, record) } else { None };
        Ok(self.blob_rows()?.filter_map(move |row| row.map(blob).transpose()))
    }

    pub(super) fn blob(&self, digest: Digest, record: BlobRecord) -> Option<StateBlob> {
        Some(StateBlob { form: self.keys.form(&digest, &record)?, digest, record })
    }

    pub(super) fn built_in_keys(&self) -> impl Iterator<Item = &KmsKey> {
        self.keys.documents.all::<KmsKey>().map(|(_, key)| key).filter(|key| key.manager != KeyManager::External)
    }

    pub(super) fn is_last_copy(&self, blob: &StateBlob) -> bool {
        !blob.record.is_durable() && self.last_copies.contains(&blob.digest)
    }

    /// Returns whether a restore that lacks the blob has lost it.
    pub(super) fn needs(&self, blob: &StateBlob) -> bool {
        blob.record.is_referenced() && (blob.record.is_durable() || self.is_last_copy(blob))
    }

    /// Returns the nonces of all objects in the state, for a keep list.
    pub(super) fn object_nonces(&self) -> Result<Vec<u64>, BackupError> {
        let nonce = |row| if let BackupRow::Blob(_, record) = row { Some(record.object()?.id.nonce) } else { None };
        self.blob_rows()?.filter_map(|row| row.map(nonce).transpose()).collect()
    }

    fn state_error(&self, source: SnapshotError) -> BackupError {
        BackupError::State { at: self.at.clone(), source }
    }

    /// Reads the backup's entire state, and checks which of its blobs `holdings` have. Does not read the blobs.
    ///
    /// # Errors
    /// [`BackupError::State`] if the state cannot be read or is damaged. That includes a manifest that does not match
    /// its digest.
    pub(super) fn summarize(&self, holdings: Holdings<'_>) -> Result<StateSummary, BackupError> {
        let damaged = |what| self.state_error(SnapshotError::Damaged(what));
        let (mut meta, mut settings, mut images, mut blobs) = (None, Settings::default(), 0, BlobCounts::default());
        let mut encrypted = 0;
        for row in self.rows()? {
            match row? {
                BackupRow::Meta(found) => meta = Some(found),
                BackupRow::Settings(found) => settings = found,
                BackupRow::Image => images += 1,
                BackupRow::Manifest(digest, bytes) => {
                    let mut sum = Checksum::of(&digest);
                    sum.update(&bytes);
                    if !sum.matches() {
                        return Err(damaged("a manifest does not match its digest"));
                    }
                }
                BackupRow::Blob(digest, record) => {
                    let Some(blob) = self.blob(digest, record) else { continue };
                    encrypted += u64::from(self.needs(&blob) && blob.form.needs_cluster_keys);
                    match holdings.find(&blob) {
                        None if self.is_last_copy(&blob) && blobs.lost_before < self.lost_before => {
                            blobs.lost_before += 1;
                        }
                        held => blobs.count(self, &blob, held),
                    }
                }
                BackupRow::Link(name, digest) => blobs.note_repository(&name, &digest),
                BackupRow::Key(_)
                | BackupRow::KeyShares(..)
                | BackupRow::Bucket(_)
                | BackupRow::Promoted(_)
                | BackupRow::Other => {}
            }
        }
        match meta {
            Some(meta) if meta.cluster.is_some() => Ok(StateSummary { meta, settings, images, encrypted, blobs }),
            _ => Err(damaged("it has no cluster id")),
        }
    }
}

impl BlobCounts {
    fn count(&mut self, state: &BackupState, blob: &StateBlob, held: Option<Held>) {
        let Some(Held::Copy(_, len) | Held::Object(_, len)) = held else {
            return self.count_absent(state, blob);
        };
        self.held += 1;
        self.held_in_bytes = self.held_in_bytes.saturating_add(len);
        if matches!(held, Some(Held::Object(..))) {
            self.in_bucket += 1;
            self.in_bucket_in_bytes = self.in_bucket_in_bytes.saturating_add(len);
        }
    }

    fn count_absent(&mut self, state: &BackupState, blob: &StateBlob) {
        // A blob that is no longer referenced does not count as missing.
        if !blob.record.is_referenced() {
            return;
        }
        if !state.needs(blob) {
            self.upstream += 1;
            return;
        }
        self.missing += 1;
        if self.missing_blobs.len() < MAX_LISTED_BLOBS {
            self.missing_blobs.insert(blob.digest.to_string(), String::new());
        }
    }

    /// Reclassifies a blob that was counted as present but turned out to be damaged.
    pub(super) fn count_damaged(&mut self, state: &BackupState, blob: &StateBlob, len: u64) {
        self.held = self.held.saturating_sub(1);
        self.held_in_bytes = self.held_in_bytes.saturating_sub(len);
        self.count_absent(state, blob);
    }

    /// Reclassifies a blob that was counted as `held` but lacks its keys.
    pub(super) fn count_unusable(&mut self, state: &BackupState, blob: &StateBlob, held: &Held) {
        let (Held::Copy(_, len) | Held::Object(_, len)) = *held;
        if matches!(held, Held::Object(..)) {
            self.in_bucket = self.in_bucket.saturating_sub(1);
            self.in_bucket_in_bytes = self.in_bucket_in_bytes.saturating_sub(len);
        }
        self.count_damaged(state, blob, len);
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
