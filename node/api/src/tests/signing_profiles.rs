//! Tests the life cycle of signing profiles, and the permission to sign with them.

use flotilla_aws::{
    Service::{Flotilla, Iam, Signer},
    signer::{PLATFORM_ID, SIGN_PAYLOAD},
};
use flotilla_registry::document::SigningProfile;
use flotilla_runtime::Host;
use flotilla_service::AccessConfig;
use serde_json::{Value, json};

use super::{
    policies::{policy_set, user},
    world::{ACCOUNT, SECRET, World},
};

fn named(name: &str) -> Value {
    json!({ "profileName": name, "platformId": PLATFORM_ID })
}

fn with(mut input: Value, more: Value) -> Value {
    input.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    input
}

fn arn(name: &str) -> String {
    SigningProfile::arn_of(name, "us-west-2", ACCOUNT)
}

async fn public_key(world: &World, name: &str) -> Value {
    world.json(Flotilla, "ExportSigningProfile", named(name)).await["publicKey"].take()
}

async fn trust(world: &World, name: &str) {
    let signatures = json!({ "signers": [{ "profileName": name }] });
    let gate = json!({ "repositoryName": "team/", "severity": "NONE", "signatures": signatures });
    world.json(Flotilla, "PutScanGate", gate).await;
}

#[tokio::test]
async fn a_put_replaces_only_a_canceled_profile_that_no_gate_names() {
    let world = World::new(false).await;
    world.json(Signer, "PutSigningProfile", named("ci")).await;
    let first = public_key(&world, "ci").await;
    assert_eq!(world.refusal(Signer, "PutSigningProfile", named("ci")).await, "ValidationException");
    world.json(Signer, "CancelSigningProfile", named("ci")).await;
    assert_eq!(public_key(&world, "ci").await, first);

    let version = world.json(Signer, "PutSigningProfile", named("ci")).await["profileVersion"].take();
    let second = public_key(&world, "ci").await;
    assert_ne!(second, first);
    trust(&world, "ci").await;
    world.json(Signer, "CancelSigningProfile", named("ci")).await;
    assert_eq!(world.refusal(Signer, "PutSigningProfile", named("ci")).await, "ValidationException");

    let revoke = with(named("ci"), json!({ "profileVersion": version, "reason": "leaked", "effectiveTime": 1 }));
    for wrong in [json!({ "profileVersion": "0123456789" }), json!({ "effectiveTime": 1e10 })] {
        let refused = world.refusal(Signer, "RevokeSigningProfile", with(revoke.clone(), wrong)).await;
        assert_eq!(refused, "ValidationException");
    }
    world.json(Signer, "RevokeSigningProfile", revoke.clone()).await;
    world.json(Signer, "RevokeSigningProfile", with(revoke, json!({ "reason": "again" }))).await;
    world.json(Flotilla, "DeleteScanGate", json!({ "repositoryName": "team/", "includingSignatures": true })).await;
    world.json(Signer, "CancelSigningProfile", named("ci")).await;
    assert_eq!(world.refusal(Signer, "PutSigningProfile", named("ci")).await, "ValidationException");
    let profile = world.json(Signer, "GetSigningProfile", named("ci")).await;
    assert_eq!((&profile["status"], &profile["statusReason"]), (&json!("Revoked"), &json!("leaked")));
    assert_eq!(public_key(&world, "ci").await, second);
}

#[tokio::test]
async fn a_retried_put_gets_the_profile_of_its_first_attempt() {
    let world = World::new(false).await;
    let headers = [("x-amz-target", "Signer_20170825.PutSigningProfile"), ("amz-sdk-invocation-id", "one")];
    let body = named("ci").to_string();
    let first = world.post(body.as_bytes(), SECRET, "signer", &headers).await;
    let second = world.post(body.as_bytes(), SECRET, "signer", &headers).await;
    assert_eq!((first.status, second.text()), (200, first.text()));
}

#[tokio::test]
async fn invalid_profiles_are_refused() {
    let world = World::new(false).await;
    for wrong in [
        json!({ "profileName": "a-b" }),
        json!({ "platformId": "AWSLambda-SHA384-ECDSA" }),
        json!({ "signatureValidityPeriod": { "type": "MONTHS", "value": 136 } }),
        json!({ "signatureValidityPeriod": { "type": "YEARS", "value": u32::MAX } }),
        json!({ "signatureValidityPeriod": { "type": "DAYS" } }),
        json!({ "signingMaterial": { "certificateArn": "arn" } }),
        json!({ "tags": { "aws:a": "b" } }),
    ] {
        let refused = world.refusal(Signer, "PutSigningProfile", with(named("ci"), wrong.clone())).await;
        assert_eq!(refused, "ValidationException", "{wrong}");
    }
    assert_eq!(world.json(Signer, "ListSigningProfiles", json!({})).await["profiles"], json!([]));
}

