//! Checks that the repository of a push accepts pushes, and creates it if necessary.

use flotilla_oci::Name;
use flotilla_registry::{
    Refusal, Repository,
    access::{Action, Resource},
};
use flotilla_state::{Op, Outcome, View};

use super::{Push, PushError};
use crate::{Caller, DATABASE_PREFIX, Permit, ServiceError, settings::rules::content::allows_push};

impl Push {
    /// Returns whether the caller's permissions and the repository's cache rule allow a push. Records no denial.
    pub fn would_accept(&self, caller: &Caller, name: &Name) -> bool {
        let resource = Resource::Repository(name.clone());
        let is_allowed = |action| self.access.would_allow(caller, Action(action), &resource);
        self.rule_allows(name) && (is_allowed("ecr:PutImage") || is_allowed("ecr:InitiateLayerUpload"))
    }

    /// Returns whether the repository has no cache rule, or one that allows pushes.
    pub fn rule_allows(&self, name: &Name) -> bool {
        check_rule(&self.view.load(), name).is_ok()
    }

    /// Creates a repository for another account's replication, exactly as its first push would. The sender chooses no
    /// settings, because a policy or mutable tags would give it more than the registry policy grants.
    ///
    /// # Errors
    /// `Refused(RepositoryExists)`, or as [`Push::begin`].
    pub async fn create_for_replication(&self, permit: Permit<'_>, name: &Name) -> Result<Repository, ServiceError> {
        let find = || self.view.load().tables().repository(name);
        if find()?.is_some() {
            return Err(Refusal::RepositoryExists(name.clone()).into());
        }
        self.find_or_create(permit, name).await?;
        find()?.ok_or_else(|| Refusal::NoRepository(name.clone()).into())
    }

    /// Returns whether this node's state has the repository.
    pub fn knows(&self, name: &Name) -> bool {
        self.view.load().tables().repository(name).is_ok_and(|found| found.is_some())
    }

    /// Makes sure that the repository exists, and that its key allows pushes. A missing one is created if the caller
    /// may create it and a creation template covers its name. Another account's replication needs no template.
    ///
    /// Returns the repository's incarnation, a number that tells it apart from earlier repositories of the same name.
    pub(super) async fn ensure_repository(&self, permit: Permit<'_>, name: &Name) -> Result<u64, ServiceError> {
        let incarnation = self.find_or_create(permit, name).await?;
        self.servable.check_open(name).await.map(|()| incarnation)
    }

    async fn find_or_create(&self, permit: Permit<'_>, name: &Name) -> Result<u64, ServiceError> {
        // The vulnerability database decides the result of every scan, so a permission to push anywhere is not enough.
        if name.as_str().split_once('/').is_some_and(|(prefix, _)| prefix == DATABASE_PREFIX) {
            self.access.allow(permit.caller(), Action("flotilla:PushScanDatabase"), &Resource::Cluster).await?;
        }
        let find = || -> Result<Option<u64>, ServiceError> {
            let view = self.view.load();
            check_rule(&view, name)?;
            Ok(view.tables().repository(name)?.map(|repository| repository.incarnation))
        };
        if let Some(incarnation) = find()? {
            return Ok(incarnation);
        }
        self.proposer.barrier().await?;
        if let Some(incarnation) = find()? {
            return Ok(incarnation);
        }
        let permit = self.access.allow_creation_on_push(permit.caller(), name)?;
        let op = Op::CreateRepositoryOnPush { name: name.clone() };
        match self.proposer.propose_without_key(permit, op).await {
            Ok(Outcome::Repository(repository)) => Ok(repository.incarnation),
            Ok(_) => Err(ServiceError::Unexpected("CreateRepositoryOnPush")),
            // No creation template covers the name. The client only asked to push, so report a missing repository
            // instead, as ECR does.
            Err(ServiceError::Refused(Refusal::NoTemplate(name))) => Err(Refusal::NoRepository(name).into()),
            Err(error) => Err(error),
        }
    }
}

/// Checks that the repository accepts pushes. A repository under a cache rule accepts them only if that rule allows
/// pushes.
pub(super) fn check_rule(view: &View, name: &Name) -> Result<(), ServiceError> {
    let Some(rule) = view.rules.rule_of(name) else { return Ok(()) };
    match allows_push(view, &rule.prefix)? {
        true => Ok(()),
        false => Err(PushError::RuleForbidsPush(rule.prefix.clone()).into()),
    }
}
