//! One run of a migration: lists the source's repositories, and walks several of them at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_aws::flotilla::{MigrationMode, MigrationNoteKind};
use flotilla_base::RequestId;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Glob,
    access::{Action, Resource},
    document::{Migration, MigrationSettings, RunMode, RunNote, RunNoteKind},
};
use flotilla_runtime::{BoxFuture, TtlCache};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::sleep};

use super::{
    Migrations,
    ecr::{self, Brought, SettingsJob, SourceSettings},
    journal::Journal,
    planned::Planned,
    repository::Visit,
    source::{Content, Source},
    trouble::Trouble,
    window::{DigestLocks, DigestSet, Window},
};
use crate::{Caller, ServiceError};

const START: Action = Action("flotilla:StartMigration");
/// Maximum number of repositories that a run walks at once. Each save names them.
const MAX_REPOSITORIES: usize = 16;
/// Maximum number of images that a run works on at once, in all its repositories.
pub(super) const MAX_IMAGES: usize = 32;
/// Maximum number of blobs that a run downloads or commits at once.
const MAX_DOWNLOADS: usize = 24;
/// Number of recently linked blobs whose repository is remembered. The state knows it once an image names the blob.
const RECENT_BLOBS: usize = 1024;
/// Maximum bytes of a listed name that are kept. Every valid name is shorter.
const MAX_NAME_BYTES: usize = 300;
/// Maximum number of repositories that get a note about their referrers.
const MAX_REFUSING_REPOSITORIES: usize = 100;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Run<'a> {
    pub(super) migrations: &'a Migrations,
    pub(super) id: String,
    pub(super) settings: MigrationSettings,
    pub(super) is_scheduled: bool,
    pub(super) caller: Caller,
    pub(super) source: Source,
    pub(super) journal: Mutex<Journal>,
    pub(super) images: Semaphore,
    pub(super) downloads: Semaphore,
    pub(super) blob_locks: DigestLocks,
    pub(super) recent_blobs: TtlCache<Digest, Name>,
    /// The blobs that a dry run has counted.
    pub(super) counted_blobs: DigestSet,
    pub(super) planned: Arc<Planned>,
    pub(super) referrers: Mutex<ReferrerAnswers>,
}

/// How a source has answered the requests for referrers. One refusal looks like a source without that API.
#[derive(Default)]
pub(super) struct ReferrerAnswers {
    has_listed: bool,
    /// The first repositories with a refusal, each with its name here.
    refused: BTreeMap<Name, Name>,
}

impl ReferrerAnswers {
    pub(super) fn record(&mut self, name: &Name, here: &Name, is_listed: bool) {
        self.has_listed |= is_listed;
        if !is_listed && self.refused.len() < MAX_REFUSING_REPOSITORIES {
            self.refused.insert(name.clone(), here.clone());
        }
    }
}

/// The means to bring the settings of a source that has ECR's API.
pub(super) struct Settings<'a> {
    pub(super) bringer: &'a dyn SourceSettings,
    pub(super) job: SettingsJob,
}

/// The owner of a note: a repository of the source with its name here, or the run itself.
#[derive(Clone, Copy, Default)]
pub(super) struct Scope<'a> {
    pub(super) listed: Option<&'a str>,
    pub(super) here: Option<&'a Name>,
}

impl<'a> Run<'a> {
    pub(super) fn new(migrations: &'a Migrations, migration: Migration) -> Self {
        let Migration { id, by, settings, run } = migration;
        Self {
            migrations,
            id,
            is_scheduled: run.is_scheduled,
            caller: Caller::on_behalf_of(&by, RequestId(migrations.host.entropy.u128())),
            source: Source::new(migrations.origins.clone(), settings.host.clone(), settings.login.clone()),
            journal: Mutex::new(Journal::resume(*run, settings.mode)),
            images: Semaphore::new(MAX_IMAGES),
            downloads: Semaphore::new(MAX_DOWNLOADS),
            blob_locks: DigestLocks::default(),
            recent_blobs: TtlCache::new(RECENT_BLOBS),
            counted_blobs: DigestSet::default(),
            planned: Arc::default(),
            referrers: Mutex::default(),
            settings,
        }
    }

