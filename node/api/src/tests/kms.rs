//! Tests the KMS API, and what keys mean for repositories and templates.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use flotilla_aws::Service::{self, Ecr, Flotilla, Kms};
use flotilla_registry::{
    access::PrincipalArn,
    repository::{Encryption, EncryptionKind, RepositorySettings},
};
use flotilla_runtime::{Clock, Host};
use flotilla_service::AccessConfig;
use flotilla_state::Op;
use serde_json::{Value, json};

use super::{
    policies::{policy_set, user},
    push::{manifest, sha256},
    world::{ACCOUNT, KEY_ID, SECRET, World, long_term_credentials},
};

const ROOT: (&str, &str) = (KEY_ID, SECRET);

impl World {
    /// Calls an operation with a JSON input. Returns its output, or the code of its error.
    pub(super) async fn json_as(
        &self,
        key: (&str, &str),
        service: Service,
        name: &str,
        input: Value,
    ) -> Result<Value, String> {
        let target = format!("{}.{name}", service.target_prefix());
        let headers = [("content-type", "application/x-amz-json-1.1"), ("x-amz-target", target.as_str())];
        let (key, input) = (long_term_credentials(key), input.to_string());
        let reply = self.post_as(&key, input.as_bytes(), service.signing_name(), &headers).await;
        let body: Value = serde_json::from_slice(&reply.body).unwrap();
        if reply.status == 200 { Ok(body) } else { Err(body["__type"].as_str().unwrap().to_owned()) }
    }

    pub(super) async fn json(&self, service: Service, name: &str, input: Value) -> Value {
        self.json_as(ROOT, service, name, input).await.unwrap_or_else(|code| panic!("{name}: {code}"))
    }

    pub(super) async fn refusal(&self, service: Service, name: &str, input: Value) -> String {
        self.json_as(ROOT, service, name, input).await.expect_err(name)
    }

    async fn create_key(&self, input: Value) -> String {
        self.json(Kms, "CreateKey", input).await["KeyMetadata"]["KeyId"].as_str().unwrap().to_owned()
    }

    async fn key_state(&self, id: &str) -> Value {
        self.json(Kms, "DescribeKey", json!({ "KeyId": id })).await["KeyMetadata"]["KeyState"].take()
    }

    async fn repository_settings(&self, name: &str) -> Value {
        let input = json!({ "repositoryName": name });
        self.json(Flotilla, "DescribeRepositorySettings", input).await["repositorySettings"][0].take()
    }
}

fn with_key(name: &str, key: &str) -> Value {
    json!({ "repositoryName": name, "encryptionConfiguration": { "encryptionType": "KMS", "kmsKey": key } })
}

fn statement(effect: &str, principal: &str, action: &str) -> Value {
    let principal = json!({ "AWS": format!("arn:aws:iam::{ACCOUNT}:{principal}") });
    json!({ "Effect": effect, "Principal": principal, "Action": action, "Resource": "*" })
}

