//! Remotes: the other registries to which replication rules send images.

use serde::{Deserialize, Serialize};

use super::{Destination, Documents, Requester};

/// Another registry that stands for a destination of replication rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remote {
    pub name: String,
    /// The registry's canonical host, as in a cache rule.
    pub host: String,
    /// The account and region by which a replication rule names the registry. No two remotes have the same.
    pub destination: Destination,
    /// The path below which the repositories are stored there, such as a Harbor project.
    pub prefix: Option<String>,
    pub login: Login,
    pub by: Requester,
}

/// The way in which a job signs in to another registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Login {
    Anonymous,
    /// The ARN of a secret.
    Secret(String),
    /// The ARN of a role at AWS.
    Role(String),
}

/// The caller who last set replication rules that name another account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationAuthor {
    pub by: Requester,
}

impl Documents {
    pub fn remote_for(&self, destination: &Destination) -> Option<&Remote> {
        self.all::<Remote>().map(|(_, remote)| remote).find(|remote| remote.destination == *destination)
    }
}
