//! Warns of the names in a policy that can match nothing. They are stored all the same, because a migration or a stack
//! may bring a policy before its principals.

use flotilla_oci::Name;
use serde_json::Value;

use crate::aws::{Call, simulation};

pub(super) fn warnings(call: Call<'_>, policy: &str) -> Vec<String> {
    let (policy, mut found): (Value, _) = (serde_json::from_str(policy).unwrap_or_default(), Vec::new());
    for statement in items(&policy["Statement"]) {
        let principals = texts(&statement["Principal"]["AWS"]).chain(texts(&statement["NotPrincipal"]["AWS"]));
        for arn in principals.filter(|arn| call.services().access.is_unknown_principal(call.permit, arn)) {
            found.push(format!("no user, role or robot has the ARN {arn} yet; its path and case must match"));
        }
        for arn in texts(&statement["Resource"]).filter(|arn| is_impossible(arn)) {
            found.push(format!("no resource can have the ARN {arn}"));
        }
        // Policies from AWS allow many actions that are not served here, which does no harm.
        let denied = texts(&statement["Action"]).filter(|it| statement["Effect"] == "Deny" && !it.contains(['*', '?']));
        for action in denied.filter(|action| simulation::action(action).is_err()) {
            found.push(format!("the denied action {action} does not exist here"));
        }
    }
    found
}

fn is_impossible(arn: &str) -> bool {
    let is_pattern = |text: &str| text.contains(['*', '?', '$']);
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        [_, _, "ecr", _, "", _] => true,
        [_, _, "sts", _, _, resource] => resource.starts_with("role/"),
        [.., resource] if is_pattern(resource) || arn.contains('$') => false,
        [_, _, "ecr", _, _, resource] => {
            resource.strip_prefix("repository/").is_none_or(|it| it.parse::<Name>().is_err())
        }
        [_, _, "secretsmanager", _, _, resource] => {
            resource.rsplit_once('-').is_none_or(|(_, suffix)| suffix.len() != 6)
        }
        _ => false,
    }
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn texts(value: &Value) -> impl Iterator<Item = &str> {
    items(value).iter().filter_map(Value::as_str)
}
