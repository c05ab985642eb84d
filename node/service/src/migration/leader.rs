//! Runs the migrations on the leader, and saves their progress.
//!
//! An old and a new leader may briefly run the same migration. That is harmless, because a push can be repeated, and
//! the state accepts the saves of only one of them.

use std::{sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_registry::{
    Refusal,
    document::{MigrationRun, RunNote},
};
use flotilla_runtime::Workers;
use flotilla_state::{Op, SaveMigration};
use futures_util::FutureExt;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{Migrations, StoredMigration, run::Run, trouble::Trouble};
use crate::ServiceError;

/// Minimum time between two looks at the stored migrations, however often the state changes.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
/// Maximum time between two looks, which is the precision of an interval.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Number of notes in one save. So many of the longest fit into a log entry.
const NOTES_PER_SAVE: usize = 32;

impl Migrations {
    /// Runs all migrations that are due, side by side, for as long as it is awaited. Call it only on a leader that
    /// has caught up.
    /// Cancel safe: the next leader continues from the last save.
    pub async fn lead(self: Arc<Self>) {
        let (mut view, mut runs) = (self.view.clone(), Workers::default());
        loop {
            // A node whose state cannot be read stops, and logs the cause elsewhere.
            if let Ok(all) = StoredMigration::all(&self.view.load()) {
                runs.retain(|revision| all.iter().any(|stored| stored.revision == *revision));
                let now = self.host.clock.now();
                for stored in all {
                    let migration = &stored.migration;
                    if migration.run.ended_at.is_none() || migration.next_run_at().is_some_and(|at| at <= now) {
                        let revision = stored.revision;
                        runs.ensure(&revision, || self.clone().run(stored));
                    }
                }
            }
            sleep(LOOK_PAUSE).await;
            let _ = timeout(LOOK_INTERVAL, view.changed()).await;
        }
    }

    async fn run(self: Arc<Self>, stored: StoredMigration) {
        let id = stored.migration.id.clone();
        match Box::pin(self.run_and_save(stored)).await {
            // A caller has restarted or removed the migration, or another leader runs it.
            Ok(()) | Err(ServiceError::Refused(Refusal::Moved | Refusal::NoDocument(_))) => {}
            Err(error) => {
                tracing::warn!(migration = id, error = causes(&error), "failed to save the progress of a migration");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn run_and_save(&self, stored: StoredMigration) -> Result<(), ServiceError> {
        let StoredMigration { mut migration, revision, .. } = stored;
        let saved = MigrationRun::clone(&migration.run);
        let mut saver = Saver { migrations: self, id: migration.id.clone(), revision, saved };
        if migration.run.ended_at.is_some() {
            *migration.run = migration.run.next(self.host.clock.now(), true);
            saver.save(MigrationRun::clone(&migration.run), Vec::new()).await?;
        }
        let (run, ended) = (Run::new(self, migration), Notify::new());
        let walk = async {
            let failure = run.walk().boxed().await.err().map(Trouble::into_reason);
            run.journal.lock().end(self.host.clock.now(), failure);
            ended.notify_one();
            Ok(())
        };
        let save = async {
            while saver.saved.ended_at.is_none() {
                let _ = timeout(SAVE_INTERVAL, ended.notified()).await;
                let (progress, notes) = run.journal.lock().take(run.source.waiting_reason());
                saver.save(progress, notes).await?;
            }
            Ok::<_, ServiceError>(())
        };
        tokio::try_join!(walk, save)?;
        let MigrationRun { number, counts, reason, is_scheduled, .. } = &saver.saved;
        if !is_scheduled || counts.copied_images > 0 || !saver.saved.is_complete() {
            let (migration, failure) = (&saver.id, reason.as_deref());
            tracing::info!(migration, run = number, ?counts, failure, "a run of a migration has ended");
        }
        Ok(())
    }
}

struct Saver<'a> {
    migrations: &'a Migrations,
    id: String,
    revision: u64,
    saved: MigrationRun,
}

impl Saver<'_> {
    /// Saves `run` if it has changed. `notes` are the last of those that it counts.
    async fn save(&mut self, run: MigrationRun, mut notes: Vec<RunNote>) -> Result<(), ServiceError> {
        let mut first_note = run.notes.saturating_sub(notes.len() as u32);
        while notes.len() > NOTES_PER_SAVE {
            let early = notes.drain(..NOTES_PER_SAVE).collect();
            self.propose(self.saved.clone(), first_note, early).await?;
            first_note += NOTES_PER_SAVE as u32;
        }
        let run = MigrationRun { saves: self.saved.saves, ..run };
        if run == self.saved && notes.is_empty() { Ok(()) } else { self.propose(run, first_note, notes).await }
    }

    async fn propose(&mut self, run: MigrationRun, first_note: u32, notes: Vec<RunNote>) -> Result<(), ServiceError> {
        let run = MigrationRun { saves: self.saved.saves + 1, ..run };
        let save = SaveMigration { id: self.id.clone(), expect_revision: self.revision, run, first_note, notes };
        // The wait ends when a majority is back, or else when this node stops leading.
        loop {
            match self.migrations.proposer.propose_as_node(Op::SaveMigration(Box::new(save.clone()))).await {
                Ok(_) => break,
                Err(ServiceError::Unavailable { .. } | ServiceError::Apart(_)) => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
        self.saved = save.run;
        Ok(())
    }
}
