//! Stores and returns the texts of repository policies and the registry policy. They are evaluated in `access`.

use std::sync::Arc;

use flotilla_oci::Name;
use flotilla_registry::{
    Refusal, Repository,
    document::{DocumentId, Family, RegistryPolicy},
    policy::{Kind, Policy},
};
use flotilla_runtime::Published;
use flotilla_state::{Op, Outcome, View};

use crate::{Access, AccessParts, Permit, ServiceError, access::V1_SCOPE_ACTIONS, proposer::Proposer};

/// Maximum attempts to change the registry policy while it is being changed concurrently.
const MAX_ATTEMPTS: usize = 4;

pub struct PolicyTexts {
    view: Published<View>,
    access: Arc<Access>,
    proposer: Proposer,
}

impl PolicyTexts {
    pub fn new(parts: &AccessParts, access: Arc<Access>, proposer: Proposer) -> Self {
        Self { view: parts.view.clone(), access, proposer }
    }

    /// Sets a repository's policy. The API layer has already validated `text`.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` if the repository does not exist.
    /// - `Invalid` if the new policy would prevent the caller from changing the policy again. `force` skips this check.
    pub async fn set(
        &self,
        permit: Permit<'_>,
        name: &Name,
        text: String,
        force: bool,
    ) -> Result<Repository, ServiceError> {
        let mut repository = self.proposer.find_repository(&self.view, name).await?;
        repository.settings.policy = Some(text.clone());
        if !force && self.access.would_lock_out(permit, &repository)? {
            let why = "The policy would keep you from setting another one; force it if that is what you want";
            return Err(ServiceError::Invalid { member: "PolicyText", why: why.to_owned() });
        }
        self.put(permit, name, Some(text)).await
    }

    /// Returns the text of a repository's policy.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist, or `Refused(NoRepositoryPolicy)` if it has no policy.
    pub async fn get(&self, _: Permit<'_>, name: &Name) -> Result<String, ServiceError> {
        let mut repository = self.proposer.find_repository(&self.view, name).await?;
        if repository.settings.policy.is_none() {
            self.proposer.barrier().await?;
            repository = self.proposer.find_repository(&self.view, name).await?;
        }
        Ok(repository.settings.policy.ok_or_else(|| Refusal::NoRepositoryPolicy(name.clone()))?)
    }

    /// Deletes a repository's policy and returns its text.
    ///
    /// # Errors
    /// As [`PolicyTexts::get`].
    pub async fn delete(&self, permit: Permit<'_>, name: &Name) -> Result<String, ServiceError> {
        let before = self.put(permit, name, None).await?;
        before.settings.policy.ok_or(ServiceError::Unexpected("deleting a policy"))
    }

    async fn put(&self, permit: Permit<'_>, name: &Name, policy: Option<String>) -> Result<Repository, ServiceError> {
        match self.proposer.propose(permit, Op::PutRepositoryPolicy { name: name.clone(), policy }).await? {
            Outcome::Repository(repository) => Ok(*repository),
            _ => Err(ServiceError::Unexpected("PutRepositoryPolicy")),
        }
    }

    /// Sets the registry policy.
    ///
    /// # Errors
    /// `Invalid` if the text is not a valid policy, or uses actions outside the account's `REGISTRY_POLICY_SCOPE`.
    pub async fn put_registry(&self, permit: Permit<'_>, text: String) -> Result<(), ServiceError> {
        let invalid =
            || ServiceError::Invalid { member: "PolicyText", why: "Invalid registry policy provided".to_owned() };
        let policy = Policy::parse(&text, Kind::Registry).map_err(|_| invalid())?;
        let settings = self.view.load().settings.clone();
        let is_v1_scope = settings.account_settings.get("REGISTRY_POLICY_SCOPE").is_some_and(|scope| scope == "V1");
        let known: Vec<&str> = V1_SCOPE_ACTIONS.into_iter().chain(["ecr:*"]).collect();
        if is_v1_scope && !policy.uses_only_actions(&known) {
            return Err(invalid());
        }
        for _ in 0..MAX_ATTEMPTS {
            let document = Box::new(RegistryPolicy { text: text.clone() }.into());
            let op = Op::PutDocument { expect_revision: self.revision(), document };
            match self.proposer.propose(permit, op).await {
                // A concurrent change came first. Retry, so that the last write wins.
                Err(ServiceError::Refused(Refusal::Moved | Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {
                    self.proposer.barrier().await?;
                }
                done => return done.map(|_| ()),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Returns the text of the registry policy.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if none is set.
    pub async fn registry(&self, _: Permit<'_>) -> Result<String, ServiceError> {
        let text = || self.view.load().documents.only::<RegistryPolicy>().map(|policy| policy.text.clone());
        if let Some(text) = text() {
            return Ok(text);
        }
        self.proposer.barrier().await?;
        Ok(text().ok_or_else(|| Refusal::NoDocument(id()))?)
    }

    /// Deletes the registry policy and returns its text.
    ///
    /// # Errors
    /// As [`PolicyTexts::registry`].
    pub async fn delete_registry(&self, permit: Permit<'_>) -> Result<String, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            let text = self.registry(permit).await?;
            let op = Op::DeleteDocument { id: id(), expect_revision: self.revision() };
            match self.proposer.propose(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved)) => self.proposer.barrier().await.map(|_| ())?,
                done => return done.map(|_| text),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Returns the revision of the registry policy, or 0 if there is none.
    fn revision(&self) -> u64 {
        self.view.load().documents.record(&id()).map_or(0, |record| record.revision)
    }
}

fn id() -> DocumentId {
    DocumentId { family: Family::RegistryPolicy, name: String::new() }
}