#[tokio::test]
async fn profiles_need_level_16() {
    let world = World::at_level(15, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    for operation in ["PutSigningProfile", "CancelSigningProfile"] {
        let target = format!("Signer_20170825.{operation}");
        let reply =
            world.post(named("ci").to_string().as_bytes(), SECRET, "signer", &[("x-amz-target", &target)]).await;
        assert!(reply.text().contains("before all its nodes are upgraded"), "{}", reply.text());
    }
    assert_eq!(world.json(Signer, "ListSigningProfiles", json!({})).await["profiles"], json!([]));
}

#[tokio::test]
async fn policies_name_profiles_by_arn_and_tags() {
    let world = World::new(false).await;
    let statement = json!({
        "Effect": "Allow", "Action": "signer:*", "Resource": arn("team_*"),
        "Condition": { "StringNotEquals": { "aws:ResourceTag/locked": "yes" } },
    });
    let member = user(&world, "member", policy_set(&json!({ "Statement": statement }).to_string(), &[])).await;
    let call =
        async |service, operation, name| world.json_as(member.pair(), service, operation, named(name)).await.err();
    let denied = Some("AccessDeniedException".to_owned());
    assert_eq!(call(Signer, "PutSigningProfile", "team_a").await, None);
    assert_eq!(call(Flotilla, "ExportSigningProfile", "team_a").await, None);
    assert_eq!(call(Signer, "PutSigningProfile", "other").await, denied);
    assert_eq!(call(Signer, "ListSigningProfiles", "").await, denied);
    world.json(Signer, "TagResource", json!({ "resourceArn": arn("team_a"), "tags": { "locked": "yes" } })).await;
    assert_eq!(call(Flotilla, "ExportSigningProfile", "team_a").await, denied);
}

#[tokio::test]
async fn a_permission_lets_its_principal_sign_and_nothing_else() {
    let world = World::new(false).await;
    for name in ["ci", "other"] {
        world.json(Signer, "PutSigningProfile", named(name)).await;
        world.json(Flotilla, "CreateRobot", json!({ "robotName": name, "pushRepositories": ["*"] })).await;
    }
    user(&world, "member", policy_set("", &["AmazonEC2ContainerRegistryFullAccess"])).await;
    let deny = json!({ "Statement": { "Effect": "Deny", "Action": "signer:*", "Resource": "*" } });
    user(&world, "denied", policy_set(&deny.to_string(), &[])).await;
    let root = json!({ "AWS": format!("arn:aws:iam::{ACCOUNT}:root") });
    let trust = json!({ "Statement": { "Effect": "Allow", "Action": "sts:AssumeRole", "Principal": root } });
    world
        .json(Iam, "CreateRole", json!({ "RoleName": "writers", "AssumeRolePolicyDocument": trust.to_string() }))
        .await;
    let session = format!("arn:aws:sts::{ACCOUNT}:assumed-role/writers/job");
    let allows = async |principal: &str, action: &str, profile: &str| {
        let input = json!({ "principal": principal, "action": action, "resource": arn(profile) });
        world.json(Flotilla, "SimulatePolicy", input).await["decision"] == "ALLOWED"
    };

    let mut revision = Value::Null;
    for (id, caller) in
        [("user/ci", "ci"), ("user/member", "member"), ("role/writers", &session), ("user/denied", "denied")]
    {
        assert!(!allows(caller, SIGN_PAYLOAD, "ci").await, "{caller}");
        let (principal, id) = (format!("arn:aws:iam::{ACCOUNT}:{id}"), &id[5..]);
        let input = with(named("ci"), json!({ "action": SIGN_PAYLOAD, "principal": principal, "statementId": id }));
        revision = world.json(Signer, "AddProfilePermission", input).await["revisionId"].take();
        assert_eq!(allows(caller, SIGN_PAYLOAD, "ci").await, caller != "denied", "{caller}");
        assert!(!allows(caller, SIGN_PAYLOAD, "other").await, "{caller}");
        assert!(!allows(caller, "signer:CancelSigningProfile", "ci").await, "{caller}");
    }
    assert!(!allows("other", SIGN_PAYLOAD, "ci").await && !allows("anonymous", SIGN_PAYLOAD, "ci").await);

    let remove = |revision: Value| with(named("ci"), json!({ "statementId": "ci", "revisionId": revision }));
    assert_eq!(world.refusal(Signer, "RemoveProfilePermission", remove(json!("old"))).await, "ConflictException");
    world.json(Signer, "RemoveProfilePermission", remove(revision)).await;
    assert!(!allows("ci", SIGN_PAYLOAD, "ci").await && allows("member", SIGN_PAYLOAD, "ci").await);
}
