//! Brings the settings of a migration's source that has ECR's API. Each setting is made by the operation that a client
//! would call, with the permissions of the migration's requester.
//!
//! Invariants:
//! - Only a setting that is absent here is made. A setting that differs stays as it is, and gets a note.
//! - Each setting that is not made, and each read that fails, gets a note.

mod cache_rules;
mod leftovers;
mod policy;
mod repository;
mod step;
mod templates;

use std::sync::{Arc, Weak};

use flotilla_aws::flotilla::{MigrationNote, MigrationNoteKind};
use flotilla_oci::Name;
use flotilla_runtime::BoxFuture;
use flotilla_server::AppState;
use flotilla_service::{Brought, SettingsJob, SourceSettings};

use self::step::Step;

/// Lends the operations of `app` to its migrations.
pub(crate) fn lend_to_migrations(app: &Arc<AppState>) {
    app.services.migrations.set_settings(Arc::new(Operations(Arc::downgrade(app))));
}

/// The reference is weak, because the state owns the migrations.
struct Operations(Weak<AppState>);

impl SourceSettings for Operations {
    fn registry<'a>(&'a self, job: &'a SettingsJob) -> BoxFuture<'a, Brought> {
        Box::pin(async move {
            let Some(app) = self.0.upgrade() else { return interrupted("registry") };
            let mut step = Step::new(&app, job);
            if let Err(problem) = step.check_own_registry().await {
                step.note("templates, cache rules and the registry's settings", "", problem);
                return step.brought;
            }
            templates::bring(&mut step).await;
            cache_rules::bring(&mut step).await;
            leftovers::note(&mut step).await;
            step.brought
        })
    }

    fn before_images<'a>(&'a self, job: &'a SettingsJob, source: &'a Name, name: &'a Name) -> BoxFuture<'a, Brought> {
        Box::pin(async move {
            let Some(app) = self.0.upgrade() else { return interrupted(source.as_str()) };
            let mut step = Step::new(&app, job);
            if let Err(problem) = repository::prepare(&mut step, source, name).await {
                step.note(source.as_str(), "the repository is left out", problem);
                step.brought.skips_repository = true;
            }
            step.brought
        })
    }

    fn after_images<'a>(
        &'a self,
        job: &'a SettingsJob,
        source: &'a Name,
        name: &'a Name,
        all_arrived: bool,
    ) -> BoxFuture<'a, Brought> {
        Box::pin(async move {
            let Some(app) = self.0.upgrade() else { return interrupted(source.as_str()) };
            let mut step = Step::new(&app, job);
            repository::finish(&mut step, source, name, all_arrived).await;
            step.brought
        })
    }
}

fn interrupted(subject: &str) -> Brought {
    let reason = "the settings were not read, because the node is stopping".to_owned();
    let note = MigrationNote { kind: MigrationNoteKind::Failure, subject: subject.to_owned(), reason };
    Brought { notes: vec![note], skips_repository: true, ..Brought::default() }
}
