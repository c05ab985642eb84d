//! Users, roles and managed policies.

use std::time::Duration;

use flotilla_registry::{
    Refusal,
    access::PrincipalArn,
    document::{DocumentId, DocumentType, ManagedPolicy, PolicyVersion, Role, User},
    policy::managed,
};

use super::{
    DocumentEntry, Principals,
    attachments::{check_no_policies, no_policy},
};
use crate::{Permit, ServiceError};

/// Maximum number of versions of a managed policy, as in AWS. At the limit, a version must be deleted before another is
/// added.
const VERSIONS_MAX: usize = 5;

/// A change to a role. Fields that are `None` stay unchanged.
#[derive(Clone, Debug, Default)]
pub struct RoleUpdate {
    pub description: Option<String>,
    pub max_session: Option<Duration>,
    /// The trust policy, which says who may assume the role.
    pub trust: Option<String>,
}

impl Principals {
    /// Returns a user, role or policy from this node's copy of the state. It does not catch up with the leader, so a
    /// very recent change may be missing.
    pub fn get_local<T: DocumentType + Clone>(&self, name: &str) -> Option<T> {
        self.view.load().documents.get::<T>(name).cloned()
    }

    /// Creates a user with a new unique id.
    ///
    /// # Errors
    /// - `Refused(DocumentExists)` if a user has this name.
    /// - `Refused(RobotExists)` if a robot has this name.
    /// - `Refused(Limit)` if the maximum number of users is reached.
    pub async fn create_user(&self, permit: Permit<'_>, user: User) -> Result<DocumentEntry<User>, ServiceError> {
        let user = User { id: self.unique_id("AIDA"), ..user };
        self.documents.create(permit, user).await
    }

    /// Deletes a user.
    ///
    /// # Errors
    /// - `Refused(NoDocument)` if the user does not exist.
    /// - `Refused(InUse)` if the user still has keys or policies.
    pub async fn delete_user(&self, permit: Permit<'_>, name: &str) -> Result<(), ServiceError> {
        self.documents.delete(permit, name, check_no_policies::<User>).await
    }

    /// Creates a role and gives it a unique id.
    ///
    /// # Errors
    /// `Refused(DocumentExists)` if the name is taken, and `Refused(Limit)` if there are too many roles.
    pub async fn create_role(&self, permit: Permit<'_>, role: Role) -> Result<DocumentEntry<Role>, ServiceError> {
        let role = Role { id: self.unique_id("AROA"), ..role };
        self.documents.create(permit, role).await
    }

    /// Changes a role's description, maximum session duration or trust policy.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the role does not exist. `Refused(Limit)` if the role would become too large to store.
    pub async fn update_role(
        &self,
        permit: Permit<'_>,
        name: &str,
        update: RoleUpdate,
    ) -> Result<DocumentEntry<Role>, ServiceError> {
        let change = |role: &mut Role| {
            if let Some(description) = &update.description {
                role.description = Some(description.clone()).filter(|text| !text.is_empty());
            }
            role.max_session = update.max_session.unwrap_or(role.max_session);
            if let Some(trust) = &update.trust {
                role.trust.clone_from(trust);
            }
            Ok(())
        };
        self.documents.change(permit, name, change).await
    }

    /// Deletes a role, which ends its sessions.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the role does not exist. `Refused(InUse)` if it still has policies.
    pub async fn delete_role(&self, permit: Permit<'_>, name: &str) -> Result<(), ServiceError> {
        self.documents.delete(permit, name, check_no_policies::<Role>).await
    }

    /// Deletes a role together with the policies that it has in `role`.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the role does not exist. `Refused(Moved)` if it has other policies by now.
    pub async fn delete_role_with_policies(&self, permit: Permit<'_>, role: &Role) -> Result<(), ServiceError> {
        let check = |stored: &Role| if stored.policies == role.policies { Ok(()) } else { Err(Refusal::Moved.into()) };
        self.documents.delete(permit, &role.name, check).await
    }

    /// Creates a managed policy with `text` as its first version.
    ///
    /// # Errors
    /// `Refused(DocumentExists)` if the name is taken. `Refused(Limit)` if the policy is too large, or there are too
    /// many policies.
    pub async fn create_policy(
        &self,
        permit: Permit<'_>,
        policy: ManagedPolicy,
        text: String,
    ) -> Result<DocumentEntry<ManagedPolicy>, ServiceError> {
        let first = PolicyVersion { number: 1, text, created_at: self.clock.now() };
        let id = self.unique_id("ANPA");
        let policy = ManagedPolicy { id, versions: vec![first], default_version: 1, last_version: 1, ..policy };
        self.documents.create(permit, policy).await
    }

    /// Looks up a managed policy by its full ARN. AWS's built-in policies are not included.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if this cluster has no policy with that ARN.
    pub async fn policy(&self, _: Permit<'_>, arn: &str) -> Result<DocumentEntry<ManagedPolicy>, ServiceError> {
        self.own_policy(arn).await
    }

    /// Returns a managed policy together with its version `number`.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the policy or the version does not exist.
    pub async fn policy_version(
        &self,
        _: Permit<'_>,
        arn: &str,
        number: u32,
    ) -> Result<(ManagedPolicy, PolicyVersion), ServiceError> {
        let policy = self.own_policy(arn).await?.value;
        let version = version(&policy, number)?.clone();
        Ok((policy, version))
    }

