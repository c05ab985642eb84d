//! Decides which repositories a report about the whole registry may name, such as the events or the audit log.
//!
//! The permission for such a report covers all repositories, except those that a policy explicitly denies the reader.

use flotilla_base::RequestId;
use flotilla_oci::Name;
use flotilla_registry::{
    access::{Action, PrincipalArn, Resource},
    policy::NO_KEYS,
};
use ipnet::IpNet;

use super::{
    Access, Authorizer, PolicyEngine,
    authorizer::DESCRIBE_REPOSITORIES,
    decision::{Cause, Denial},
};
use crate::{Caller, Permit, ServiceError};

/// The repositories that one report may name to its reader.
pub struct Visibility<'a> {
    authorizer: Authorizer<'a>,
    /// A Deny of any of these hides a repository.
    actions: [Action; 3],
    /// Whether this is the audit log. It shows who wrote a repository's policy, so that policy hides nothing.
    is_audit_log: bool,
}

impl Access {
    /// Returns the repositories that the report for which the caller has `permit` may name.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn visibility<'a>(&'a self, permit: Permit<'a>) -> Result<Visibility<'a>, ServiceError> {
        Visibility::new(&self.policy_engine, permit)
    }

    /// Returns whether this node lets anonymous callers from one of its allowed networks pull from a repository.
    pub fn is_open_to_anonymous(&self, repository: &Name) -> bool {
        let (config, on) = (self.policy_engine.anonymous(), Resource::Repository(repository.clone()));
        let is_open_to = |network: &IpNet| {
            let caller = Caller::internal(PrincipalArn::anonymous(), RequestId(0));
            self.would_allow(&Caller { source_ip: Some(network.addr()), ..caller }, Action("ecr:BatchGetImage"), &on)
        };
        config.pull && config.networks.iter().any(is_open_to)
    }
}

impl<'a> Visibility<'a> {
    pub fn new(engine: &'a PolicyEngine, permit: Permit<'a>) -> Result<Self, ServiceError> {
        let actions = [DESCRIBE_REPOSITORIES, Action("ecr:DescribeImages"), permit.action()];
        let is_audit_log = permit.action().0 == "flotilla:ListAuditRecords";
        Ok(Self { authorizer: engine.authorizer(permit.caller())?, actions, is_audit_log })
    }

    /// Returns whether the reader is root. Root can lift any Deny, so hiding would protect nothing.
    pub fn shows_all(&self) -> bool {
        self.authorizer.sees_nearly_all()
    }

    /// Returns whether the report may name a repository. The answer is no if the state cannot be read.
    pub fn shows(&self, repository: &Name) -> bool {
        if self.shows_all() {
            return true;
        }
        let on = Resource::Repository(repository.clone());
        let denial = self.authorizer.decide(&self.actions, Cause::Call, &on, &NO_KEYS, |_, decided| {
            let Err(Denial::Statement(deny)) = decided else { return None };
            (!self.is_audit_log || &*deny.policy != "repository policy").then_some(())
        });
        matches!(denial, Ok(None))
    }

    /// Returns whether the report may hold a text of the form `NAME`, `NAME:TAG` or `NAME@DIGEST`. Any other text, such
    /// as a prefix with its slash, names no repository.
    pub fn shows_image(&self, image: &str) -> bool {
        let name = image.split([':', '@']).next().unwrap_or_default();
        name.parse().ok().is_none_or(|name| self.shows(&name))
    }
}
