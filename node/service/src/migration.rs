//! Migrations, which copy another registry into this one (`flotilla migrate`).
//!
//! A caller's start only stores a document. The leader runs it (`leader`), walks the source's repositories side by side
//! (`run`, `repository`), and brings each image with its blobs (`images`, `blobs`). The `journal` keeps the progress
//! in a form from which another leader can continue.
//!
//! Invariants:
//! - Every write is a push with the current permissions of the caller who started the migration.
//! - A migration deletes nothing, and never moves a tag that was pushed here.
//! - A digest alone never gives access to a blob.

mod blobs;
pub(crate) mod ecr;
mod hidden;
mod images;
mod journal;
mod leader;
mod listing;
mod metrics;
mod planned;
mod repository;
mod run;
mod source;
mod target;
mod trouble;
mod window;
mod withdrawn;

use std::sync::{Arc, OnceLock};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_registry::{
    Refusal,
    access::{Action, Resource},
    document::{DocumentId, DocumentRecord, DocumentType, Family, Migration, MigrationRun, MigrationSettings, RunNote},
};
use flotilla_runtime::{Host, Published};
use flotilla_state::{Op, View};
use flotilla_transfer::Origins;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;

use self::ecr::SourceSettings;
use crate::{Access, Caller, Parts, Permit, Proposer, Push, Repositories, Rules, ServiceError, servable::Servable};

/// Maximum number of blobs that all migrations receive at once. The rest of the node's uploads is left to clients.
const MAX_DOWNLOADS: usize = 40;
/// Maximum attempts to change a migration that other callers change at the same time.
const MAX_ATTEMPTS: usize = 4;
/// Number of notes that are read at once.
const NOTES_PER_READ: usize = 1000;

/// Starts, describes and removes migrations. On the leader it also runs them.
pub struct Migrations {
    host: Host,
    view: Published<View>,
    origins: Arc<Origins>,
    services: MigrationServices,
    proposer: Proposer,
    source_settings: OnceLock<Arc<dyn SourceSettings>>,
    downloads: Semaphore,
}

/// The services through which a migration writes.
pub(crate) struct MigrationServices {
    pub access: Arc<Access>,
    pub rules: Arc<Rules>,
    pub repositories: Repositories,
    pub push: Arc<Push>,
    pub servable: Arc<Servable>,
}

struct StoredMigration {
    migration: Migration,
    created_at: Timestamp,
    revision: u64,
}

impl StoredMigration {
    fn of(record: &DocumentRecord) -> Option<Self> {
        let migration = Migration::of(&record.document)?.clone();
        Some(Self { migration, created_at: record.created_at, revision: record.revision })
    }

    fn all(view: &View) -> Result<Vec<Self>, StoreError> {
        let records = view.tables().documents(Family::Migration, None, Family::Migration.limit())?;
        Ok(records.iter().filter_map(Self::of).collect())
    }

    fn deletion(&self) -> Op {
        Op::DeleteDocument { id: DocumentId::of::<Migration>(&self.migration.id), expect_revision: self.revision }
    }
}

impl Migrations {
    pub(crate) fn new(parts: &Parts, services: MigrationServices, proposer: Proposer, registry: &mut Registry) -> Self {
        metrics::register(registry, parts.view.clone(), parts.host.clock.clone());
        Self {
            host: parts.host.clone(),
            view: parts.view.clone(),
            origins: parts.origins.clone(),
            services,
            proposer,
            source_settings: OnceLock::new(),
            downloads: Semaphore::new(MAX_DOWNLOADS),
        }
    }

    /// Injects the part that brings the settings of a source with ECR's API. Only the first call has an effect.
    pub fn set_settings(&self, settings: Arc<dyn SourceSettings>) {
        self.source_settings.get_or_init(|| settings);
    }

