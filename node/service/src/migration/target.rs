//! Checks the requester's permissions on a repository here, and prepares that repository for writing.

use std::collections::BTreeMap;

use flotilla_oci::Name;
use flotilla_registry::{
    Quota, Refusal,
    access::{Action, Resource},
    document::{Login, RunMode},
};
use flotilla_state::Op;

use super::{repository::Visit, run::Run, trouble::Trouble};
use crate::{NewRepository, Permit, ServiceError};

const UPLOADS: [Action; 3] =
    [Action("ecr:InitiateLayerUpload"), Action("ecr:UploadLayerPart"), Action("ecr:CompleteLayerUpload")];
pub(super) const PUT_IMAGE: Action = Action("ecr:PutImage");
const DESCRIBE: Action = Action("ecr:DescribeImages");
const CREATE: Action = Action("ecr:CreateRepository");

const OPEN_TO_ANONYMOUS: &str = "anonymous callers may pull from this repository here, and would get content that was \
     fetched with a credential; accept that with --anonymous, or choose another prefix";

impl Run<'_> {
    /// Fails for a repository that was deleted here since a caller started this repeating migration.
    pub(super) fn check_undeleted(&self, name: &Name) -> Result<(), Trouble> {
        if self.migrations.view.load().tables().migration_skips(&self.id, name)? {
            let reason = "the repository was deleted here; start the migration again to bring it back";
            return Err(Trouble::Unsupported(reason.to_owned()));
        }
        Ok(())
    }

    /// Checks that the run may look at a repository here. Its counts and notes tell what that repository has.
    /// The source's settings check the cache rule themselves, because they know the source's own caches.
    pub(super) async fn check_target(&self, name: &Name, checks_rule: bool) -> Result<(), Trouble> {
        let (services, on) = (&self.migrations.services, Resource::Repository(name.clone()));
        if !services.access.would_allow(&self.caller, DESCRIBE, &on) {
            let action = if self.settings.mode == RunMode::Copy { PUT_IMAGE } else { DESCRIBE };
            services.access.allow(&self.caller, action, &on).await?;
        }
        if checks_rule && !services.push.rule_allows(name) {
            let reason = format!("'{name}' is below a cache rule that does not accept pushes; choose another prefix");
            return Err(Trouble::Repository(reason));
        }
        Ok(())
    }
}

impl Visit<'_> {
    /// Returns the permit for one write, and the repository's incarnation. Creates the repository if necessary, and
    /// closes it to anonymous callers if the content is fetched with a credential. A dry run makes only the checks.
    pub(super) async fn open(&self) -> Result<(Permit<'_>, u64), Trouble> {
        let (run, name, on) = (self.run, self.here, Resource::Repository(self.here.clone()));
        let (migrations, services) = (run.migrations, &run.migrations.services);
        for action in UPLOADS {
            services.access.allow(&run.caller, action, &on).await?;
        }
        let permit = services.access.allow(&run.caller, PUT_IMAGE, &on).await?;
        let writes = run.settings.mode == RunMode::Copy;
        let mut known = self.incarnation.lock().await;
        let stored = migrations.view.load().tables().repository(name)?;
        run.check_undeleted(name)?;
        // A new repository would lack the earlier images, and the settings that came before them.
        if known.is_some() && *known != stored.as_ref().map(|it| it.incarnation) {
            return Err(Trouble::Repository("the repository was deleted here during the run".to_owned()));
        }
        let incarnation = match stored {
            Some(repository) => repository.incarnation,
            None => {
                let permit = services.access.allow(&run.caller, CREATE, &on).await?;
                self.create(permit).await?
            }
        };
        *known = writes.then_some(incarnation);
        if run.settings.login != Login::Anonymous && !run.settings.anonymous_allowed {
            let is_private = migrations.view.load().tables().is_private(name)?;
            // Closing a repository that anonymous callers already use would break their pulls. A cache rule can also
            // keep a private one open.
            if services.access.is_open_to_anonymous(name)
                && (is_private || !migrations.view.load().tables().images(name, None, 1)?.is_empty())
            {
                return Err(Trouble::Repository(OPEN_TO_ANONYMOUS.to_owned()));
            }
            if writes && !is_private {
                migrations.proposer.propose_without_key(permit, Op::MakePrivate { repository: name.clone() }).await?;
            }
        }
        drop(known);
        services.servable.check_open(name).await?;
        Ok((permit, incarnation))
    }

    async fn create(&self, permit: Permit<'_>) -> Result<u64, Trouble> {
        let (name, resource_tags) = (self.here.clone(), BTreeMap::new());
        let new = NewRepository { name, mutability: None, scan_on_push: None, encryption: None, resource_tags };
        let Run { migrations, settings, planned, .. } = self.run;
        let created = match settings.mode {
            RunMode::Copy => migrations.services.repositories.create(permit, new).await.map(|it| it.incarnation),
            _ => planned.add(&migrations.view.load(), Quota::Repositories, self.here.as_str()).map(|()| 0),
        };
        match created {
            Ok(incarnation) => Ok(incarnation),
            Err(error @ ServiceError::Refused(Refusal::RepositoryExists(_))) => {
                Err(Trouble::Conflict(error.to_string()))
            }
            Err(error) => Err(match Trouble::from(error) {
                Trouble::Failure(reason) => Trouble::Repository(format!("the repository cannot be created: {reason}")),
                other => other,
            }),
        }
    }
}
