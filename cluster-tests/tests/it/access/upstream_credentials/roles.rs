//! Cache rules that assume a role. A second Flotilla node plays AWS: it verifies the signatures, and serves STS and
//! ECR.

use std::fs;

use cluster_tests::{
    Flotilla, Image,
    aws::Aws,
    process::{ANY_DISK, Builder},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::signed_in;
use crate::{
    access::secrets::assert_secret_not_leaked,
    support::{
        common::{client, manifest_path, pull},
        push,
    },
};

const ECR: &str = "000000000000.dkr-ecr.eu-west-1.on.aws";
const ROLE: &str = "arn:aws:iam::000000000000:role/cache";

/// Starts a node with the further sections `more`.
fn start(builder: Builder, more: &str) -> (Flotilla, TempDir) {
    let folder = TempDir::new().unwrap();
    let (file, data) = (folder.path().join("flotilla.toml"), folder.path().join("data"));
    let http = "[http]\nlisten = [\"127.0.0.1:0\"]\ndrain_delay_seconds = 0";
    fs::write(&file, format!("[node]\ndata_dir = {data:?}\n{ANY_DISK}{http}\n{more}")).unwrap();
    (builder.data(&data).serve(&file).arg("--init").start(), folder)
}

/// Starts a node that reaches `amazon` with the keys of `own`, and allows the roles that begin with [`ROLE`].
fn start_cache(program: &str, amazon: &Flotilla, own: &Aws) -> (Flotilla, TempDir) {
    let url = amazon.endpoint();
    let builder = Builder::new(program)
        .env("AWS_ACCESS_KEY_ID", &own.access_key_id)
        .env("AWS_SECRET_ACCESS_KEY", &own.secret)
        .env("AWS_ENDPOINT_URL_STS", url);
    let host = format!("[upstream.hosts.\"{ECR}\"]\nbase_url = \"{url}\"\necr_endpoint = \"{url}\"");
    start(builder, &format!("{host}\n[aws]\nallowed_roles = [\"{ROLE}*\"]\n[access.anonymous]\npull = true"))
}

fn iam(aws: &Aws, action: &str, members: &[(&str, &str)]) -> String {
    let encode = |text: &str| text.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>();
    let members: String = members.iter().map(|(name, value)| format!("&{name}={}", encode(value))).collect();
    let body = format!("Action={action}&Version=2010-05-08{members}");
    let reply = aws.post("iam", &[("Content-Type", "application/x-www-form-urlencoded")], body.as_bytes()).unwrap();
    let text = String::from_utf8_lossy(&reply.body).into_owned();
    assert_eq!(reply.status, 200, "{action}: {text}");
    text
}

fn allow(action: &str, resource: &str) -> String {
    json!({"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": action, "Resource": resource}})
        .to_string()
}

/// Creates a user who may call all of ECR.
fn create_user(root: &Aws, name: &str) -> Aws {
    let user = ("UserName", name);
    iam(root, "CreateUser", &[user]);
    iam(root, "PutUserPolicy", &[user, ("PolicyName", "ecr"), ("PolicyDocument", &allow("ecr:*", "*"))]);
    let key = iam(root, "CreateAccessKey", &[user]);
    let member = |name: &str| key.split_once(&format!("<{name}>")).unwrap().1.split('<').next().unwrap().to_owned();
    Aws { access_key_id: member("AccessKeyId"), secret: member("SecretAccessKey"), ..root.clone() }
}

fn rule(prefix: &str, role: Option<&str>) -> Value {
    json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": ECR, "customRoleArn": role})
}

/// Asserts that both a pull and the validation of the rule `prefix` fail, and name `cause`.
#[track_caller]
fn assert_dead(cache: &Flotilla, prefix: &str, cause: &str) {
    let validated = Aws::root(cache).ecr("ValidatePullThroughCacheRule", &json!({"ecrRepositoryPrefix": prefix}));
    assert!(validated["failure"].as_str().is_some_and(|failure| failure.contains(cause)), "{validated}");
    let pulled = signed_in(cache).get(&manifest_path(&format!("{prefix}/app"), "latest"));
    let text = String::from_utf8_lossy(&pulled.body);
    assert!(pulled.status != 200 && text.contains(cause), "{prefix}: {text}");
}

#[test]
fn a_rule_gets_the_rights_of_an_allowed_role_and_never_those_of_the_node() {
    let (amazon, _folder) = start(Builder::new(crate::FLOTILLA), "");
    let (account, image) = (Aws::root(&amazon), Image::oci(360, &[1000]));
    account.ecr("CreateRepository", &json!({"repositoryName": "app"}));
    push::image(&signed_in(&amazon), "app", "latest", &image);
    // The node's own user could pull the image, and could assume the role `admin`.
    let node = create_user(&account, "node");
    let principal = json!({"AWS": "arn:aws:iam::000000000000:user/node"});
    let trust = json!({"Statement": {"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": principal}});
    for role in [("RoleName", "cache"), ("RoleName", "admin")] {
        iam(&account, "CreateRole", &[role, ("AssumeRolePolicyDocument", &trust.to_string())]);
        iam(&account, "PutRolePolicy", &[role, ("PolicyName", "ecr"), ("PolicyDocument", &allow("ecr:*", "*"))]);
    }
    let (cache, _folder) = start_cache(crate::FLOTILLA, &amazon, &node);
    let root = Aws::root(&cache);
    let caller = create_user(&root, "caller");

    caller.ecr("CreatePullThroughCacheRule", &rule("bare", None));
    assert_dead(&cache, "bare", "secret");
    let not_allowed = rule("admin", Some("arn:aws:iam::000000000000:role/admin"));
    assert_eq!(caller.ecr_refusal("CreatePullThroughCacheRule", &not_allowed), "AccessDeniedException");
    root.ecr("CreatePullThroughCacheRule", &not_allowed);
    assert_dead(&cache, "admin", "aws.allowed_roles");
    root.ecr("CreatePullThroughCacheRule", &rule("gone", Some(&format!("{ROLE}-gone"))));
    assert_dead(&cache, "gone", "STS does not let this node assume");

    let update = json!({"ecrRepositoryPrefix": "bare", "customRoleArn": ROLE});
    assert_eq!(caller.ecr_refusal("UpdatePullThroughCacheRule", &update), "AccessDeniedException");
    let refused = caller.try_ecr("CreatePullThroughCacheRule", &rule("ecr", Some(ROLE))).unwrap_err().to_string();
    assert!(refused.contains(&format!("iam:PassRole on resource: {ROLE}")), "{refused}");
    let policy = allow("iam:PassRole", ROLE);
    iam(&root, "PutUserPolicy", &[("UserName", "caller"), ("PolicyName", "pass"), ("PolicyDocument", &policy)]);
    caller.ecr("CreatePullThroughCacheRule", &rule("ecr", Some(ROLE)));
    let anonymous_status = || client(&cache).get(&manifest_path("ecr/app", "latest")).status;
    assert!(matches!(anonymous_status(), 401 | 403), "a role closes its rule to anonymous callers");
    pull(&signed_in(&cache), "ecr/app", "latest", &image);
    root.ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "ecr"}));
    assert!(matches!(anonymous_status(), 401 | 403), "the content stays private without its rule");
    assert_secret_not_leaked(&cache, &node.secret);

    // An older level would not mark the content as private.
    let (old, _folder) = start_cache(crate::FLOTILLA_PREVIOUS, &amazon, &node);
    Aws::root(&old).ecr("CreatePullThroughCacheRule", &rule("ecr", Some(ROLE)));
    assert_dead(&old, "ecr", "upgrade");
}
