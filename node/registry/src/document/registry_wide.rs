//! Registry-wide configuration: the registry policy, replication, scanning, signing and pull time exclusions.

use serde::{Deserialize, Serialize};

use crate::{Glob, access::PrincipalArn};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryPolicy {
    /// The policy text, exactly as sent.
    pub text: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    pub rules: Vec<ReplicationRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationRule {
    pub destinations: Vec<Destination>,
    /// The rule's filters as they are stored. Use [`ReplicationRule::filters`] to read them.
    pub prefixes: Vec<String>,
    /// Whether deletions follow to the rule's remotes.
    ///
    /// All regions share their repositories, so a deletion always affects them all. For them, `true` makes a deletion
    /// final. Otherwise a deleted image can be restored for a while.
    pub delete_replication: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Destination {
    pub region: String,
    pub account_id: String,
}

impl Destination {
    /// Returns the name under which the state queues images for this destination's remote. No region's name has a
    /// slash.
    pub fn queue_name(&self) -> String {
        format!("{}/{}", self.account_id, self.region)
    }

    /// Returns the destination of a remote's queue, or `None` for the name of a region.
    pub fn from_queue_name(name: &str) -> Option<Self> {
        let (account_id, region) = name.split_once('/')?;
        Some(Self { region: region.to_owned(), account_id: account_id.to_owned() })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scanning {
    pub scan_type: ScanType,
    pub rules: Vec<ScanRule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanType {
    #[default]
    Basic,
    Enhanced,
}

impl ScanType {
    pub const ALL: [Self; 2] = [Self::Basic, Self::Enhanced];
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanRule {
    pub frequency: ScanFrequency,
    /// Repository filters. One without `*` matches any substring of the name; one with `*` must match the entire name.
    pub filters: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanFrequency {
    OnPush,
    Continuous,
    Manual,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signing {
    pub rules: Vec<SigningRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningRule {
    pub profile_arn: String,
    /// Patterns that must match the entire repository name; empty means all repositories.
    pub filters: Vec<Glob>,
}

/// A principal whose pulls do not update an image's last pull time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullTimeExclusion {
    pub principal: PrincipalArn,
}