    /// Returns the number of users and roles to which the policy is attached.
    pub fn attachments(&self, arn: &str) -> usize {
        let view = self.view.load();
        let users = view.documents.all::<User>().filter(|(_, user)| user.policies.attached.contains(arn));
        let roles = view.documents.all::<Role>().filter(|(_, role)| role.policies.attached.contains(arn));
        users.count() + roles.count()
    }

    /// Adds a version to a managed policy, and makes it the default if `is_default` is set.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the policy does not exist. `Refused(Limit)` if it already has the maximum number of
    /// versions.
    pub async fn add_version(
        &self,
        permit: Permit<'_>,
        arn: &str,
        text: &str,
        is_default: bool,
    ) -> Result<(ManagedPolicy, PolicyVersion), ServiceError> {
        let created_at = self.clock.now();
        let add = |policy: &mut ManagedPolicy| {
            if policy.versions.len() >= VERSIONS_MAX {
                return Err(Refusal::Limit { what: "versions of a policy".into(), limit: VERSIONS_MAX as u64 }.into());
            }
            policy.last_version += 1;
            let number = policy.last_version;
            policy.versions.push(PolicyVersion { number, text: text.to_owned(), created_at });
            if is_default {
                policy.default_version = number;
            }
            Ok(())
        };
        let policy = self.change_policy(permit, arn, add).await?;
        let version = policy.versions.last().cloned().ok_or(ServiceError::Unexpected("adding a policy version"))?;
        Ok((policy, version))
    }

    /// Makes version `number` the default version of a managed policy.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the policy or the version does not exist.
    pub async fn set_default_version(&self, permit: Permit<'_>, arn: &str, number: u32) -> Result<(), ServiceError> {
        let set = |policy: &mut ManagedPolicy| {
            policy.default_version = version(policy, number)?.number;
            Ok(())
        };
        self.change_policy(permit, arn, set).await.map(drop)
    }

    /// Deletes one version of a managed policy.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if the policy or the version does not exist. `Refused(InUse)` if it is the default
    /// version.
    pub async fn delete_version(&self, permit: Permit<'_>, arn: &str, number: u32) -> Result<(), ServiceError> {
        let delete = |policy: &mut ManagedPolicy| {
            version(policy, number)?;
            if policy.default_version == number {
                let what = DocumentId::of::<ManagedPolicy>(policy.name());
                return Err(Refusal::InUse { what, by: format!("v{number} is its default version") }.into());
            }
            policy.versions.retain(|version| version.number != number);
            Ok(())
        };
        self.change_policy(permit, arn, delete).await.map(drop)
    }

    /// # Errors
    /// `Refused(NoDocument)` if the policy does not exist. `Refused(InUse)` if it is attached, or has versions other
    /// than the default.
    pub async fn delete_policy(&self, permit: Permit<'_>, arn: &str) -> Result<(), ServiceError> {
        let name = self.own_policy(arn).await?.value.name;
        let check = |policy: &ManagedPolicy| match policy.versions.len() {
            0 | 1 => Ok(()),
            _ => {
                let (what, by) = (DocumentId::of::<ManagedPolicy>(policy.name()), "delete its other versions first");
                Err(Refusal::InUse { what, by: by.to_owned() }.into())
            }
        };
        self.documents.delete(permit, &name, check).await
    }

    async fn change_policy(
        &self,
        permit: Permit<'_>,
        arn: &str,
        change: impl Fn(&mut ManagedPolicy) -> Result<(), ServiceError> + Send + Sync,
    ) -> Result<ManagedPolicy, ServiceError> {
        let name = self.own_policy(arn).await?.value.name;
        Ok(self.documents.change(permit, &name, change).await?.value)
    }

    pub(super) async fn own_policy(&self, arn: &str) -> Result<DocumentEntry<ManagedPolicy>, ServiceError> {
        let name = ManagedPolicy::name_in(arn).ok_or_else(|| no_policy(arn))?;
        let entry = self.documents.find::<ManagedPolicy>(name).await?;
        let arn_matches = entry.value.arn(&self.account_id()) == arn;
        if arn_matches { Ok(entry) } else { Err(no_policy(arn)) }
    }

    /// Checks that `arn` names a policy that can be attached to a user or role.
    ///
    /// # Errors
    /// `Refused(NoDocument)` unless it is one of this cluster's policies or a supported AWS-managed policy.
    pub(super) async fn check_attachable(&self, arn: &str) -> Result<(), ServiceError> {
        match managed::text(arn) {
            Some(_) => Ok(()),
            None => self.own_policy(arn).await.map(drop),
        }
    }

    /// Resolves an IAM user name to the ARN of the user or robot with that name.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if no user or robot has that name.
    pub async fn user_principal(&self, _: Permit<'_>, name: &str) -> Result<PrincipalArn, ServiceError> {
        let account_id = self.account_id();
        match self.documents.find::<User>(name).await {
            Ok(user) => Ok(PrincipalArn(user.value.arn(&account_id))),
            Err(error) => match self.view.load().tables().robot(name)? {
                Some(robot) => Ok(PrincipalArn::user(&account_id, &robot.name)),
                None => Err(error),
            },
        }
    }
}

fn version(policy: &ManagedPolicy, number: u32) -> Result<&PolicyVersion, ServiceError> {
    let found = policy.versions.iter().find(|version| version.number == number);
    found.ok_or_else(|| no_policy(&format!("{} v{number}", policy.name)))
}
