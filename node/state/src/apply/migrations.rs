//! Applies the start, the progress and the removal of migrations.

use flotilla_base::store::{StoreError, Table};
use flotilla_oci::Name;
use flotilla_registry::{
    Refusal,
    document::{Document, DocumentId, DocumentRecord, Family, Login, Migration, RunMode},
};

use super::{Applier, OpError};
use crate::{
    MAX_RUN_NOTES, Outcome, SaveMigration,
    format::{
        DOCUMENTS, MIGRATED, MIGRATION_NOTES, PRIVATE_REPOSITORIES, SKIPPED_REPOSITORIES, document_key, empty_row,
        repository_prefix,
    },
    migrations::{migration_prefix, note_key, skip_key},
};

impl Applier<'_, '_> {
    /// Pins the secret of a migration that a caller starts, and drops what its earlier runs have left.
    pub(super) fn admit_migration(&mut self, migration: &Migration) -> Result<(), OpError> {
        if let Login::Secret(id) = &migration.settings.login {
            self.pin_secret(id, &migration.settings.host)?;
        }
        Ok(self.forget_runs(&migration.id)?)
    }

    pub(super) fn save_migration(&mut self, save: SaveMigration) -> Result<Outcome, OpError> {
        let id = DocumentId::of::<Migration>(&save.id);
        let Some(record) = self.tables().document(&id)? else { return Err(Refusal::NoDocument(id).into()) };
        let (true, Document::Migration(mut migration)) = (record.revision == save.expect_revision, record.document)
        else {
            return Err(Refusal::Moved.into());
        };
        // The leader repeats a save whose outcome it has not learnt.
        if *migration.run == save.run {
            return Ok(Outcome::Done);
        }
        if migration.run.saves.checked_add(1) != Some(save.run.saves) {
            return Err(Refusal::Moved.into());
        }
        if migration.run.number != save.run.number {
            self.remove_migration_rows(MIGRATION_NOTES, &save.id)?;
        }
        for (position, note) in (save.first_note..MAX_RUN_NOTES).zip(&save.notes) {
            self.put(MIGRATION_NOTES, note_key(&save.id, position), note)?;
        }
        *migration.run = save.run;
        let record = DocumentRecord { changed_at: self.meta.time, document: migration.into(), ..record };
        self.put(DOCUMENTS, document_key(&id), &record)?;
        Ok(Outcome::Done)
    }

    /// Keeps the repeating migrations from bringing back a repository that is being deleted.
    pub(super) fn skip_in_migrations(&mut self, name: &Name) -> Result<(), StoreError> {
        if !self.meta.remembers_removals()
            || self.tables().scan_prefix(MIGRATED, &repository_prefix(name), None, 1)?.is_empty()
        {
            return Ok(());
        }
        for record in self.tables().documents(Family::Migration, None, usize::MAX)? {
            if let Document::Migration(migration) = record.document
                && migration.settings.interval.is_some()
                && migration.settings.mode == RunMode::Copy
            {
                self.put(SKIPPED_REPOSITORIES, skip_key(&migration.id, name), &())?;
            }
        }
        Ok(())
    }

    pub(super) fn forget_runs(&mut self, id: &str) -> Result<(), StoreError> {
        self.remove_migration_rows(MIGRATION_NOTES, id)?;
        self.remove_migration_rows(SKIPPED_REPOSITORIES, id)
    }

    fn remove_migration_rows(&mut self, table: Table, id: &str) -> Result<(), StoreError> {
        let (prefix, mut keys) = (migration_prefix(id), Vec::new());
        self.tables().walk(table, &prefix, |rest| {
            keys.push([prefix.as_slice(), rest].concat());
            Ok(())
        })?;
        keys.into_iter().try_for_each(|key| self.remove(table, key))
    }

    pub(super) fn make_private(&mut self, name: Name) -> Result<Outcome, OpError> {
        if self.tables().repository(&name)?.is_none() {
            return Err(Refusal::NoRepository(name).into());
        }
        self.overlay.write(PRIVATE_REPOSITORIES, name.as_str().as_bytes().to_vec(), Some(empty_row()))?;
        Ok(Outcome::Done)
    }
}
