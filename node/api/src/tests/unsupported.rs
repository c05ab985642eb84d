//! Tests that the members of AWS's inputs are acted on, or refused by name.

use flotilla_aws::Service::{self, Ecr, Events, Iam, Kms};
use serde_json::{Value, json};

use super::world::{ACCOUNT, SECRET, World};

/// The tests of `flotilla_aws` compare the operations in these files with their shapes.
#[test]
fn every_served_operation_of_aws_is_in_its_model() {
    let models = [
        (Service::CloudWatch, include_str!("../../../aws/src/cloudwatch/model.json")),
        (Ecr, include_str!("../../../aws/src/ecr/model.json")),
        (Events, include_str!("../../../aws/src/events/model.json")),
        (Iam, include_str!("../../../aws/src/iam/model.json")),
        (Kms, include_str!("../../../aws/src/kms/model.json")),
        (Service::SecretsManager, include_str!("../../../aws/src/secretsmanager/model.json")),
        (Service::Signer, include_str!("../../../aws/src/signer/model.json")),
        (Service::Sts, include_str!("../../../aws/src/sts/model.json")),
    ];
    for (service, name, _) in crate::aws::operations().filter(|(service, ..)| *service != Service::Flotilla) {
        let (_, model) = models.iter().find(|(of, _)| *of == service).unwrap();
        assert!(model.contains(&format!("\n \"{name}\": {{\"input\"")), "add {name} with extract-model.py");
    }
}

#[tokio::test]
async fn an_unsupported_member_is_named_and_nothing_is_stored() {
    let world = World::new(false).await;
    let role = format!("arn:aws:iam::{ACCOUNT}:role/r");
    let rule = json!({ "ecrRepositoryPrefix": "ab", "upstreamRegistryUrl": "public.ecr.aws", "upstreamRoleArn": role });
    let create = format!("{}.CreatePullThroughCacheRule", Ecr.target_prefix());
    for (service, header, body, member) in [
        ("ecr", ("x-amz-target", create.as_str()), rule.to_string().as_str(), "upstreamRoleArn"),
        (
            "events",
            ("x-amz-target", "AWSEvents.PutRule"),
            r#"{"Name": "r", "ScheduleExpression": "rate(1 day)"}"#,
            "ScheduleExpression",
        ),
    ] {
        let reply = world.post(body.as_bytes(), SECRET, service, &[header]).await;
        let text = reply.text();
        assert!(reply.status == 400 && text.contains(member) && text.contains("not supported"), "{text}");
    }
    let described = world.refusal(Ecr, "DescribePullThroughCacheRules", json!({ "ecrRepositoryPrefixes": ["ab"] }));
    assert_eq!(described.await, "PullThroughCacheRuleNotFoundException");
}

/// Asserts that a list has three items, and gives the same ones in pages of two.
async fn assert_paged(world: &World, service: Service, name: &str, mut input: Value, list: &str) {
    let (limit, token, next) = match service {
        Iam => ("MaxItems", "Marker", "Marker"),
        Kms => ("Limit", "Marker", "NextMarker"),
        _ => ("Limit", "NextToken", "NextToken"),
    };
    let whole = world.json(service, name, input.clone()).await;
    let items = whole[list].as_array().unwrap();
    assert_eq!((items.len(), whole.get(next)), (3, None), "{name}");
    input[limit] = json!(2);
    let first = world.json(service, name, input.clone()).await;
    input[token] = first[next].clone();
    let second = world.json(service, name, input).await;
    assert_eq!((&first[list], &second[list]), (&json!(items[..2]), &json!(items[2..])), "{name}");
    assert_eq!(second.get(next), None, "{name}");
    let is_truncated = |page: &Value| page["Truncated"] == true || page["IsTruncated"] == true;
    assert_eq!((is_truncated(&first), is_truncated(&second)), (service != Events, false), "{name}");
}

