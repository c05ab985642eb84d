//! Tests that no call gives a caller more than it has, and that grants end with their principal.

use flotilla_aws::{Operation, ecr::*, flotilla::*, iam, secretsmanager, sts::AssumeRole};
use flotilla_base::RequestId;
use flotilla_registry::{access::PrincipalArn, document::ReplicationAuthor};
use flotilla_runtime::Host;
use flotilla_service::{AccessConfig, Caller};
use flotilla_state::Op;
use serde_json::{Value, json};

use super::{
    policies::{Key, policy_set, put, user},
    world::{ACCOUNT, World},
};

fn policy(statements: &[Value]) -> String {
    json!({"Version": "2012-10-17", "Statement": statements}).to_string()
}

fn on(effect: &str, action: &str, resource: &str) -> Value {
    json!({"Effect": effect, "Action": action, "Resource": resource})
}

fn to(effect: &str, action: &str, principal: &str) -> Value {
    json!({"Effect": effect, "Action": action, "Principal": {"AWS": principal}})
}

fn local() -> Value {
    let condition = json!({"IpAddress": {"aws:SourceIp": "127.0.0.1"}});
    json!({"Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition})
}

fn arn(resource: &str) -> String {
    format!("arn:aws:iam::{ACCOUNT}:{resource}")
}

/// Starts a node that supports level 18 in a cluster that is still at `level`.
async fn upgraded_from(level: u16) -> World {
    let world = World::at_level(level, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    let node = *world.consensus.view().load().cluster.nodes.keys().next().unwrap();
    let announce = Op::Announce { node, peer_addresses: vec![], http_addresses: vec![], max_level: 18 };
    world.consensus.propose(&PrincipalArn::system(), None, announce).await.unwrap();
    world
}

async fn holder(world: &World, name: &str, statements: &[Value]) -> Key {
    user(world, name, policy_set(&policy(statements), &[])).await
}

async fn as_root<O: Operation>(world: &World, input: Value) -> O::Output {
    world.call::<O>(&serde_json::from_value(input).unwrap()).await.unwrap()
}

async fn may<O: Operation>(world: &World, key: (&str, &str), input: Value) -> bool {
    let result = world.call_as::<O>(key, &serde_json::from_value(input).unwrap()).await;
    result.inspect_err(|error| assert!(error.code.starts_with("AccessDenied"), "{error:?}")).is_ok()
}

async fn repository_with(world: &World, name: &str, statement: Value) {
    as_root::<CreateRepository>(world, json!({"repositoryName": name})).await;
    as_root::<SetRepositoryPolicy>(world, json!({"repositoryName": name, "policyText": policy(&[statement])})).await;
}

#[tokio::test]
async fn only_an_unrestricted_or_named_caller_gets_the_keys_of_root_or_of_the_cluster() {
    let world = World::new(false).await;
    let all = on("Allow", "*", "*");
    for (name, statements, gets_key, gets_backup) in [
        ("power", vec![json!({"Effect": "Allow", "NotAction": "iam:*", "Resource": "*"})], false, false),
        ("fenced", vec![all.clone(), on("Deny", "ecr:PutImage", "*")], false, false),
        ("local", vec![local()], false, false),
        ("backups", vec![on("Allow", "flotilla:CreateBackup", "*")], false, true),
        ("named", vec![on("Allow", "flotilla:*", "*"), on("Allow", "iam:CreateAccessKey", &arn("root"))], true, true),
        ("admin", vec![all], true, true),
    ] {
        let key = holder(&world, name, &statements).await;
        let asked = json!({"principal": name, "action": "flotilla:CreateAccessKey"});
        assert_eq!(
            as_root::<SimulatePolicy>(&world, asked).await.decision == PolicyDecision::Allowed,
            gets_key,
            "{name}"
        );
        let made = world.call_as::<CreateAccessKey>(key.pair(), &CreateAccessKeyInput::default()).await;
        assert_eq!(made.is_ok(), gets_key, "{name}");
        if let Ok(made) = made {
            as_root::<DeleteAccessKey>(&world, json!({"accessKeyId": made.access_key.access_key_id})).await;
        }
        let backup = json!({"passphrase": "a passphrase that is long enough"});
        assert_eq!(may::<CreateBackup>(&world, key.pair(), backup).await, gets_backup, "{name}");
    }
}

#[tokio::test]
async fn a_robot_reaches_no_repository_that_its_creator_is_denied() {
    let world = World::new(false).await;
    let statements = [on("Allow", "*", "*"), on("Deny", "ecr:*", "arn:aws:ecr:*:*:repository/prod/*")];
    let key = holder(&world, "dev", &statements).await;
    repository_with(&world, "vault/app", to("Deny", "ecr:*", &arn("user/dev"))).await;
    repository_with(&world, "web/closed", to("Deny", "ecr:BatchGetImage", "*")).await;
    let denial = policy(&[to("Deny", "ecr:*", &arn("user/dev"))]);
    let template = json!({"prefix": "new", "appliedFor": ["CREATE_ON_PUSH"], "repositoryPolicy": denial});
    as_root::<CreateRepositoryCreationTemplate>(&world, template).await;
    for (number, glob) in ["web/*", "*", "pro*", "prod/app", "*/app", "vault/*", "new/*"].into_iter().enumerate() {
        let input = json!({"robotName": format!("r{number}"), "repositories": [glob]});
        assert_eq!(may::<CreateRobot>(&world, key.pair(), input).await, number == 0, "{glob}");
    }
    as_root::<CreateRobot>(&world, json!({"robotName": "all"})).await;
    assert!(!may::<CreateAccessKey>(&world, key.pair(), json!({"robotName": "all"})).await);
    assert!(!may::<iam::CreateAccessKey>(&world, key.pair(), json!({"UserName": "all"})).await);
    assert!(may::<CreateAccessKey>(&world, key.pair(), json!({"robotName": "r0"})).await);
    let trust = policy(&[to("Allow", "sts:AssumeRole", &arn("user/release"))]);
    as_root::<iam::CreateRole>(&world, json!({"RoleName": "admins", "AssumeRolePolicyDocument": trust})).await;
    assert!(!may::<CreateRobot>(&world, key.pair(), json!({"robotName": "release", "repositories": ["web/*"]})).await);
    let key = holder(&world, "local", &[local()]).await;
    assert!(!may::<CreateRobot>(&world, key.pair(), json!({"robotName": "anywhere"})).await);
}

#[tokio::test]
async fn a_robot_assumes_only_a_role_that_names_it_and_its_successor_does_not() {
    let world = World::new(false).await;
    for (name, principal) in [("open", "*".to_owned()), ("named", arn("user/ci"))] {
        let trust = policy(&[to("Allow", "sts:AssumeRole", &principal)]);
        as_root::<iam::CreateRole>(&world, json!({"RoleName": name, "AssumeRolePolicyDocument": trust})).await;
    }
    repository_with(&world, "app", to("Allow", "ecr:*", &arn("user/ci"))).await;
    for is_first in [true, false] {
        let key = as_root::<CreateRobot>(&world, json!({"robotName": "ci"})).await.access_key;
        for (role, expected) in [("role/open", false), ("role/named", is_first)] {
            let input = json!({"RoleArn": arn(role), "RoleSessionName": "ci"});
            assert_eq!(may::<AssumeRole>(&world, (&key.access_key_id, &key.secret_access_key), input).await, expected);
        }
        as_root::<DeleteRobot>(&world, json!({"robotName": "ci"})).await;
    }
    let successor = user(&world, "ci", policy_set("", &[])).await;
    assert!(!may::<ListImages>(&world, successor.pair(), json!({"repositoryName": "app"})).await);
}

#[tokio::test]
async fn an_upgrade_lists_the_denies_that_reach_a_second_spelling() {
    let world = upgraded_from(17).await;
    let rule = json!({"ecrRepositoryPrefix": "hub", "upstreamRegistryUrl": super::world::DOCKER_HUB});
    as_root::<CreatePullThroughCacheRule>(&world, rule).await;
    for (user, action, name) in [
        ("long", "ecr:BatchGetImage", "hub/library/nginx"),
        ("short", "ecr:List*", "hub/ng*"),
        ("official", "ecr:BatchGetImage", "*/library/*"),
        ("both", "ecr:BatchGetImage", "hub/*"),
        ("vendor", "ecr:BatchGetImage", "hub/grafana/*"),
        ("elsewhere", "ecr:BatchGetImage", "team/library/nginx"),
        ("writes", "ecr:PutImage", "hub/nginx"),
    ] {
        holder(&world, user, &[on("Deny", action, &format!("arn:aws:ecr:*:*:repository/{name}"))]).await;
    }
    let mut by_tag = on("Deny", "ecr:BatchGetImage", "*");
    by_tag["Condition"] = json!({"StringEquals": {"aws:ResourceTag/class": "secret"}});
    holder(&world, "tags", &[by_tag]).await;
    for name in ["hub/redis", "hub/grafana/loki"] {
        repository_with(&world, name, to("Deny", "ecr:BatchGetImage", "*")).await;
    }
    let changes = as_root::<GetUpgradeStatus>(&world, json!({})).await.policy_changes;
    let listed = changes.iter().filter(|it| it.change.contains("both spellings"));
    let owners = Vec::from_iter(listed.map(|it| it.policy.rsplit(' ').next().unwrap()));
    assert_eq!(owners, ["long", "official", "short", "tags", "hub/redis"], "{changes:?}");
}

#[tokio::test]
async fn an_upgrade_lists_the_changed_policies_and_waits_for_an_operator() {
    let world = upgraded_from(17).await;
    let key = holder(&world, "dev", &[on("Allow", "secretsmanager:*", "*")]).await;
    assert_eq!(world.consensus.view().load().unattended_level(18), 18);
    repository_with(&world, "app", to("Allow", "ecr:*", &arn("root"))).await;
    let (secret, denial) = ("ecr-pullthroughcache/hub", policy(&[to("Deny", "secretsmanager:*", &arn("user/dev"))]));
    as_root::<secretsmanager::CreateSecret>(&world, json!({"Name": secret})).await;
    as_root::<secretsmanager::PutResourcePolicy>(&world, json!({"SecretId": secret, "ResourcePolicy": denial})).await;
    let changes = as_root::<GetUpgradeStatus>(&world, json!({})).await.policy_changes;
    let owners = Vec::from_iter(changes.into_iter().map(|change| change.policy));
    assert_eq!(owners, ["policy of secret ecr-pullthroughcache/hub", "policy of repository app"]);
    assert_eq!(world.consensus.view().load().unattended_level(18), 17);
    for is_before in [true, false] {
        assert_eq!(may::<ListImages>(&world, key.pair(), json!({"repositoryName": "app"})).await, is_before);
        assert_eq!(
            may::<secretsmanager::DescribeSecret>(&world, key.pair(), json!({"SecretId": secret})).await,
            is_before
        );
        assert_eq!(as_root::<FinalizeUpgrade>(&world, json!({})).await.level, 18);
    }
}

#[tokio::test]
async fn a_policy_that_could_not_have_its_effect_is_refused_or_warned_of() {
    let world = World::new(false).await;
    let github = |subject: &str| {
        let name = "token.actions.githubusercontent.com";
        let (principal, condition) = (arn(&format!("oidc-provider/{name}")), json!({format!("{name}:sub"): subject}));
        let mut statement = json!({"Effect": "Allow", "Action": "sts:*", "Principal": {"Federated": principal}});
        statement["Condition"] = json!({"StringLike": condition});
        policy(&[statement])
    };
    for subject in
        ["*", "repo:*:ref:refs/heads/main", "repo*", "job_workflow_ref:example/*", "repo:*@*", "repo:example*/shop:*"]
    {
        let input = iam::CreateRoleInput {
            role_name: "a".into(),
            assume_role_policy_document: github(subject),
            ..Default::default()
        };
        assert!(world.call::<iam::CreateRole>(&input).await.unwrap_err().message.contains("admits strangers"));
    }
    let warnings = as_root::<ReviewPolicy>(&world, json!({"policy": github("repo:example/*")})).await.warnings;
    assert!(warnings[0].contains("no [[access.oidc]] entry"), "{warnings:?}");
    for (action, reason) in
        [("flotilla:BlockImage", "must be *"), ("flotilla:ListFindings", "no permission of its own")]
    {
        let policy_document = policy(&[on("Deny", action, "arn:aws:ecr:*:*:repository/app")]);
        let input = iam::CreatePolicyInput { policy_name: "a".into(), policy_document, ..Default::default() };
        assert!(world.call::<iam::CreatePolicy>(&input).await.unwrap_err().message.contains(reason), "{action}");
    }
}

#[tokio::test]
async fn a_job_ends_with_its_owner_whether_that_is_deleted_before_or_after_the_upgrade() {
    for level in [17, 18] {
        let world = upgraded_from(level).await;
        as_root::<iam::CreateUser>(&world, json!({"UserName": "dev"})).await;
        let by = Caller::internal(PrincipalArn(arn("user/dev")), RequestId(1)).requester();
        put(&world, ReplicationAuthor { by }).await;
        as_root::<iam::DeleteUser>(&world, json!({"UserName": "dev"})).await;
        as_root::<FinalizeUpgrade>(&world, json!({})).await;
        let view = world.consensus.view().load();
        assert_eq!(view.documents.only::<ReplicationAuthor>().unwrap().by.principal.0, "deleted:user/dev", "{level}");
    }
}
