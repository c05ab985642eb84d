//! Checks that the repository of a push accepts pushes, and creates it if necessary.

use flotilla_oci::Name;
use flotilla_registry::{
    Refusal,
    access::{Action, Resource},
};
use flotilla_state::{Op, Outcome, View};

use super::{Push, PushError};
use crate::{Permit, ServiceError, settings::rules::content::allows_push};

impl Push {
    /// Returns the repository's incarnation. Creates a missing repository if the caller may do so, and a template or
    /// the defaults apply.
    pub(super) async fn ensure_repository(&self, permit: Permit<'_>, name: &Name) -> Result<u64, ServiceError> {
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
        let resource = Resource::Repository(name.clone());
        let permit = self.access.allow(permit.caller(), Action("ecr:CreateRepository"), &resource).await?;
        let op = Op::CreateRepositoryOnPush { name: name.clone() };
        match self.proposer.propose_without_key(permit, op).await {
            Ok(Outcome::Repository(repository)) => Ok(repository.incarnation),
            Ok(_) => Err(ServiceError::Unexpected("CreateRepositoryOnPush")),
            // The client did not ask for a template, so report a missing repository, as ECR does.
            Err(ServiceError::Refused(Refusal::NoTemplate(name))) => Err(Refusal::NoRepository(name).into()),
            Err(error) => Err(error),
        }
    }
}

/// Checks that the repository accepts pushes. One that a cache rule covers does so only if the rule allows it.
pub(super) fn check_rule(view: &View, name: &Name) -> Result<(), ServiceError> {
    let Some(rule) = view.rules.rule_of(name) else { return Ok(()) };
    match allows_push(view, &rule.prefix)? {
        true => Ok(()),
        false => Err(PushError::RuleForbidsPush(rule.prefix.clone()).into()),
    }
}