    /// Walks all repositories that are not finished. An error is the reason why the run has failed.
    pub(super) async fn walk(&self) -> Result<(), Trouble> {
        self.source.patiently(Content::Manifest, || self.check_requester()).await?;
        let watch = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                if let Err(trouble @ Trouble::Run(_)) = self.check_requester().await {
                    return trouble;
                }
            }
        };
        tokio::select! {
            walked = self.walk_repositories() => walked,
            trouble = watch => Err(trouble),
        }
    }

    /// Checks that the requester could still start this migration.
    pub(super) async fn check_requester(&self) -> Result<(), Trouble> {
        let (services, MigrationSettings { host, login, .. }) = (&self.migrations.services, &self.settings);
        let check = async {
            services.access.allow(&self.caller, START, &Resource::Registry).await?;
            services.rules.check_login(&self.caller, host, login.clone()).await
        };
        match check.await {
            Ok(_) => Ok(()),
            Err(ServiceError::Denied { action, .. }) => {
                Err(Trouble::Run(format!("{} no longer exists, or is denied {}", self.caller.principal, action.0)))
            }
            Err(error) => Err(match Trouble::from(error) {
                outage @ Trouble::Outage { .. } => outage,
                other => Trouble::Run(other.into_reason()),
            }),
        }
    }

    async fn walk_repositories(&self) -> Result<(), Trouble> {
        let settings = self.source.patiently(Content::Manifest, || std::future::ready(self.source_settings())).await?;
        self.source.check_registry().await?;
        let (mut names, idle_patterns) = self.repositories().await?;
        self.journal.lock().skip_finished(&mut names);
        let mut window = Window::new(MAX_REPOSITORIES);
        for name in names {
            self.journal.lock().begin(&name);
            window.add(self.walk_repository(name, settings.as_ref())).await?;
        }
        window.finish().await?;
        self.note_unlisted_referrers();
        for pattern in idle_patterns {
            let idle = Trouble::Unsupported("the pattern matches no repository of the source".to_owned());
            self.note_trouble(Scope::default(), pattern, idle);
        }
        if let Some(Settings { bringer, job }) = &settings {
            self.bring_settings(Scope::default(), || bringer.registry(job)).await?;
        }
        Ok(())
    }

    fn note_unlisted_referrers(&self) {
        let ReferrerAnswers { has_listed, refused } = std::mem::take(&mut *self.referrers.lock());
        for (name, here) in refused.iter().filter(|_| has_listed) {
            let reason =
                "the source has listed referrers only for other images, so signatures may be missing; migrate again";
            self.note_trouble(
                Scope { listed: None, here: Some(here) },
                name.to_string(),
                Trouble::Unsupported(reason.to_owned()),
            );
        }
    }

    /// Returns the sorted names of the source's repositories that pass the filters, and the patterns that include none.
    async fn repositories(&self) -> Result<(Vec<String>, Vec<String>), Trouble> {
        let list = || async move {
            let client = self.source.client()?;
            if client.has_ecr_api() {
                return Ok(ecr::repositories(&client).await?);
            }
            // Some registries show an empty catalogue to all but their administrators.
            let names = client.repositories().await?;
            if names.is_empty() { Err(Trouble::Failure("its catalogue is empty".to_owned())) } else { Ok(names) }
        };
        let listed = match self.settings.repositories.is_empty() {
            true => self.source.patiently(Content::Manifest, list).await,
            false => Ok(self.settings.repositories.iter().cloned().collect()),
        };
        let listed = listed.map_err(|trouble| match trouble {
            Trouble::Run(_) => trouble,
            other => Trouble::Run(format!(
                "the source's repositories cannot be listed, so give a list of them or another credential: {}",
                other.into_reason()
            )),
        })?;
        let count = listed.len();
        let is_idle = |glob: &&Glob| !listed.iter().any(|name| glob.matches(name));
        let idle = Vec::from_iter(self.settings.names.include.iter().filter(is_idle).map(|it| it.0.clone()));
        let selected = listed.into_iter().filter(|name| self.settings.selects(name));
        let cut: BTreeSet<_> = selected.map(|name| name[..name.floor_char_boundary(MAX_NAME_BYTES)].into()).collect();
        if cut.is_empty() && count > 0 {
            return Err(Trouble::Run(format!("no repository passes the filters; the source has {count}")));
        }
        Ok((cut.into_iter().collect(), idle))
    }

    async fn walk_repository(&self, listed: String, settings: Option<&Settings<'_>>) -> Result<(), Trouble> {
        let here = self.settings.prefix.as_ref().map_or_else(|| listed.clone(), |prefix| format!("{prefix}/{listed}"));
        let here = here.parse::<Name>().ok();
        let scope = Scope { listed: Some(&listed), here: here.as_ref() };
        let walked = match (listed.parse::<Name>(), &here) {
            (Ok(name), Some(here)) => Visit::all(self, &name, here, settings).boxed().await,
            (Ok(_), None) => Err(Trouble::Repository("the name is too long with the prefix".to_owned())),
            (Err(_), _) => Err(Trouble::Repository("the name is not a valid repository name here".to_owned())),
        };
        match walked {
            Ok(()) => {}
            Err(trouble @ Trouble::Run(_)) => return Err(trouble),
            Err(trouble) => {
                // A deleted requester is denied everything, and that is no failure of this repository.
                self.source.patiently(Content::Manifest, || self.check_requester()).await?;
                self.note_trouble(scope, listed.clone(), trouble);
            }
        }
        self.journal.lock().finish(&listed);
        Ok(())
    }

    pub(super) fn note(&self, scope: Scope<'_>, kind: RunNoteKind, subject: String, reason: String) {
        self.journal.lock().note(scope.listed, RunNote { kind, repository: scope.here.cloned(), subject, reason });
    }

    pub(super) fn note_trouble(&self, scope: Scope<'_>, subject: String, trouble: Trouble) {
        let kind = match (&trouble, self.settings.mode) {
            (Trouble::Unsupported(_), RunMode::Compare) => RunNoteKind::Difference,
            (Trouble::Unsupported(_), _) => RunNoteKind::NotBrought,
            _ => RunNoteKind::Failure,
        };
        self.note(scope, kind, subject, trouble.into_reason());
    }

    fn source_settings(&self) -> Result<Option<Settings<'a>>, Trouble> {
        let client = self.source.client()?;
        if !client.has_ecr_api() {
            return Ok(None);
        }
        let bringer = self.migrations.source_settings.get();
        let bringer = bringer.ok_or_else(|| Trouble::outage("the leader is starting", None))?;
        let settings = self.settings.clone();
        let job = SettingsJob {
            caller: self.caller.clone(),
            origins: self.migrations.origins.clone(),
            login: settings.login.clone(),
            host: settings.host.clone(),
            view: self.migrations.view.clone(),
            mode: match settings.mode {
                RunMode::Copy => MigrationMode::Copy,
                RunMode::DryRun => MigrationMode::DryRun,
                RunMode::Compare => MigrationMode::Compare,
            },
            prefix: settings.prefix.clone(),
            selects: Box::new(move |name| settings.selects(name)),
            cache_rules: Default::default(),
            planned: self.planned.clone(),
        };
        Ok(Some(Settings { bringer: &**bringer, job }))
    }

    /// Runs one step for the source's settings, and records its result. Returns whether it skips the repository.
    pub(super) async fn bring_settings<'s>(
        &self,
        scope: Scope<'_>,
        step: impl Fn() -> BoxFuture<'s, Brought>,
    ) -> Result<bool, Trouble> {
        let attempt = || {
            let bringing = step();
            async move {
                let mut brought = bringing.await;
                if let Some(error) = brought.throttled.take() {
                    return Err(Trouble::from(error));
                }
                // The step reports an outage as a failure. It is repeated if one of the two sides is down.
                if brought.notes.iter().any(|note| note.kind == MigrationNoteKind::Failure) {
                    self.migrations.proposer.barrier().await?;
                    let probed = self.source.client()?.probe().await.map_err(Trouble::from);
                    if let Err(trouble @ (Trouble::Outage { .. } | Trouble::Run(_))) = probed {
                        return Err(trouble);
                    }
                }
                Ok(brought)
            }
        };
        let brought = self.source.patiently(Content::Manifest, attempt).await?;
        self.journal.lock().counts(scope.listed).copied_settings += brought.settings;
        for note in brought.notes {
            let kind = match note.kind {
                MigrationNoteKind::Failure => RunNoteKind::Failure,
                MigrationNoteKind::Difference => RunNoteKind::Difference,
                MigrationNoteKind::NotBrought => RunNoteKind::NotBrought,
            };
            self.note(scope, kind, note.subject, note.reason);
        }
        Ok(brought.skips_repository)
    }
}