    /// Starts a run of the migration with this host, prefix and mode. A run that the same caller has started with the
    /// same settings continues instead. Also returns the migration that was replaced.
    ///
    /// # Errors
    /// As [`Rules::check_login`]. `Denied` if the caller would end another's migration, and may not remove it.
    /// `Refused(Limit)` if there are too many migrations that have not ended.
    pub async fn start(
        &self,
        permit: Permit<'_>,
        mut settings: MigrationSettings,
    ) -> Result<(Migration, Option<Migration>), ServiceError> {
        self.proposer.barrier().await?;
        if !self.view.load().meta.knows_remotes() {
            let why = "migrations work from level 15 on: upgrade all nodes, and see `flotilla upgrade status`";
            return Err(ServiceError::NotNow(why.into()));
        }
        let (caller, rules) = (permit.caller(), &self.services.rules);
        (settings.host, settings.login) = rules.check_login(caller, &settings.host, settings.login.clone()).await?;
        settings.repositories.sort_unstable();
        settings.repositories.dedup();
        let (id, by) = (id_of(&settings), caller.requester());
        for _ in 0..MAX_ATTEMPTS {
            let (expect_revision, former, replaced) = match self.stored(&id)? {
                Some(StoredMigration { migration, revision, .. }) => {
                    let is_same = migration.settings == settings
                        && (&migration.by.principal, &migration.by.session_policy)
                            == (&by.principal, &by.session_policy);
                    // A scheduled run leaves out what was deleted here, so it cannot stand for a caller's run.
                    if is_same && migration.run.ended_at.is_none() && !migration.run.is_scheduled {
                        return Ok((migration, None));
                    }
                    self.check_replacement(caller, &migration).await?;
                    let completed_at = migration.run.completed_at.filter(|_| migration.settings == settings);
                    (revision, MigrationRun { completed_at, ..*migration.run.clone() }, Some(migration))
                }
                None => self.make_room().await.map(|()| (0, MigrationRun::default(), None))?,
            };
            let run = Box::new(former.next(self.host.clock.now(), false));
            let migration = Migration { id: id.clone(), by: by.clone(), settings: settings.clone(), run };
            let op = Op::PutDocument { expect_revision, document: Box::new(migration.clone().into()) };
            match self.proposer.propose_without_key(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {}
                outcome => return outcome.map(|_| (migration, replaced)),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Checks that the caller could remove `migration` if it is still at work for another principal.
    async fn check_replacement(&self, caller: &Caller, migration: &Migration) -> Result<(), ServiceError> {
        let account = self.view.load().settings.account_id.clone();
        let (own, theirs) = (&caller.principal, &migration.by.principal);
        let roles = own.session_of(&account).zip(theirs.session_of(&account));
        let is_own = own == theirs || roles.is_some_and(|((own, _), (theirs, _))| own == theirs);
        if !is_own && migration.is_at_work() {
            self.services.access.allow(caller, Action("flotilla:DeleteMigration"), &Resource::Registry).await?;
        }
        Ok(())
    }

    /// Lists all migrations, the one with the newest run first.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn list(&self, _: Permit<'_>) -> Result<Vec<Migration>, ServiceError> {
        let is_current = self.catch_up().await;
        let all = StoredMigration::all(&self.view.load())?;
        let mut all: Vec<_> = all.into_iter().map(|stored| with_outage(stored.migration, is_current)).collect();
        all.sort_by_key(|migration| std::cmp::Reverse(migration.run.started_at));
        Ok(all)
    }

    /// Returns the repeating migrations whose last run has left something behind, as this node knows them.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn failing(&self, _: Permit<'_>) -> Result<Vec<Migration>, ServiceError> {
        let all = StoredMigration::all(&self.view.load())?.into_iter().map(|stored| stored.migration);
        Ok(all.filter(Migration::is_failing).collect())
    }

    /// Returns whether every repeating migration is known to copy all of its source.
    pub fn are_all_well(&self) -> bool {
        StoredMigration::all(&self.view.load()).is_ok_and(|all| !all.iter().any(|it| it.migration.is_failing()))
    }

    /// Returns the migration with this id.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if there is none.
    pub async fn find(&self, _: Permit<'_>, id: &str) -> Result<Migration, ServiceError> {
        let is_current = self.catch_up().await;
        Ok(with_outage(self.existing(id).await?.migration, is_current))
    }

    /// Returns at most `limit` notes of a migration's latest run with their positions, starting at the position
    /// `from`. The notes about repositories that the caller is denied are left out.
    ///
    /// # Errors
    /// As [`Migrations::find`].
    pub async fn notes(
        &self,
        permit: Permit<'_>,
        id: &str,
        mut from: u32,
        limit: usize,
    ) -> Result<Vec<(u32, RunNote)>, ServiceError> {
        let end = self.find(permit, id).await?.run.notes;
        let (visibility, mut found) = (self.services.access.visibility(permit)?, Vec::new());
        while from < end && found.len() < limit {
            let page = self.view.load().tables().migration_notes(id, from, NOTES_PER_READ)?;
            let notes = (from..end).zip(page);
            found.extend(notes.filter(|(_, note)| note.repository.as_ref().is_none_or(|name| visibility.shows(name))));
            from = from.saturating_add(NOTES_PER_READ as u32);
        }
        found.truncate(limit);
        Ok(found)
    }

    /// Stops a migration and forgets it.
    ///
    /// # Errors
    /// As [`Migrations::find`].
    pub async fn delete(&self, permit: Permit<'_>, id: &str) -> Result<Migration, ServiceError> {
        self.proposer.barrier().await?;
        let stored = self.existing(id).await?;
        self.proposer.propose_without_key(permit, stored.deletion()).await?;
        Ok(stored.migration)
    }

    /// Applies the latest changes if a majority is within reach, and returns whether it is.
    async fn catch_up(&self) -> bool {
        !self.proposer.is_isolated() && self.proposer.barrier().await.is_ok()
    }

    async fn existing(&self, id: &str) -> Result<StoredMigration, ServiceError> {
        if let Some(stored) = self.stored(id)? {
            return Ok(stored);
        }
        self.proposer.barrier().await?;
        Ok(self.stored(id)?.ok_or_else(|| Refusal::NoDocument(DocumentId::of::<Migration>(id)))?)
    }

    fn stored(&self, id: &str) -> Result<Option<StoredMigration>, StoreError> {
        let record = self.view.load().tables().document(&DocumentId::of::<Migration>(id))?;
        Ok(record.as_ref().and_then(StoredMigration::of))
    }

    /// Deletes the migration without an interval that ended first, if the limit is reached.
    async fn make_room(&self) -> Result<(), ServiceError> {
        let all = StoredMigration::all(&self.view.load())?;
        if all.len() < Family::Migration.limit() {
            return Ok(());
        }
        let oldest = all.iter().filter(|it| !it.migration.is_at_work()).min_by_key(|it| it.migration.run.ended_at);
        match oldest {
            Some(oldest) => self.proposer.propose_as_node(oldest.deletion()).await.map(drop),
            None => Ok(()),
        }
    }
}

/// Derives the id from the settings that identify a migration, so that two callers cannot create it twice.
fn id_of(settings: &MigrationSettings) -> String {
    let identity = format!("{} {} {}", settings.host, settings.prefix.as_deref().unwrap_or(""), settings.mode as u8);
    hex::encode(&blake3::hash(identity.as_bytes()).as_bytes()[..6])
}

/// Adds the one reason for waiting that a run cannot record itself.
fn with_outage(mut migration: Migration, is_current: bool) -> Migration {
    if !is_current && migration.run.ended_at.is_none() {
        migration.run.reason = Some("this node cannot reach a majority of the cluster".to_owned());
    }
    migration
}
