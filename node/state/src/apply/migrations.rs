//! Applies the start, the progress and the removal of migrations.

use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::{
    Refusal,
    document::{Document, DocumentId, DocumentRecord, Login, Migration},
};

use super::{Applier, OpError};
use crate::{
    MAX_RUN_NOTES, Outcome, SaveMigration,
    format::{DOCUMENTS, MIGRATION_NOTES, PRIVATE_REPOSITORIES, document_key, empty_row},
    migrations::{note_key, notes_prefix},
};

impl Applier<'_, '_> {
    /// Pins the secret of a migration that a caller starts, and drops the notes of the run before.
    pub(super) fn admit_migration(&mut self, migration: &Migration) -> Result<(), OpError> {
        if let Login::Secret(id) = &migration.settings.login {
            self.pin_secret(id, &migration.settings.host)?;
        }
        Ok(self.forget_notes(&migration.id)?)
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
            self.forget_notes(&save.id)?;
        }
        for (position, note) in (save.first_note..MAX_RUN_NOTES).zip(&save.notes) {
            self.put(MIGRATION_NOTES, note_key(&save.id, position), note)?;
        }
        *migration.run = save.run;
        let record = DocumentRecord { changed_at: self.meta.time, document: migration.into(), ..record };
        self.put(DOCUMENTS, document_key(&id), &record)?;
        Ok(Outcome::Done)
    }

    pub(super) fn forget_notes(&mut self, id: &str) -> Result<(), StoreError> {
        let (prefix, mut keys) = (notes_prefix(id), Vec::new());
        self.tables().walk(MIGRATION_NOTES, &prefix, |rest| {
            keys.push([prefix.as_slice(), rest].concat());
            Ok(())
        })?;
        keys.into_iter().try_for_each(|key| self.remove(MIGRATION_NOTES, key))
    }

    pub(super) fn make_private(&mut self, name: Name) -> Result<Outcome, OpError> {
        if self.tables().repository(&name)?.is_none() {
            return Err(Refusal::NoRepository(name).into());
        }
        self.overlay.write(PRIVATE_REPOSITORIES, name.as_str().as_bytes().to_vec(), Some(empty_row()))?;
        Ok(Outcome::Done)
    }
}