#[tokio::test]
async fn the_lists_of_a_key_and_a_rule_are_paged() {
    let world = World::new(false).await;
    let tags = ["a", "b", "c"].map(|key| json!({ "TagKey": key, "TagValue": "" }));
    let key = json!({ "KeyId": world.json(Kms, "CreateKey", json!({ "Tags": tags })).await["KeyMetadata"]["KeyId"] });
    for _ in 0..3 {
        world.json(Kms, "RotateKeyOnDemand", key.clone()).await;
    }
    assert_paged(&world, Kms, "ListKeyRotations", key.clone(), "Rotations").await;
    assert_paged(&world, Kms, "ListResourceTags", key, "Tags").await;

    let auth = json!({ "BasicAuthParameters": { "Username": "a", "Password": "b" } });
    let input = json!({ "Name": "c", "AuthorizationType": "BASIC", "AuthParameters": auth });
    let connection = world.json(Events, "CreateConnection", input).await["ConnectionArn"].take();
    let input = json!({ "Name": "d", "ConnectionArn": connection, "InvocationEndpoint": "https://127.0.0.1:9/" });
    let destination = world.json(Events, "CreateApiDestination", input).await["ApiDestinationArn"].take();
    world.json(Events, "PutRule", json!({ "Name": "r", "EventPattern": r#"{"a": [1]}"# })).await;
    let targets = ["a", "b", "c"].map(|id| json!({ "Id": id, "Arn": destination }));
    world.json(Events, "PutTargets", json!({ "Rule": "r", "Targets": targets })).await;
    assert_paged(&world, Events, "ListTargetsByRule", json!({ "Rule": "r" }), "Targets").await;
}

#[tokio::test]
async fn the_lists_of_a_user_and_a_policy_are_paged_and_filtered() {
    let world = World::new(false).await;
    let text = json!({ "Statement": { "Effect": "Allow", "Action": "ecr:ListImages", "Resource": "*" } }).to_string();
    let tags = ["a", "b", "c"].map(|key| json!({ "Key": key, "Value": "" }));
    world.json(Iam, "CreateUser", json!({ "UserName": "member", "Tags": tags })).await;
    let mut arn = Value::Null;
    for name in ["a", "b", "c"] {
        let input = json!({ "PolicyName": name, "Path": format!("/{name}/"), "PolicyDocument": text, "Tags": tags });
        arn = world.json(Iam, "CreatePolicy", input).await["Policy"]["Arn"].take();
        world.json(Iam, "AttachUserPolicy", json!({ "UserName": "member", "PolicyArn": arn })).await;
        let input = json!({ "UserName": "member", "PolicyName": name, "PolicyDocument": text });
        world.json(Iam, "PutUserPolicy", input).await;
    }
    let input = json!({ "UserName": "member" });
    for (name, list) in [
        ("ListUserPolicies", "PolicyNames"),
        ("ListAttachedUserPolicies", "AttachedPolicies"),
        ("ListUserTags", "Tags"),
    ] {
        assert_paged(&world, Iam, name, input.clone(), list).await;
    }
    let below = world.json(Iam, "ListAttachedUserPolicies", json!({ "UserName": "member", "PathPrefix": "/c/" })).await;
    assert_eq!(below["AttachedPolicies"], json!([{ "PolicyName": "c", "PolicyArn": arn }]));
    for _ in 0..2 {
        world.json(Iam, "CreatePolicyVersion", json!({ "PolicyArn": arn, "PolicyDocument": text })).await;
        world.json(Iam, "CreateAccessKey", input.clone()).await;
    }
    assert_paged(&world, Iam, "ListPolicyVersions", json!({ "PolicyArn": arn }), "Versions").await;
    assert_paged(&world, Iam, "ListPolicyTags", json!({ "PolicyArn": arn }), "Tags").await;
    let keys = world.json(Iam, "ListAccessKeys", json!({ "UserName": "member", "MaxItems": 1 })).await;
    assert_eq!((keys["AccessKeyMetadata"].as_array().unwrap().len(), &keys["IsTruncated"]), (1, &json!(true)));
}

#[tokio::test]
async fn a_misspelt_limit_creates_no_robot() {
    let world = World::new(false).await;
    let input = json!({"robotName": "ci", "repository": ["team/*"]});
    assert_eq!(world.refusal(Service::Flotilla, "CreateRobot", input).await, "InvalidParameterException");
    assert_eq!(world.json(Service::Flotilla, "ListRobots", json!({})).await["robots"], json!([]));
}
