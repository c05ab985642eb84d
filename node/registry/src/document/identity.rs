//! IAM users, roles and managed policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::Timestamp;
use serde::{Deserialize, Serialize};

/// The inline and attached policies of a user or a role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityPolicies {
    /// The texts of the inline policies as sent, by name.
    pub inline: BTreeMap<String, String>,
    /// ARNs of the attached managed policies, whether AWS or this account defines them. A policy cannot be deleted
    /// while it is attached.
    pub attached: BTreeSet<String>,
}

/// An IAM user, `arn:aws:iam::<account>:user<path><name>`. Its access keys are stored separately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    /// The IAM path, such as `/` or `/teams/a/`.
    pub path: String,
    /// The unique id, `AIDA…`. A recreated user gets a new one.
    pub id: String,
    pub policies: IdentityPolicies,
    pub tags: BTreeMap<String, String>,
}

/// An IAM role, `arn:aws:iam::<account>:role<path><name>`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    pub name: String,
    pub path: String,
    /// The unique id, `AROA…`.
    pub id: String,
    pub description: Option<String>,
    /// The maximum duration of a session.
    pub max_session: Duration,
    /// The trust policy, which says which principals may assume the role.
    pub trust: String,
    pub policies: IdentityPolicies,
    pub tags: BTreeMap<String, String>,
}

/// A managed policy, `arn:aws:iam::<account>:policy<path><name>`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagedPolicy {
    pub name: String,
    pub path: String,
    /// The unique id, `ANPA…`.
    pub id: String,
    pub description: Option<String>,
    /// The policy's versions, oldest first. At most five, as in AWS.
    pub versions: Vec<PolicyVersion>,
    /// The number of the version in effect.
    pub default_version: u32,
    /// The number of the most recently created version.
    pub last_version: u32,
    pub tags: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyVersion {
    pub number: u32,
    pub text: String,
    pub created_at: Timestamp,
}

impl User {
    pub fn arn(&self, account_id: &str) -> String {
        format!("arn:aws:iam::{account_id}:user{}{}", self.path, self.name)
    }
}

impl Role {
    pub fn arn(&self, account_id: &str) -> String {
        format!("arn:aws:iam::{account_id}:role{}{}", self.path, self.name)
    }
}

impl ManagedPolicy {
    pub fn arn(&self, account_id: &str) -> String {
        format!("arn:aws:iam::{account_id}:policy{}{}", self.path, self.name)
    }

    /// Extracts the policy's name from a policy ARN, whichever account the ARN names. Returns `None` if `arn` is not a
    /// policy ARN, or names one of AWS's built-in policies.
    pub fn name_in(arn: &str) -> Option<&str> {
        let (account_id, path_and_name) = arn.strip_prefix("arn:aws:iam::")?.split_once(":policy/")?;
        let name = path_and_name.rsplit('/').next()?;
        (account_id != "aws" && !name.is_empty()).then_some(name)
    }

    /// Returns the text of the default version.
    pub fn text(&self) -> Option<&str> {
        let default = self.versions.iter().find(|version| version.number == self.default_version);
        default.map(|version| version.text.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_policy_is_the_last_segment_of_its_arn() {
        let policy = ManagedPolicy { name: "pull".into(), path: "/teams/a/".into(), ..ManagedPolicy::default() };
        assert_eq!(ManagedPolicy::name_in(&policy.arn("000000000000")), Some("pull"));
        for other in ["arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryReadOnly", "arn:aws:iam::0:role/a", "pull"] {
            assert_eq!(ManagedPolicy::name_in(other), None, "{other}");
        }
    }
}