fn policy(statements: &[Value]) -> String {
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

#[tokio::test]
async fn a_key_goes_through_its_states_as_in_aws() {
    let world = World::new(false).await;
    let id = world.create_key(json!({})).await;
    let key = || json!({ "KeyId": id });
    assert_eq!(world.key_state(&id).await, "Enabled");
    assert_eq!(world.refusal(Kms, "CancelKeyDeletion", key()).await, "KMSInvalidStateException");
    world.json(Kms, "DisableKey", key()).await;
    assert_eq!(world.refusal(Kms, "RotateKeyOnDemand", key()).await, "DisabledException");
    let in_days = |days: i64| json!({ "KeyId": id, "PendingWindowInDays": days });
    for days in [-1, 6, 31] {
        assert!(world.json_as(ROOT, Kms, "ScheduleKeyDeletion", in_days(days)).await.is_err(), "{days}");
    }
    let scheduled = world.json(Kms, "ScheduleKeyDeletion", in_days(7)).await;
    let wait = scheduled["DeletionDate"].as_f64().unwrap() - world.host.clock.now().seconds();
    assert_eq!((wait / 86_400.0).round() as u64, 7);
    assert_eq!(world.key_state(&id).await, "PendingDeletion");
    assert_eq!(world.refusal(Kms, "EnableKey", key()).await, "KMSInvalidStateException");
    assert_eq!(world.refusal(Ecr, "CreateRepository", with_key("a/b", &id)).await, "KmsException");
    world.json(Kms, "CancelKeyDeletion", key()).await;
    assert_eq!(world.key_state(&id).await, "Disabled");

    assert_eq!(world.refusal(Kms, "DescribeKey", json!({ "KeyId": "nothing" })).await, "NotFoundException");
    assert_eq!(world.refusal(Kms, "CreateKey", json!({ "KeySpec": "RSA_2048" })).await, "ValidationException");
    assert_eq!(world.refusal(Ecr, "CreateRepository", with_key("a/b", "alias/nothing")).await, "KmsException");
    for name in ["Encrypt", "Decrypt", "GenerateDataKey"] {
        assert_eq!(world.refusal(Kms, name, key()).await, "UnknownOperationException");
    }
}

#[tokio::test]
async fn a_repository_keeps_the_key_that_its_alias_had() {
    let world = World::new(false).await;
    let (first, second) = (world.create_key(json!({})).await, world.create_key(json!({})).await);
    let alias = |name: &str, id: &str| json!({ "AliasName": name, "TargetKeyId": id });
    world.json(Kms, "CreateAlias", alias("alias/a", &first)).await;
    assert_eq!(world.refusal(Kms, "CreateAlias", alias("alias/a", &second)).await, "AlreadyExistsException");
    assert_eq!(world.refusal(Kms, "CreateAlias", alias("alias/aws/a", &first)).await, "InvalidAliasNameException");
    world.json(Ecr, "CreateRepository", with_key("own/app", "alias/a")).await;
    world.json(Kms, "UpdateAlias", alias("alias/a", &second)).await;
    let listed = world.json(Kms, "ListAliases", json!({ "KeyId": second })).await;
    assert_eq!(listed["Aliases"][0]["AliasName"], "alias/a");
    let reported = world.repository_settings("own/app").await["encryptionConfiguration"]["kmsKey"].take();
    assert!(reported.as_str().unwrap().ends_with(&format!(":key/{first}")), "{reported}");
    world.json(Kms, "DeleteAlias", json!({ "AliasName": "alias/a" })).await;
    assert_eq!(world.refusal(Kms, "DescribeKey", json!({ "KeyId": "alias/a" })).await, "NotFoundException");
}

#[tokio::test]
async fn kms_without_a_key_creates_one_default_key_that_cannot_be_changed() {
    let world = World::new(false).await;
    for name in ["own/a", "own/b"] {
        let input = json!({ "repositoryName": name, "encryptionConfiguration": { "encryptionType": "KMS" } });
        let created = world.json(Ecr, "CreateRepository", input).await;
        let key = world.json(Kms, "DescribeKey", json!({ "KeyId": "alias/aws/ecr" })).await["KeyMetadata"].take();
        assert_eq!(created["repository"]["encryptionConfiguration"]["kmsKey"], key["Arn"]);
        assert_eq!(world.refusal(Kms, "DisableKey", json!({ "KeyId": key["KeyId"] })).await, "AccessDeniedException");
    }
    assert_eq!(world.json(Kms, "ListKeys", json!({})).await["Keys"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn the_key_policy_decides_who_manages_and_assigns_a_key() {
    let world = World::new(false).await;
    let allow = |actions: &str| format!(r#"{{"Statement":[{{"Effect":"Allow","Action":{actions},"Resource":"*"}}]}}"#);
    let admin = user(&world, "admin", policy_set(&allow(r#"["kms:*","ecr:*"]"#), &[])).await;
    let owner = user(&world, "owner", policy_set(&allow(r#""ecr:*""#), &[])).await;
    let id = world.create_key(json!({})).await;
    let put = |statements: &[Value]| json!({ "KeyId": id, "PolicyName": "default", "Policy": policy(statements) });
    let may = async |who: (&str, &str), name: &str| {
        let describe = world.json_as(who, Kms, "DescribeKey", json!({ "KeyId": id })).await;
        let assign = world.json_as(who, Ecr, "CreateRepository", with_key(name, &id)).await;
        [describe, assign].map(|outcome| outcome.map_err(|code| assert_eq!(code, "AccessDeniedException")).is_ok())
    };
    assert_eq!((may(admin.pair(), "own/a").await, may(owner.pair(), "own/b").await), ([true; 2], [false; 2]));

    let only_owner = [statement("Allow", "user/owner", "kms:*")];
    assert_eq!(world.refusal(Kms, "PutKeyPolicy", put(&only_owner)).await, "MalformedPolicyDocumentException");
    let mut forced = put(&only_owner);
    forced["BypassPolicyLockoutSafetyCheck"] = true.into();
    world.json(Kms, "PutKeyPolicy", forced).await;
    assert_eq!((may(admin.pair(), "own/c").await, may(owner.pair(), "own/d").await), ([false; 2], [true; 2]));
    assert_eq!(world.refusal(Kms, "DisableKey", json!({ "KeyId": id })).await, "AccessDeniedException");

    let no_grants = [statement("Allow", "root", "kms:*"), statement("Deny", "user/admin", "kms:CreateGrant")];
    world.json_as(owner.pair(), Kms, "PutKeyPolicy", put(&[&no_grants[..], &only_owner].concat())).await.unwrap();
    assert_eq!(may(admin.pair(), "own/e").await, [true, false]);
    let broken = json!({ "KeyId": id, "Policy": "{" });
    assert_eq!(world.refusal(Kms, "PutKeyPolicy", broken).await, "MalformedPolicyDocumentException");
}

#[tokio::test]
async fn policies_can_limit_the_tags_and_aliases_that_a_user_sets() {
    let world = World::new(false).await;
    let (id, prefix) = (world.create_key(json!({})).await, format!("arn:aws:kms:*:{ACCOUNT}"));
    let only_team = json!({ "StringEquals": { "aws:RequestTag/team": "a" } });
    let own = policy(&[
        json!({ "Effect": "Allow", "Action": "kms:TagResource", "Resource": "*", "Condition": only_team }),
        json!({ "Effect": "Allow", "Action": "kms:*Alias", "Resource": format!("{prefix}:key/*") }),
        json!({ "Effect": "Allow", "Action": "kms:*Alias", "Resource": format!("{prefix}:alias/a-*") }),
    ]);
    let member = user(&world, "member", policy_set(&own, &[])).await;
    let may = async |name: &str, input: Value| world.json_as(member.pair(), Kms, name, input).await.is_ok();
    let alias = |team: &str| json!({ "AliasName": format!("alias/{team}-1"), "TargetKeyId": id });
    for team in ["a", "b"] {
        let tags = json!({ "KeyId": id, "Tags": [{ "TagKey": "team", "TagValue": team }] });
        assert_eq!([may("TagResource", tags).await, may("CreateAlias", alias(team)).await], [team == "a"; 2]);
    }
    world.json(Kms, "CreateAlias", alias("b")).await;
    for team in ["a", "b"] {
        assert_eq!([may("UpdateAlias", alias(team)).await, may("DeleteAlias", alias(team)).await], [team == "a"; 2]);
    }
}

#[tokio::test]
async fn a_disabled_key_closes_every_way_to_the_content_and_names_itself() {
    let world = World::new(false).await;
    let id = world.create_key(json!({})).await;
    world.json(Ecr, "CreateRepository", with_key("own/app", &id)).await;
    world.json(Ecr, "CreateRepository", json!({ "repositoryName": "own/other" })).await;
    let (layer, image) = (world.push_blob("own/app", b"layer").await, manifest(&[b"layer"], json!({})));
    assert_eq!(world.push_manifest("own/app", "v1", &image).await.status, 201);
    let upload = world.push("POST", "/v2/own/app/blobs/uploads/", &[], b"").await.header("location").to_owned();
    let of_layer = json!({ "repositoryName": "own/app", "layerDigest": layer });
    let url = world.json(Ecr, "GetDownloadUrlForLayer", of_layer.clone()).await["downloadUrl"].take();
    let url = &url.as_str().unwrap()[url.as_str().unwrap().find("/v2/").unwrap()..];
    world.json(Kms, "DisableKey", json!({ "KeyId": id })).await;

    for reply in [
        world.pull("/v2/own/app/manifests/v1", &[]).await,
        world.pull(&format!("/v2/own/app/manifests/{}", sha256(&image)), &[]).await,
        world.pull(&format!("/v2/own/app/blobs/{layer}"), &[]).await,
        world.get(url, &[]).await,
        world.push("POST", "/v2/own/app/blobs/uploads/", &[], b"").await,
        world.push("PUT", &format!("{upload}?digest={}", sha256(b"x")), &[], b"x").await,
        world.push_manifest("own/app", "v2", &image).await,
    ] {
        assert!(reply.status == 403 && reply.text().contains(&format!("{id} is disabled")), "{}", reply.text());
    }
    let mount = format!("/v2/own/other/blobs/uploads/?mount={layer}&from=own/app");
    assert_eq!(world.push("POST", &mount, &[], b"").await.status, 202, "the client must upload the layer itself");
    assert_eq!(world.refusal(Ecr, "GetDownloadUrlForLayer", of_layer).await, "KmsException");
    assert_eq!(world.refusal(Ecr, "InitiateLayerUpload", json!({ "repositoryName": "own/app" })).await, "KmsException");
    let images = json!({ "repositoryName": "own/app", "imageIds": [{ "imageTag": "v1" }] });
    assert_eq!(world.json(Ecr, "BatchGetImage", images.clone()).await["failures"][0]["failureCode"], "KmsError");
    assert_eq!(world.json(Ecr, "DescribeImages", images).await["imageDetails"].as_array().unwrap().len(), 1);
    assert!(world.repository_settings("own/app").await["keyProblem"].as_str().unwrap().contains(&id));

    world.json(Kms, "EnableKey", json!({ "KeyId": id })).await;
    assert_eq!(world.get(url, &[]).await.text(), "layer");
}

#[tokio::test]
async fn automatic_rotation_adds_a_version_when_it_is_due_and_old_blobs_stay_readable() {
    let clock = Clock::Simulated(Arc::new(AtomicU64::new(Host::system().clock.now().0)));
    let world = World::open(Host { clock, ..Host::system() }, AccessConfig::default(), |listeners| listeners).await;
    let id = world.create_key(json!({})).await;
    world.json(Ecr, "CreateRepository", with_key("own/app", &id)).await;
    let layer = world.push_blob("own/app", b"layer").await;
    world.json(Kms, "EnableKeyRotation", json!({ "KeyId": id, "RotationPeriodInDays": 90 })).await;
    for (day, rotations) in [(89, 0), (90, 1), (179, 1), (180, 2)] {
        world.services.keys.rotate_due(world.host.clock.now().plus(Duration::from_secs(day * 86_400))).await.unwrap();
        let listed = world.json(Kms, "ListKeyRotations", json!({ "KeyId": id })).await;
        assert_eq!(listed["Rotations"].as_array().unwrap().len(), rotations, "day {day}");
    }
    world.blobs.close_idle();
    assert_eq!(world.pull(&format!("/v2/own/app/blobs/{layer}"), &[]).await.text(), "layer");
}

#[tokio::test]
async fn a_repository_whose_key_was_never_created_works_and_is_listed_as_not_encrypted() {
    let world = World::new(false).await;
    let encryption = Encryption { kind: EncryptionKind::Kms, kms_key: Some("alias/later".into()) };
    let settings = Box::new(RepositorySettings { encryption, ..RepositorySettings::default() });
    let op = Op::CreateRepository { name: "own/old".parse().unwrap(), settings };
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    let id = world.create_key(json!({})).await;
    world.json(Kms, "CreateAlias", json!({ "AliasName": "alias/later", "TargetKeyId": id })).await;
    world.json(Kms, "DisableKey", json!({ "KeyId": id })).await;

    let layer = world.push_blob("own/old", b"layer").await;
    assert_eq!(world.pull(&format!("/v2/own/old/blobs/{layer}"), &[]).await.text(), "layer");
    let settings = world.repository_settings("own/old").await;
    assert_eq!(settings["encryptionConfiguration"]["kmsKey"], "alias/later");
    assert_eq!(settings["encryptedWith"], "NONE");
    let status = world.json(Flotilla, "GetStatus", json!({ "largest": true })).await.to_string();
    assert!(status.contains("are not encrypted") && status.contains("own/old"), "{status}");
    world.json(Ecr, "PutAccountSetting", json!({ "name": "AES256_ENCRYPTION", "value": "ENABLED" })).await;
    assert_eq!(world.repository_settings("own/old").await["encryptedWith"], "CLUSTER_KEY");
}

#[tokio::test]
async fn a_template_supplies_what_create_repository_leaves_out_only_if_it_says_so() {
    let world = World::new(false).await;
    let id = world.create_key(json!({})).await;
    let tag = |key: &str, value: &str| json!({ "Key": key, "Value": value });
    for (prefix, scenario) in [("hand", "CREATE_REPOSITORY"), ("push", "CREATE_ON_PUSH")] {
        let template = json!({
            "prefix": prefix, "appliedFor": [scenario], "imageTagMutability": "IMMUTABLE",
            "encryptionConfiguration": { "encryptionType": "KMS", "kmsKey": id },
            "resourceTags": [tag("team", "a"), tag("tier", "b")],
            "customRoleArn": format!("arn:aws:iam::{ACCOUNT}:role/r"),
        });
        world.json(Ecr, "CreateRepositoryCreationTemplate", template).await;
    }
    let create = async |input: Value| {
        let name = world.json(Ecr, "CreateRepository", input).await["repository"]["repositoryName"].take();
        let found = world.repository_settings(name.as_str().unwrap()).await;
        json!([found["imageTagMutability"], found["encryptedWith"], found["tags"]])
    };
    let all = json!(["IMMUTABLE", "KMS_KEY", [tag("team", "a"), tag("tier", "b")]]);
    assert_eq!(create(json!({ "repositoryName": "hand/a" })).await, all);
    assert_eq!(create(json!({ "repositoryName": "push/a" })).await, json!(["MUTABLE", "NONE", []]));
    let own = json!({
        "repositoryName": "hand/b", "imageTagMutability": "MUTABLE", "tags": [tag("team", "c")],
        "encryptionConfiguration": { "encryptionType": "AES256" },
    });
    assert_eq!(create(own).await, json!(["MUTABLE", "NONE", [tag("team", "c"), tag("tier", "b")]]));
    world.json(Kms, "DisableKey", json!({ "KeyId": id })).await;
    assert_eq!(world.refusal(Ecr, "CreateRepository", json!({ "repositoryName": "hand/c" })).await, "KmsException");
}
