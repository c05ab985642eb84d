//! The operation that evaluates the policies for a hypothetical request.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Evaluates a request as if the principal had sent it, and reports which statement of which policy decided.
    /// Changes nothing.
    Flotilla::SimulatePolicy(SimulatePolicyInput) -> SimulatePolicyOutput, check = check_simulate
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SimulatePolicyInput {
    /// The principal to simulate: an ARN, the name of a user or robot, `root` or `anonymous`. Defaults to the caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    /// The action to simulate, such as `ecr:BatchGetImage`.
    pub action: String,
    /// The ARN or name of a repository, the ARN of a secret, or `*` (the default).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// The client's IP address. Defaults to the node's own machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SimulatePolicyOutput {
    pub decision: PolicyDecision,
    pub principal_arn: String,
    pub action: String,
    pub resource: String,
    /// The policy that contains the deciding statement; absent if no statement decided.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deciding_policy: Option<String>,
    /// The `Sid` of the deciding statement, or its position, such as `#1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deciding_statement: Option<String>,
    /// A human-readable explanation of the decision.
    pub reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum PolicyDecision {
    Allowed,
    /// A statement denies the request.
    ExplicitDeny,
    /// No statement allows the request.
    #[default]
    ImplicitDeny,
}

fn check_simulate(input: &SimulatePolicyInput) -> Checked {
    validate::required("action", &input.action)?;
    validate::length("action", &input.action, 3, 128)?;
    for (member, value) in [("principal", &input.principal), ("resource", &input.resource)] {
        if let Some(value) = value {
            validate::length(member, value, 1, 2048)?;
        }
    }
    match &input.source_ip {
        Some(address) if address.parse::<std::net::IpAddr>().is_err() => {
            Err(InvalidParameter::new("sourceIp", "must be an IPv4 or IPv6 address"))
        }
        _ => Ok(()),
    }
}
