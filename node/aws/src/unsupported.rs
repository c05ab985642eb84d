//! Refuses the members of AWS's inputs that the server cannot act on. The shapes lack them and decoding would drop
//! them, so the raw request is checked: a caller must not believe that a setting is in force when it is not.
//!
//! The model tests fail for a member of AWS's models that is not in a shape, here, or in their list of ignored ones.

use serde_json::Value;

use crate::{
    Service::{self, Ecr, Events, Signer},
    validate::{Checked, InvalidParameter},
};

/// Returns the refused members of an operation's input, as paths such as `Targets.Input`.
pub(crate) fn members(service: Service, operation: &str) -> &'static [&'static str] {
    match (service, operation) {
        (Ecr, "CreatePullThroughCacheRule" | "UpdatePullThroughCacheRule") => &["upstreamRoleArn"],
        (Events, "CreateConnection" | "UpdateConnection") => {
            &["InvocationConnectivityParameters", "KmsKeyIdentifier", "AuthParameters.InvocationHttpParameters"]
        }
        (Events, "PutRule") => &["ScheduleExpression"],
        (Events, "PutTargets") => &[
            "Targets.Input",
            "Targets.InputPath",
            "Targets.InputTransformer",
            "Targets.HttpParameters",
            "Targets.DeadLetterConfig",
            "Targets.RetryPolicy",
        ],
        (Signer, "PutSigningProfile") => &["signingMaterial", "overrides", "signingParameters"],
        _ => &[],
    }
}

/// Refuses the first unsupported member of a request. An empty value passes, because Terraform sends some unasked.
pub(crate) fn check(service: Service, operation: &str, input: &Value) -> Checked {
    match members(service, operation).iter().find(|path| is_given(input, path)) {
        Some(path) => Err(InvalidParameter::new(*path, "is not supported here")),
        None => Ok(()),
    }
}

/// Returns whether a value at `path` is not empty. A list on the way stands for each of its items.
fn is_given(value: &Value, path: &str) -> bool {
    match (value, path.split_once('.')) {
        (Value::Array(items), _) => items.iter().any(|item| is_given(item, path)),
        (_, Some((parent, rest))) => is_given(&value[parent], rest),
        (_, None) => !is_empty(&value[path]),
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Object(members) => members.values().all(is_empty),
        Value::Array(items) => items.is_empty(),
        value => value.is_null() || value == "",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_member_is_refused_unless_it_is_empty() {
        let targets = |target: Value| json!({"Targets": [{"Id": "a"}, target]});
        for (service, operation, input, member) in [
            (Ecr, "UpdatePullThroughCacheRule", json!({"upstreamRoleArn": "arn"}), Some("upstreamRoleArn")),
            (Ecr, "UpdatePullThroughCacheRule", json!({"upstreamRoleArn": ""}), None),
            (Events, "PutTargets", targets(json!({"RetryPolicy": {"Attempts": 0}})), Some("Targets.RetryPolicy")),
            (Events, "PutTargets", targets(json!({"HttpParameters": {"Headers": {}, "Paths": []}})), None),
        ] {
            let refused = check(service, operation, &input).err().map(|refused| refused.member);
            assert_eq!(refused.as_deref(), member, "{input}");
        }
    }
}
