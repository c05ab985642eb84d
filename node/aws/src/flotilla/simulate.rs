//! The operation that evaluates the policies for a hypothetical request.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Evaluates a request as if the principal had sent it, and reports which statement of which policy decided.
    /// Changes nothing.
    Flotilla::SimulatePolicy(SimulatePolicyInput) -> SimulatePolicyOutput, check = check_simulate
);
operation!(
    /// Finds the parts of a policy that cannot have their intended effect. Changes nothing.
    Flotilla::ReviewPolicy(ReviewPolicyInput) -> ReviewPolicyOutput
);

shapes! {
    ReviewPolicyInput {
        /// The policy document, as JSON text.
        policy: String,
    }

    ReviewPolicyOutput {
        warnings: Vec<String>,
    }

    SimulatePolicyInput {
        + /// The principal to simulate: an ARN, the name of a user or robot, `root` or `anonymous`. Defaults to the
        /// caller.
        principal: String,
        /// The action to simulate, such as `ecr:BatchGetImage`.
        action: String,
        + /// The ARN or name of the resource, or `*` (the default).
        resource: String,
        + /// The client's IP address. Defaults to the node's own machine.
        source_ip: String,
    }

    SimulatePolicyOutput {
        decision: PolicyDecision,
        principal_arn: String,
        action: String,
        resource: String,
        + /// The policy that contains the deciding statement; absent if no statement decided.
        deciding_policy: String,
        + /// The `Sid` of the deciding statement, or its position, such as `#1`.
        deciding_statement: String,
        /// A human-readable explanation of the decision.
        reason: String,
        + /// A suggested fix.
        hint: String,
    }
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

crate::shape::leaves!(PolicyDecision);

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
