//! Checks the raw JSON of a request for missing required members. This cannot be done after decoding, where a missing
//! member can look like a valid zero, `false`, or empty list or string. Without this check, a request that omits
//! `rules` would delete all rules.

use serde_json::Value;

use crate::{
    Service,
    validate::{Checked, InvalidParameter},
};

/// Returns the required input members of an operation, as paths such as `tags.Value`.
///
/// That example means: if `tags` is present, it must contain `Value`. Since `tags` is a list, this applies to each of
/// its items.
fn paths(service: Service, operation: &str) -> &'static [&'static str] {
    match (service, operation) {
        (Service::Ecr, _) => of_ecr(operation),
        (Service::Events, "ListTagsForResource" | "TagResource" | "UntagResource") => &["ResourceARN"],
        (Service::Kms, "CreateKey" | "DeleteAlias" | "ListAliases" | "ListKeys") => &[],
        (Service::Kms, "CreateAlias" | "UpdateAlias") => &["TargetKeyId"],
        (Service::Kms, _) => &["KeyId"],
        _ => &[],
    }
}

fn of_ecr(operation: &str) -> &'static [&'static str] {
    match operation {
        "CreateRepository" => &["tags.Value", "encryptionConfiguration.encryptionType"],
        "CreateRepositoryCreationTemplate" | "UpdateRepositoryCreationTemplate" => {
            &["resourceTags.Value", "encryptionConfiguration.encryptionType"]
        }
        "PutReplicationConfiguration" => &[
            "replicationConfiguration.rules",
            "replicationConfiguration.rules.destinations",
            "replicationConfiguration.rules.deleteReplication.enabled",
        ],
        "PutSigningConfiguration" => &["signingConfiguration.rules"],
        "TagResource" => &["tags.Value"],
        "UploadLayerPart" => &["partFirstByte", "partLastByte", "layerPartBlob"],
        _ => &[],
    }
}

pub(crate) fn check(service: Service, operation: &str, input: &Value) -> Checked {
    match paths(service, operation).iter().find(|path| is_missing(input, path)) {
        Some(path) => Err(InvalidParameter::new(*path, "must not be null")),
        None => Ok(()),
    }
}

fn is_missing(value: &Value, path: &str) -> bool {
    match (value, path.split_once('.')) {
        (Value::Array(items), _) => items.iter().any(|item| is_missing(item, path)),
        (_, Some((parent, rest))) => value.get(parent).is_some_and(|parent| is_missing(parent, rest)),
        (_, None) => value.get(path).is_none(),
    }
}
