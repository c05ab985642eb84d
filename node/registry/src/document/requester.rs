use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::access::PrincipalArn;

/// The caller who set up a background job, with the details that policy conditions can test. The job works with this
/// caller's current permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requester {
    pub principal: PrincipalArn,
    pub session_policy: Option<String>,
    pub source_ip: Option<IpAddr>,
    pub private: bool,
    pub region: Option<String>,
}
