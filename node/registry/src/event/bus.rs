//! The EventBridge resources that lead events to webhooks. A rule selects events and lists its targets. Each target is
//! an API destination, which has a URL and takes its credential from a connection.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Encrypted;

/// The label with which the credentials of connections are encrypted.
pub const CONNECTION_PURPOSE: &str = "event-connection";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusRule {
    pub name: String,
    pub description: Option<String>,
    /// The event pattern, exactly as sent.
    pub pattern: String,
    pub enabled: bool,
    pub role_arn: Option<String>,
    pub tags: BTreeMap<String, String>,
    /// The targets by their ids.
    pub targets: BTreeMap<String, BusTarget>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusTarget {
    pub destination_arn: String,
    pub role_arn: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiDestination {
    pub name: String,
    /// The ARN ends in a random id, so a new destination does not receive the events of a deleted one of the same name.
    pub arn: String,
    pub description: Option<String>,
    pub connection_arn: String,
    pub url: String,
    /// Maximum number of deliveries per second, for each target that names this destination.
    pub rate_limit: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub name: String,
    pub arn: String,
    pub description: Option<String>,
    pub auth: ConnectionAuth,
    /// The value of the header that authenticates a delivery, encrypted under [`CONNECTION_PURPOSE`].
    pub header_value: Encrypted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConnectionAuth {
    Basic { username: String },
    ApiKey { header: String },
}

impl BusRule {
    /// Returns the name under which the deliveries to one target are tracked. An event rule cannot have that name,
    /// because it contains a slash.
    pub fn subscription_name(&self, target_id: &str) -> String {
        format!("{}/{target_id}", self.name)
    }
}

impl ConnectionAuth {
    pub fn header(&self) -> &str {
        match self {
            Self::Basic { .. } => "authorization",
            Self::ApiKey { header } => header,
        }
    }
}

/// Returns the name in the ARN of an API destination or a connection, which ends in `/NAME/ID`.
pub fn name_in_arn(arn: &str) -> &str {
    arn.split('/').nth(1).unwrap_or_default()
}
