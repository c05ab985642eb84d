//! Refuses the policies that could not have their effect, and warns of doubtful ones.

mod names;

use flotilla_aws::{
    ErrorCode, Service,
    flotilla::{ReviewPolicy, ReviewPolicyInput, ReviewPolicyOutput},
    validate::InvalidParameter,
};
use flotilla_base::causes;
use flotilla_registry::{
    access::{Action, Resource},
    policy::{IdleActions, Kind, Policy},
};

use super::{AwsError, Call, Failure, Handle, OpenTo, Row, TABLE};

/// The reports that leave a repository out if their action is denied on it.
const REPORTS: &str = "DescribeMigrations DescribeReplication DescribeReplicationBackfillResults DescribeWarmings \
    ExplainImage GetMetricData GetMetricStatistics GetRecoveryStatus GetStatus GetUpgradeStatus ListAuditRecords \
    ListBlockedImages ListEvents ListMetrics ListMigrationNotes ListRollouts ListScanGates";
/// The operations whose optional members name resources.
const NARROWED: &str =
    "BatchGetRepositoryScanningConfiguration DescribeRepositories DescribeUsage ListPulls ValidateResourcePolicy";

impl Row {
    /// Returns whether this operation is always checked on the resource `*`.
    pub(super) fn takes_no_resource(&self) -> bool {
        self.open_to == OpenTo::Permitted
            && !NARROWED.split(' ').any(|name| name == self.name)
            && self.demand_for(b"{}").is_some_and(|it| matches!(it.resource, Resource::Registry | Resource::Cluster))
    }

    fn has_own_permission(&self) -> bool {
        self.open_to == OpenTo::Permitted || self.service == Service::Sts || self.name == "WarmImage"
    }
}

/// Checks a policy that is about to be stored.
///
/// # Errors
/// Fails with `MalformedPolicyDocument` if it is invalid, or could not have its effect.
pub(super) fn check_policy(text: &str, kind: Kind) -> Result<Policy, AwsError> {
    let parsed = Policy::parse(text, kind).map_err(|error| causes(&error));
    let checked = parsed.and_then(|policy| check_effect(&policy).map(|()| policy));
    checked.map_err(|why| AwsError::new(ErrorCode::MALFORMED_POLICY_DOCUMENT, why))
}

/// Checks that no statement of a valid policy is bound to do nothing.
///
/// # Errors
/// Returns the reason.
pub(super) fn check_effect(policy: &Policy) -> Result<(), String> {
    let idle = idle_actions(policy).iter().find(|idle| idle.is_whole_deny).map(describe);
    let unchecked = TABLE.iter().find(|it| !it.has_own_permission() && policy.denies_by_name(it.action.0));
    let unchecked = unchecked.map(|row| match row.open_to {
        OpenTo::HoldersOf(other) => format!("{} has no permission of its own: deny {}", row.action.0, other.0),
        _ => format!("{} has no permission of its own, and cannot be denied", row.action.0),
    });
    policy.refusal().or(idle).or(unchecked).map_or(Ok(()), Err)
}

fn idle_actions<'a>(policy: &'a Policy) -> Vec<IdleActions<'a>> {
    let named = TABLE.iter().filter(|row| row.action.0.ends_with(row.name) && policy.names(row.action.0));
    let named = named.filter(|row| !REPORTS.split(' ').any(|name| name == row.name));
    let global = named.filter(|row| row.takes_no_resource());
    let is_deniable =
        |row: &&Row| row.demand_for(br#"{"repositoryName": "any"}"#).is_some_and(|it| it.involves_repository());
    let deniable = Vec::from_iter(global.clone().filter(is_deniable).map(|row| row.action.0));
    policy.idle_actions(&Vec::from_iter(global.map(|row| row.action.0)), &deniable)
}

fn describe(IdleActions { statement, actions, .. }: &IdleActions<'_>) -> String {
    format!("statement '{statement}' has no effect on {}, for which the resource must be *", actions.join(", "))
}

impl Handle for ReviewPolicy {
    const ACTION: Action = Action("flotilla:ReviewPolicy");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &ReviewPolicyInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ReviewPolicyInput) -> Result<ReviewPolicyOutput, Failure> {
        // Every policy with principals is also valid as a key's.
        let policy = Policy::parse(&input.policy, Kind::Identity).or_else(|_| Policy::parse(&input.policy, Kind::Key));
        let policy = policy.map_err(|error| InvalidParameter::new("policy", causes(&error)))?;
        let mut warnings = policy.warnings();
        warnings.extend(idle_actions(&policy).iter().map(describe));
        warnings.extend(call.services().sessions.trust_warnings(call.permit, &policy));
        warnings.extend(names::warnings(call, &input.policy));
        Ok(ReviewPolicyOutput { warnings })
    }
}
