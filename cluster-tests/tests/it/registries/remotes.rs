//! Tests the commands and operations that manage remotes, and the reports of their lag.

use std::fs;

use cluster_tests::{Flotilla, Image, Upstream, aws::Aws, process::Builder, upstream::Auth, wait_for};
use serde_json::{Value, json};

use crate::support::{common::WAIT_TIMEOUT, push};

const HOST: &str = "quay.io";
const OTHER: &str = "222222222222";

/// Starts a node for which [`HOST`] is a registry that accepts the password `right`.
fn start() -> (Upstream, Flotilla, Aws) {
    let registry = Upstream::with_auth(Auth::Basic { user: "robot".into(), password: "right".into() });
    let node = Builder::new(crate::FLOTILLA).upstream(HOST, &registry).start();
    let aws = Aws::root(&node);
    (registry, node, aws)
}

/// Runs a command, and returns its exit code and all that it printed.
fn run(node: &Flotilla, line: &str) -> (i32, String) {
    let output = node.command(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn assert_prints(node: &Flotilla, line: &str, code: i32, expected: &str) {
    let (ended_with, text) = run(node, line);
    assert!(ended_with == code && text.contains(expected), "{line} ended with {ended_with}: {text}");
}

/// Returns the options that sign in with `password`.
fn login(node: &Flotilla, password: &str) -> String {
    let file = node.folder().join(password);
    fs::write(&file, password).unwrap();
    format!("--username robot --password-file {}", file.display())
}

fn replicate_to(aws: &Aws, region: &str) {
    let rules = json!({"rules": [{"destinations": [{"region": region, "registryId": OTHER}]}]});
    aws.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": rules}));
}

#[test]
fn a_remote_is_added_checked_and_removed_and_its_secret_serves_only_it() {
    let (_registry, node, aws) = start();
    let (wrong, right) = (login(&node, "wrong"), login(&node, "right"));
    let own = aws.ecr("DescribeRegistry", &json!({}))["registryId"].as_str().unwrap().to_owned();
    assert_prints(&node, &format!("remote add dr {HOST} --account {own} {right}"), 1, "this cluster's own account");
    assert_prints(&node, &format!("remote add dr {HOST} {right}"), 1, "must be given (--account)");
    assert_prints(&node, &format!("remote add dr other.example --account {OTHER}"), 1, "rules.allowed_upstreams");
    assert_eq!(aws.secrets("ListSecrets", &json!({}))["SecretList"], json!([]), "a refusal must leave no secret");

    assert_prints(&node, &format!("remote add dr {HOST} --account {OTHER} {wrong}"), 1, "cannot sign in to quay.io");
    assert_prints(&node, "remote check dr", 1, "login: ");
    assert_prints(&node, &format!("remote add dr {HOST} {right}"), 0, "aws ecr put-replication-configuration");
    assert_prints(&node, "remote check dr", 0, "the sign-in to quay.io works");
    assert_prints(&node, "remote list", 0, "222222222222  us-east-1  remote/dr/quay.io  0");
    assert_prints(&node, "secret show remote/dr/quay.io", 0, "quay.io (remote dr)");
    assert_prints(&node, &format!("remote add dr {HOST} --prefix elsewhere"), 1, "only its credential can change");
    assert_prints(&node, &format!("remote add twin {HOST} --account {OTHER}"), 1, "remote 'dr' is in use");

    assert_prints(&node, &format!("rule add private {HOST} --secret remote/dr/quay.io"), 1, "a remote that writes to");
    node.run(&format!("secret put reader {right}").split(' ').collect::<Vec<_>>());
    assert_prints(&node, &format!("rule add private {HOST} --secret reader"), 0, "private");
    assert_prints(&node, &format!("remote add dr {HOST} --secret reader"), 1, "needs a secret of its own");

    assert_prints(&node, "remote remove dr", 0, "flotilla secret delete remote/dr/quay.io --now");
    assert_prints(&node, "remote check dr", 1, "remote 'dr' does not exist");
    wait_for("the audit records", WAIT_TIMEOUT, || {
        let log = node.run(&["audit"]);
        let names_remote = |action| log.lines().any(|line| line.contains(action) && line.contains("remote/dr"));
        ["PutRemote", "DeleteRemote"].into_iter().all(names_remote)
    });
}

#[test]
fn a_remote_needs_the_right_to_its_secret_and_an_ecr_host_implies_its_destination() {
    let (_registry, node, root) = start();
    let value = json!({"accessKeyId": "AKIDTEST", "secretAccessKey": "secret"}).to_string();
    let secret = root.secrets("CreateSecret", &json!({"Name": "ecr-pullthroughcache/keys", "SecretString": value}));
    // Storing a remote contacts no registry.
    let host = "333333333333.dkr.ecr.eu-west-1.amazonaws.com";
    let put = |aws: &Aws, mut input: Value| {
        (input["name"], input["host"]) = ("aws".into(), host.into());
        aws.try_flotilla("PutRemote", &input).map_err(|error| format!("{error:?}"))
    };

    let policy = node.folder().join("policy.json");
    let statement = json!({"Effect": "Allow", "Action": "flotilla:PutRemote", "Resource": "*"});
    fs::write(&policy, json!({"Version": "2012-10-17", "Statement": [statement]}).to_string()).unwrap();
    node.run(&["user", "create", "member"]);
    node.run(&["user", "policy", "put", "member", "only", policy.to_str().unwrap()]);
    let made: Value = serde_json::from_str(&node.run(&["key", "create", "--user", "member", "--json"])).unwrap();
    let text = |member: &str| made["accessKey"][member].as_str().unwrap().to_owned();
    let member = Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..root.clone() };
    let role = "arn:aws:iam::333333333333:role/push";
    for (aws, input, why) in [
        (&member, json!({"credentialArn": secret["ARN"]}), "secretsmanager:GetSecretValue"),
        (&member, json!({"customRoleArn": role}), "iam:PassRole"),
        (&root, json!({"customRoleArn": role}), "aws.allowed_roles"),
        (&root, json!({}), "must be given for Amazon ECR"),
        (&root, json!({"credentialArn": secret["ARN"], "region": "us-east-1"}), "absent or eu-west-1"),
    ] {
        let refusal = put(aws, input).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
    assert_eq!(member.try_flotilla("DescribeRemotes", &json!({})).unwrap_err().code(), "AccessDeniedException");
    let remote = &put(&root, json!({"credentialArn": secret["ARN"]})).unwrap()["remote"];
    assert_eq!((&remote["registryId"], &remote["region"]), (&json!("333333333333"), &json!("eu-west-1")));
}

#[test]
fn a_role_serves_either_remotes_or_readers() {
    // No call here contacts a registry or assumes a role.
    let (host, role) = ("333333333333.dkr.ecr.eu-west-1.amazonaws.com", "arn:aws:iam::333333333333:role/");
    let builder = cluster_tests::cluster::Builder::new(crate::FLOTILLA, 1).env("AWS_EC2_METADATA_DISABLED", "true");
    let cluster = builder.config(&format!("[aws]\nallowed_roles = [\"{role}*\"]")).start();
    let aws = cluster.aws(0);
    let rule = |name: &str| {
        let arn = format!("{role}{name}");
        let input = json!({"ecrRepositoryPrefix": name, "upstreamRegistryUrl": host, "customRoleArn": arn});
        aws.try_ecr("CreatePullThroughCacheRule", &input).map_err(|error| error.to_string())
    };
    let remote = |name: &str| {
        let input = json!({"name": "aws", "host": host, "customRoleArn": format!("{role}{name}")});
        aws.try_flotilla("PutRemote", &input).map_err(|error| error.to_string())
    };
    rule("read").unwrap();
    assert!(remote("read").unwrap_err().contains("a remote needs another role"));
    remote("write").unwrap();
    assert!(rule("write").unwrap_err().contains("a remote writes with role"));
}

#[test]
fn the_status_says_what_a_destination_lacks_and_how_far_a_remote_is_behind() {
    let (mut registry, node, aws) = start();
    replicate_to(&aws, "eu-west-1");
    for command in ["status", "replication status"] {
        assert_prints(&node, command, 0, "flotilla remote create NAME HOST --account 222222222222 --region eu-west-1");
    }
    let add = format!("remote add dr {HOST} --account {OTHER} {}", login(&node, "right"));
    assert_prints(&node, &add, 0, "stands for account 222222222222 in eu-west-1");
    replicate_to(&aws, "eu-west-2");
    assert_prints(&node, "replication status", 0, "remote 'dr' stands for that account in eu-west-1");

    registry.off();
    let client = push::signed_in(node.client(), &aws);
    aws.ecr("CreateRepository", &json!({"repositoryName": "app"}));
    push::image(&client, "app", "v1", &Image::oci(1, &[100]));
    replicate_to(&aws, "eu-west-1");
    assert_prints(&node, "replication backfill start standby", 1, "neither a remote nor a region");
    assert_prints(&node, "replication backfill start dr", 0, "to 222222222222/eu-west-1");
    let described = || aws.flotilla("DescribeReplication", &json!({}));
    wait_for("the failure", WAIT_TIMEOUT, || described()["remotes"][0]["failures"][0]["images"] == 1);
    let described = described();
    assert_eq!((&described["regions"], &described["unserved"]), (&json!([]), &json!([])));
    assert_eq!(described["remotes"][0]["failures"][0]["failureCode"], "DESTINATION_REGISTRY_UNREACHABLE");
    assert_prints(&node, "status", 0, "warning: 1 image could not be sent to remote 'dr': the other registry cannot");
}
