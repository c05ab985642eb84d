//! Checks the shapes against AWS's own model. `model.json` is an extract of botocore's
//! `secretsmanager/2017-10-17/service-2.json`.

use super::*;
use crate::{
    json,
    model::{assert_operations, refusal},
};

#[test]
fn operations_match_the_model() {
    assert_operations! {
        SecretsManager;
        CreateSecret, DeleteResourcePolicy, DeleteSecret, DescribeSecret, GetResourcePolicy, GetSecretValue,
        ListSecretVersionIds, ListSecrets, PutResourcePolicy, PutSecretValue, RestoreSecret, TagResource, UntagResource,
        UpdateSecret, UpdateSecretVersionStage, ValidateResourcePolicy,
    }
}

#[test]
fn inputs_are_checked_against_their_constraints() {
    let name = |rest: &str| refusal::<CreateSecret>(&format!(r#"{{"Name": "{rest}"}}"#));
    assert_eq!(name("ecr-pullthroughcache/hub"), None);
    for bad in ["hub", "ecr-pullthroughcache/", "ecr-pullthroughcache/a b", "ecr-pullthroughcache/a:b", ""] {
        assert_eq!(name(bad).as_deref(), Some("Name"), "{bad}");
    }
    assert_eq!(name(&format!("ecr-pullthroughcache/{}", "a".repeat(512))).as_deref(), Some("Name"));

    let create = |more: &str| refusal::<CreateSecret>(&format!(r#"{{"Name": "ecr-pullthroughcache/a", {more}}}"#));
    for (more, member) in [
        (r#""SecretString": "x""#, None),
        (r#""SecretString": """#, Some("SecretString")),
        (r#""SecretString": "x", "SecretBinary": "eA==""#, Some("SecretBinary")),
        (r#""ClientRequestToken": "short""#, Some("ClientRequestToken")),
        (r#""Tags": [{"Key": "a", "Value": ""}, {"Key": "a", "Value": "x"}]"#, Some("Tags")),
        (r#""Tags": [{"Key": "aws:a", "Value": ""}]"#, Some("Tags")),
        (r#""AddReplicaRegions": []"#, None),
        (r#""AddReplicaRegions": [{"Region": "eu-west-1"}]"#, Some("AddReplicaRegions")),
    ] {
        assert_eq!(create(more).as_deref(), member, "{more}");
    }
    let long = "x".repeat(65_537);
    assert_eq!(create(&format!(r#""SecretString": "{long}""#)).as_deref(), Some("SecretString"));

    let delete = |more: &str| refusal::<DeleteSecret>(&format!(r#"{{"SecretId": "a"{more}}}"#));
    assert_eq!(delete(""), None);
    assert_eq!(delete(r#", "RecoveryWindowInDays": 7"#), None);
    for bad in ["6", "31", r#"7, "ForceDeleteWithoutRecovery": true"#] {
        assert!(delete(&format!(r#", "RecoveryWindowInDays": {bad}"#)).is_some(), "{bad}");
    }
    let list = refusal::<ListSecrets>(r#"{"Filters": [{"Key": "nonsense", "Values": ["x"]}]}"#);
    assert_eq!(list.as_deref(), Some("Filters.1.member.Key"));
    let stage = refusal::<UpdateSecretVersionStage>(r#"{"SecretId": "a", "VersionStage": "X"}"#);
    assert_eq!(stage.as_deref(), Some("MoveToVersionId"));
}

#[test]
fn a_value_is_never_printed() {
    let input: PutSecretValueInput = json::decode(br#"{"SecretId": "a", "SecretString": "hunter2"}"#).unwrap();
    assert!(!format!("{input:?}").contains("hunter2"));
    assert!(String::from_utf8(json::encode(&input)).unwrap().contains("hunter2"));
}
