//! The progress and the notes of migrations.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::document::{MigrationRun, RunNote};
use serde::{Deserialize, Serialize};

use crate::{
    Tables,
    format::{BLOB_USES, MIGRATION_NOTES, SKIPPED_REPOSITORIES, corrupt, decode_row},
    usage::{UseKind, use_key},
};

/// Maximum number of stored notes of one run.
pub const MAX_RUN_NOTES: u32 = 10_000;

/// Replaces the run of a migration, and stores notes with it.
///
/// A save leaves the document's revision alone, so that it never makes a caller's change fail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveMigration {
    pub id: String,
    pub expect_revision: u64,
    /// Its `saves` must be one more than that of the stored run.
    pub run: MigrationRun,
    /// The position of the first of `notes`. A note counts only once the run's `notes` is above its position, so that
    /// many notes can arrive in several saves and still count all at once.
    pub first_note: u32,
    pub notes: Vec<RunNote>,
}

impl Tables<'_> {
    /// Returns a page of a migration's notes, starting at the position `from`.
    pub fn migration_notes(&self, id: &str, from: u32, limit: usize) -> Result<Vec<RunNote>, StoreError> {
        let after = from.checked_sub(1).map(u32::to_be_bytes);
        let after = after.as_ref().map(<[u8; 4]>::as_slice);
        let rows = self.scan_prefix(MIGRATION_NOTES, &migration_prefix(id), after, limit)?;
        rows.iter().map(|(_, row)| decode_row(MIGRATION_NOTES, row)).collect()
    }

    /// Returns whether a repository with migrated images was deleted since a caller started this repeating migration.
    pub fn migration_skips(&self, id: &str, name: &Name) -> Result<bool, StoreError> {
        Ok(self.row::<()>(SKIPPED_REPOSITORIES, &skip_key(id, name))?.is_some())
    }

    /// Returns the first `limit` repositories that begin with `beginning` and in which a pushed image names the blob.
    pub fn pushed_uses(&self, digest: &Digest, beginning: &str, limit: usize) -> Result<Vec<Name>, StoreError> {
        let rows = self.scan_prefix(BLOB_USES, &use_key(UseKind::Pushed, digest, beginning), None, limit)?;
        let read = |rest: &[u8]| format!("{beginning}{}", String::from_utf8_lossy(rest)).parse();
        rows.iter().map(|(rest, _)| read(rest).map_err(|error| corrupt(BLOB_USES, error))).collect()
    }
}

pub(crate) fn migration_prefix(id: &str) -> Vec<u8> {
    [id.as_bytes(), &[0]].concat()
}

pub(crate) fn note_key(id: &str, position: u32) -> Vec<u8> {
    [migration_prefix(id).as_slice(), &position.to_be_bytes()].concat()
}

pub(crate) fn skip_key(id: &str, name: &Name) -> Vec<u8> {
    [&migration_prefix(id), name.as_str().as_bytes()].concat()
}
