//! Tests of policy enforcement in the OCI and AWS APIs.

use flotilla_aws::{
    Service,
    ecr::*,
    flotilla::{CreateAccessKey, CreateAccessKeyInput, PolicyDecision, SimulatePolicy, SimulatePolicyInput},
    sts::{GetCallerIdentity, GetCallerIdentityInput},
};
use flotilla_base::RequestId;
use flotilla_registry::{
    access::{Action, PrincipalArn, Resource},
    document::{Document, IdentityPolicies, Role, User},
    policy::managed,
};
use flotilla_server::test_client::{Reply, send};
use flotilla_service::{Caller, ServiceError};
use flotilla_state::Op;
use serde_json::{Value, json};

use super::{
    upstream::digest_of,
    world::{ACCOUNT, World, basic, long_term_credentials},
};

const MANIFEST: &str = "/v2/quay/a/b/manifests/v1";
/// A policy with the minimum permissions needed to pull.
const PULL_ONLY_POLICY: &str = r#"{"Version":"2012-10-17","Statement":[{"Sid":"Pull","Effect":"Allow","Action":["ecr:GetAuthorizationToken","ecr:BatchCheckLayerAvailability","ecr:GetDownloadUrlForLayer","ecr:BatchGetImage"],"Resource":"*"}]}"#;

pub(super) struct Key {
    id: String,
    secret: String,
}

impl Key {
    fn basic(&self) -> String {
        basic(&self.id, &self.secret)
    }

    pub(super) fn pair(&self) -> (&str, &str) {
        (&self.id, &self.secret)
    }
}

pub(super) async fn put(world: &World, document: impl Into<Document>) {
    let op = Op::PutDocument { expect_revision: 0, document: Box::new(document.into()) };
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
}

pub(super) fn policy_set(inline: &str, attached: &[&str]) -> IdentityPolicies {
    let inline = (!inline.is_empty()).then(|| ("own".to_owned(), inline.to_owned()));
    let arn = |name: &&str| format!("arn:aws:iam::aws:policy/{name}");
    IdentityPolicies { inline: inline.into_iter().collect(), attached: attached.iter().map(arn).collect() }
}

pub(super) async fn user(world: &World, name: &str, policies: IdentityPolicies) -> Key {
    put(world, User { name: name.into(), path: "/".into(), id: "AIDAEXAMPLE".into(), policies, ..User::default() })
        .await;
    let input = CreateAccessKeyInput { robot_name: Some(name.into()), expires_at: None };
    let key = world.call::<CreateAccessKey>(&input).await.unwrap().access_key;
    Key { id: key.access_key_id, secret: key.secret_access_key }
}

async fn set_registry(world: &World, statements: &str) {
    let policy_text = Some(format!(r#"{{"Version":"2012-10-17","Statement":[{statements}]}}"#));
    world.call::<PutRegistryPolicy>(&PutRegistryPolicyInput { policy_text }).await.unwrap();
}

fn on_repository(name: &str, statements: &str) -> SetRepositoryPolicyInput {
    let policy_text = Some(format!(r#"{{"Version":"2012-10-17","Statement":[{statements}]}}"#));
    SetRepositoryPolicyInput { repository_name: name.into(), policy_text, ..SetRepositoryPolicyInput::default() }
}

async fn create(world: &World, key: (&str, &str), name: &str) -> Result<(), String> {
    let input = CreateRepositoryInput { repository_name: name.into(), ..CreateRepositoryInput::default() };
    world.call_as::<CreateRepository>(key, &input).await.map(|_| ()).map_err(|error| error.code)
}

fn error(reply: &Reply) -> (u16, String, Value) {
    let body: Value = serde_json::from_slice(&reply.body).unwrap();
    let error = &body["errors"][0];
    (reply.status, error["code"].as_str().unwrap().to_owned(), error["detail"]["action"].clone())
}

#[tokio::test]
async fn a_pull_only_policy_allows_cached_images_but_no_imports() {
    let world = World::new(false).await;
    let node = user(&world, "node", policy_set(PULL_ONLY_POLICY, &[])).await;
    let login = node.basic();
    world.upstream.put_image("a/b", "v1", b"layer");
    world.upstream.put_image("a/b", "v2", b"other");
    let denied = error(&world.get(MANIFEST, &[&login]).await);
    assert_eq!(denied, (404, "NAME_UNKNOWN".into(), json!("ecr:CreateRepository")));
    assert_eq!(world.pull(MANIFEST, &[]).await.status, 200);
    assert_eq!(world.get(MANIFEST, &[&login]).await.status, 200, "a cached manifest must need no permission to import");
    let layer = format!("/v2/quay/a/b/blobs/{}", digest_of(b"layer"));
    assert_eq!(
        world.get(&layer, &[&login]).await.status,
        200,
        "the layers of a cached manifest must need no permission to import"
    );
    let denied = error(&world.get("/v2/quay/a/b/manifests/v2", &[&login]).await);
    assert_eq!(denied, (404, "MANIFEST_UNKNOWN".into(), json!("ecr:BatchImportUpstreamImage")));
    let denied = error(&world.get(&format!("/v2/quay/a/b/blobs/{}", digest_of(b"other")), &[&login]).await);
    assert_eq!(denied, (404, "BLOB_UNKNOWN".into(), json!("ecr:BatchImportUpstreamImage")));
    for (path, status) in [("/v2/", 200), ("/v2/_catalog", 403), ("/v2/quay/a/b/tags/list", 403)] {
        assert_eq!(world.get(path, &[&login]).await.status, status, "{path}");
    }
    let image = |tag: &str| BatchGetImageInput {
        repository_name: "quay/a/b".into(),
        image_ids: vec![ImageIdentifier { image_digest: None, image_tag: Some(tag.into()) }],
        ..BatchGetImageInput::default()
    };
    assert_eq!(world.call_as::<BatchGetImage>(node.pair(), &image("v1")).await.unwrap().images.len(), 1);
    let missing = world.call_as::<BatchGetImage>(node.pair(), &image("v2")).await.unwrap();
    assert_eq!(missing.failures[0].failure_code, "ImageNotFound");
    assert_eq!(create(&world, node.pair(), "own/app").await, Err("AccessDeniedException".into()));

    // With the import permission set to `RULE`, any caller that may read may also import.
    let by_rule = PutAccountSettingInput { name: "PULL_THROUGH_IMPORT_PERMISSION".into(), value: "RULE".into() };
    world.call::<PutAccountSetting>(&by_rule).await.unwrap();
    assert_eq!(world.get("/v2/quay/a/b/manifests/v2", &[&login]).await.status, 200);
    assert_eq!(create(&world, node.pair(), "own/app").await, Err("AccessDeniedException".into()));
}

#[tokio::test]
async fn a_registry_policy_limits_repository_creation_to_a_role_and_root_can_delete_it() {
    let world = World::new(true).await;
    let admin = user(&world, "admin", policy_set("", &["AdministratorAccess"])).await;
    let policies = policy_set("", &[]);
    put(&world, Role { name: "devops-role".into(), path: "/".into(), policies, ..Role::default() }).await;
    let role = format!("arn:aws:iam::{ACCOUNT}:role/devops-role");
    let actions = r#"["ecr:CreateRepository","ecr:DeleteRepository"]"#;
    let may = format!(r#"{{"Effect":"Allow","Principal":{{"AWS":"{role}"}},"Action":{actions},"Resource":"*"}}"#);
    set_registry(&world, &may).await;
    assert_eq!(create(&world, admin.pair(), "own/one").await, Ok(()), "an Allow must not restrict other principals");
    let nobody_else = format!(
        r#"{{"Sid":"NobodyElse","Effect":"Deny","Principal":"*","Action":{actions},"Resource":"*","Condition":{{"ArnNotEquals":{{"aws:PrincipalArn":"{role}"}}}}}}"#
    );
    set_registry(&world, &format!("{may},{nobody_else}")).await;
    assert_eq!(create(&world, admin.pair(), "own/two").await, Err("AccessDeniedException".into()));
    let root = (super::world::KEY_ID, super::world::SECRET);
    assert_eq!(create(&world, root, "own/two").await, Err("AccessDeniedException".into()));
    let session =
        Caller::internal(PrincipalArn(format!("arn:aws:sts::{ACCOUNT}:assumed-role/devops-role/alice")), RequestId(1));
    let on = Resource::Repository("own/two".parse().unwrap());
    let allow = async |caller: &Caller, action| world.services.access.allow(caller, Action(action), &on).await.is_ok();
    assert!(allow(&session, "ecr:CreateRepository").await);
    assert!(!allow(&session, "ecr:BatchGetImage").await);
    // A session policy limits the session to the actions that it allows.
    let reads = r#"{"Statement":{"Effect":"Allow","Action":"ecr:BatchGetImage","Resource":"*"}}"#;
    let narrow = Caller { session_policy: Some(reads.into()), ..session };
    assert!(!allow(&narrow, "ecr:CreateRepository").await);

    // The first pull of an image creates a repository, so the policy denies it too, even for anonymous callers.
    world.upstream.put_image("a/b", "v1", b"layer");
    assert_eq!(world.get(MANIFEST, &[]).await.status, 401);
    let denied = error(&world.pull(MANIFEST, &[]).await);
    assert_eq!(denied, (404, "NAME_UNKNOWN".into(), json!("ecr:CreateRepository")));

    let input = SimulatePolicyInput {
        principal: Some("admin".into()),
        action: "ecr:CreateRepository".into(),
        resource: Some("own/two".into()),
        source_ip: None,
    };
    let simulated = world.call::<SimulatePolicy>(&input).await.unwrap();
    assert_eq!(simulated.decision, PolicyDecision::ExplicitDeny);
    assert_eq!(simulated.deciding_policy.as_deref(), Some("registry policy"));
    assert_eq!(simulated.deciding_statement.as_deref(), Some("NobodyElse"));
    let input = SimulatePolicyInput { principal: Some("role/devops-role".into()), ..input };
    assert_eq!(world.call::<SimulatePolicy>(&input).await.unwrap().decision, PolicyDecision::Allowed);

    set_registry(&world, r#"{"Effect":"Deny","Principal":"*","Action":"ecr:*","Resource":"*"}"#).await;
    assert_eq!(world.pull("/v2/_catalog", &[]).await.status, 403);
    let deleted = world.call::<DeleteRegistryPolicy>(&DeleteRegistryPolicyInput {}).await.unwrap();
    assert!(deleted.policy_text.contains("ecr:*"));
    assert_eq!(create(&world, admin.pair(), "own/two").await, Ok(()));
    let gone = world.call::<GetRegistryPolicy>(&GetRegistryPolicyInput {}).await.unwrap_err();
    assert_eq!(gone.code, "RegistryPolicyNotFoundException");
    assert_eq!(gone.message, format!("Registry policy does not exist in the registry with id '{ACCOUNT}'"));
}

#[tokio::test]
async fn a_repository_policy_can_deny_all_users_but_one() {
    let world = World::new(true).await;
    let (ci, other) = (
        user(&world, "ci", policy_set(managed::ALL[4].1, &[])).await,
        user(&world, "other", policy_set("", &["AdministratorAccess"])).await,
    );
    world.upstream.put_image("a/b", "v1", b"layer");
    for lines in [&[][..], &[&*ci.basic()], &[&*other.basic()]] {
        assert_eq!(world.get(MANIFEST, lines).await.status, 200);
    }
    let only_ci = format!(
        r#"{{"Sid":"OnlyCi","Effect":"Deny","NotPrincipal":{{"AWS":["arn:aws:iam::{ACCOUNT}:user/ci","arn:aws:iam::{ACCOUNT}:root"]}},"Action":"ecr:*"}}"#
    );
    let input = on_repository("quay/a/b", &only_ci);
    let locked = world.call_as::<SetRepositoryPolicy>(other.pair(), &input).await.unwrap_err();
    assert_eq!(locked.code, "InvalidParameterException", "{}", locked.message);
    assert_eq!(world.get(MANIFEST, &[&other.basic()]).await.status, 200, "the refused policy must not take effect");
    let forced = SetRepositoryPolicyInput { force: true, ..input.clone() };
    let set = world.call_as::<SetRepositoryPolicy>(other.pair(), &forced).await.unwrap();
    assert_eq!(Some(set.policy_text), input.policy_text);
    assert_eq!(world.get(MANIFEST, &[&ci.basic()]).await.status, 200);
    assert_eq!(world.pull(MANIFEST, &[]).await.status, 200);
    assert_eq!(world.get(MANIFEST, &[&other.basic()]).await.status, 403);
    assert_eq!(world.get(MANIFEST, &[]).await.status, 401);
    assert_eq!(world.get("/v2/_catalog", &[&other.basic()]).await.text(), r#"{"repositories":[]}"#);
    assert_eq!(world.get("/v2/_catalog", &[&ci.basic()]).await.text(), r#"{"repositories":["quay/a/b"]}"#);
    assert!(world.call_as::<SetRepositoryPolicy>(other.pair(), &forced).await.is_err());
    // Root can delete a policy even if that policy denies root.
    let nobody = on_repository("quay/a/b", r#"{"Effect":"Deny","Principal":"*","Action":"ecr:*"}"#);
    world.call::<SetRepositoryPolicy>(&nobody).await.unwrap();
    assert_eq!(world.pull(MANIFEST, &[]).await.status, 403);
    let input = DeleteRepositoryPolicyInput { registry_id: None, repository_name: "quay/a/b".into() };
    assert!(world.call::<DeleteRepositoryPolicy>(&input).await.unwrap().policy_text.contains("Deny"));
    assert_eq!(world.get(MANIFEST, &[&other.basic()]).await.status, 200);
    let gone = world.call::<DeleteRepositoryPolicy>(&input).await.unwrap_err();
    assert_eq!(gone.code, "RepositoryPolicyNotFoundException");
    let text = "Repository policy does not exist for the repository with name 'quay/a/b' in the registry with id";
    assert_eq!(gone.message, format!("{text} '{ACCOUNT}'"));
}

#[tokio::test]
async fn lists_contain_only_repositories_the_caller_may_see() {
    let world = World::new(false).await;
    let root = (super::world::KEY_ID, super::world::SECRET);
    for name in ["red/a", "red/b", "blue/a"] {
        create(&world, root, name).await.unwrap();
    }
    let tag = TagResourceInput {
        resource_arn: format!("arn:aws:ecr:us-east-1:{ACCOUNT}:repository/blue/a"),
        tags: Some(vec![Tag { key: "team".into(), value: "red".into() }]),
    };
    world.call::<TagResource>(&tag).await.unwrap();
    let see =
        |more: &str| format!(r#"{{"Statement":{{"Effect":"Allow","Action":"ecr:DescribeRepositories",{more}}}}}"#);
    let by_name = user(&world, "name", policy_set(&see(r#""Resource":"arn:aws:ecr:*:*:repository/red/*""#), &[])).await;
    let by_tag = r#""Resource":"*","Condition":{"StringEquals":{"ecr:ResourceTag/team":"red"}}"#;
    let by_tag = user(&world, "tag", policy_set(&see(by_tag), &[])).await;
    let nobody = user(&world, "nobody", policy_set("", &[])).await;
    for (key, seen) in [(&by_name, vec!["red/a", "red/b"]), (&by_tag, vec!["blue/a"])] {
        let catalog: Value = serde_json::from_slice(&world.get("/v2/_catalog", &[&key.basic()]).await.body).unwrap();
        assert_eq!(catalog, json!({ "repositories": seen }));
        let all = DescribeRepositoriesInput::default();
        let found = world.call_as::<DescribeRepositories>(key.pair(), &all).await.unwrap().repositories;
        assert_eq!(found.iter().map(|found| found.repository_name.as_str()).collect::<Vec<_>>(), seen);
    }
    assert_eq!(world.get("/v2/_catalog", &[&nobody.basic()]).await.status, 403);
}

#[tokio::test]
async fn conditions_match_source_ip_and_request_tags() {
    let world = World::with(false, |mut listeners| {
        listeners.http.trusted_proxies.push("127.0.0.0/8".parse().unwrap());
        listeners.http.allow_plaintext = true;
        listeners
    })
    .await;
    let office = r#"{"Version":"2012-10-17","Statement":[
        {"Effect":"Allow","Action":"ecr:*","Resource":"*","Condition":{"IpAddress":{"aws:SourceIp":"192.0.2.0/24"}}},
        {"Effect":"Deny","Action":"ecr:CreateRepository","Resource":"*","Condition":{"Null":{"aws:RequestTag/team":"true"}}}]}"#;
    let key = user(&world, "office", policy_set(office, &[])).await;
    for (from, status) in [("192.0.2.1", 200), ("192.0.3.1", 403)] {
        let forwarded = format!("Forwarded: for={from}");
        assert_eq!(world.get("/v2/_catalog", &[&forwarded, &key.basic()]).await.status, status, "{from}");
    }
    let anywhere = office.replace("192.0.2.0/24", "127.0.0.0/8");
    let key = user(&world, "here", policy_set(&anywhere, &[])).await;
    assert_eq!(create(&world, key.pair(), "own/app").await, Err("AccessDeniedException".into()));
    let tags = Some(vec![Tag { key: "team".into(), value: "red".into() }]);
    let input = CreateRepositoryInput { repository_name: "own/app".into(), tags, ..CreateRepositoryInput::default() };
    world.call_as::<CreateRepository>(key.pair(), &input).await.unwrap();
}

/// Returns input that has the required members of most operations. An operation ignores members that it does not know.
fn universal_input() -> Value {
    let of_iam = json!({
        "UserName": "nobody", "RoleName": "role", "PolicyName": "policy", "PolicyDocument": "{}", "Status": "Active",
        "AssumeRolePolicyDocument": "{}", "PolicyArn": format!("arn:aws:iam::{ACCOUNT}:policy/policy"), "VersionId": "v1",
        "AccessKeyId": "AKIA0000000000000000", "RoleArn": format!("arn:aws:iam::{ACCOUNT}:role/role"),
        "RoleSessionName": "me", "WebIdentityToken": "a.b.c",
    });
    let of_flotilla = json!({
        "image": "own/app:v1", "images": ["own/app:v1"], "warmingId": "1f", "robotName": "robot", "enabled": false,
        "accessKeyId": "AKIA0000000000000000", "backupId": "0", "node": "n1", "weight": 1, "migrationId": "1f",
        "profileName": "ci", "platformId": "Notation-OCI-SHA384-ECDSA",
    });
    let mut all = json!({
        "repositoryName": "own/app", "resourceArn": format!("arn:aws:ecr:us-east-1:{ACCOUNT}:repository/own/app"),
        "imageIds": [{"imageTag": "v1"}], "imageId": {"imageTag": "v1"}, "imageTag": "v1",
        "tags": [{"Key": "a", "Value": "b"}], "tagKeys": ["a"], "imageTagMutability": "MUTABLE",
        "imageScanningConfiguration": {"scanOnPush": true}, "policyText": "{}", "ecrRepositoryPrefix": "quay",
        "upstreamRegistryUrl": "quay.io", "prefix": "own", "appliedFor": ["PULL_THROUGH_CACHE"],
        "name": "BLOB_MOUNTING", "value": "ENABLED", "action": "ecr:PutImage", "SecretId": "secret", "Name": "secret", "SecretString": "x",
        "lifecyclePolicyText": " ".repeat(100), "replicationConfiguration": {"rules": []},
        "signingConfiguration": {"rules": []}, "repositoryNames": ["own/app"], "targetStorageClass": "ARCHIVE",
        "principalArn": format!("arn:aws:iam::{ACCOUNT}:user/scanner"), "ResourcePolicy": "{}",
        "replicationBackfillId": "01234567-89ab-cdef-0123-456789abcdef",
        "destination": {"region": "eu-west-1", "registryId": ACCOUNT}, "layerDigest": "sha256:00", "layerDigests": ["sha256:00"],
        "VersionStage": "x", "TagKeys": ["a"], "Tags": [{"Key": "a", "Value": "b"}],
    });
    let of_kms = json!({ "KeyId": "key", "TargetKeyId": "key", "AliasName": "alias/a", "Description": "" });
    for more in [of_iam, of_flotilla, of_kms] {
        if let (Value::Object(all), Value::Object(more)) = (&mut all, more) {
            all.extend(more);
        }
    }
    all
}

#[tokio::test]
async fn every_operation_fails_without_its_permission() {
    let world = World::new(false).await;
    let key = user(&world, "nobody", policy_set("", &[])).await;
    let caller = Caller::internal(PrincipalArn::user(ACCOUNT, "nobody"), RequestId(1));
    let body = universal_input().to_string();
    let (mut denied, mut rows) = (0, 0);
    for (service, name, action) in crate::aws::operations() {
        // These operations need no permission. They give callers only their own identity, or what they may read anyway.
        if [
            "GetCallerIdentity",
            "GetSessionToken",
            "CreateConsoleLink",
            "DescribeSignIn",
            "ListScannedImages",
            "ScanImages",
            "ReviewPolicy",
        ]
        .contains(&name)
        {
            continue;
        }
        rows += 1;
        for on in [
            Resource::Registry,
            Resource::Cluster,
            Resource::Repository("own/app".parse().unwrap()),
            Resource::Secret("secret".into()),
        ] {
            let allowed = world.services.access.allow(&caller, action, &on).await;
            assert!(matches!(allowed, Err(ServiceError::Denied { .. })), "{name} on {on:?}");
        }
        // These handlers judge the caller themselves, and a request with unknown members would not reach them.
        let body = match name {
            "WarmImage" => r#"{"image": "own/app:v1"}"#,
            "StartWarming" => r#"{"images": ["own/app:v1"]}"#,
            "EndSession" | "RelaySignIn" => "{}",
            _ => body.as_str(),
        };
        let target = format!("{}.{name}", service.target_prefix());
        let headers = [("content-type", "application/x-amz-json-1.1"), ("x-amz-target", target.as_str())];
        let reply =
            world.post_as(&long_term_credentials(key.pair()), body.as_bytes(), service.signing_name(), &headers).await;
        assert_ne!(reply.status, 200, "{name}: {}", reply.text());
        denied += usize::from(reply.text().contains("AccessDenied"));
    }
    assert!(denied * 10 >= rows * 8, "only {denied} of {rows} got as far as the permission");
    world.call_as::<GetCallerIdentity>(key.pair(), &GetCallerIdentityInput {}).await.unwrap();
    assert!(crate::aws::operations().any(|(service, ..)| service == Service::Ecr));
}

/// `ListImageReferrers` has no action of its own; its handler checks `ecr:BatchGetImage` instead.
#[tokio::test]
async fn denied_referrer_listing_names_the_missing_action() {
    let world = World::new(false).await;
    let key = user(&world, "nobody", policy_set("", &[])).await;
    let subject_id = SubjectIdentifier { image_digest: digest_of(b"image").to_string() };
    let input = ListImageReferrersInput { repository_name: "own/app".into(), subject_id, ..Default::default() };
    let refused = world.call_as::<ListImageReferrers>(key.pair(), &input).await.unwrap_err();
    assert_eq!(refused.code, "AccessDeniedException");
    let text = format!(
        "User: arn:aws:iam::{ACCOUNT}:user/nobody is not authorized to perform: ecr:BatchGetImage on resource: arn:aws:ecr:"
    );
    assert!(refused.message.starts_with(&text), "{}", refused.message);
}

#[tokio::test]
async fn every_oci_endpoint_is_denied_without_its_permission() {
    let world = World::new(false).await;
    let login = user(&world, "nobody", policy_set("", &[])).await.basic();
    world.upstream.put_image("a/b", "v1", b"layer");
    assert_eq!(world.pull(MANIFEST, &[]).await.status, 200);
    let digest = digest_of(b"layer");
    for name in ["quay/a/b", "quay/c/d", "own/app"] {
        for (method, path) in [
            ("GET", format!("{name}/manifests/v1")),
            ("HEAD", format!("{name}/manifests/v1")),
            ("GET", format!("{name}/manifests/{digest}")),
            ("GET", format!("{name}/blobs/{digest}")),
            ("HEAD", format!("{name}/blobs/{digest}")),
            ("GET", format!("{name}/tags/list")),
            ("GET", format!("{name}/referrers/{digest}")),
            ("GET", "_catalog".to_owned()),
            ("POST", format!("{name}/blobs/uploads/")),
            ("GET", format!("{name}/blobs/uploads/x")),
            ("PATCH", format!("{name}/blobs/uploads/x")),
            ("PUT", format!("{name}/blobs/uploads/x?digest={digest}")),
            ("DELETE", format!("{name}/blobs/uploads/x")),
            ("PUT", format!("{name}/manifests/v1")),
            ("DELETE", format!("{name}/manifests/{digest}")),
            ("DELETE", format!("{name}/blobs/{digest}")),
        ] {
            let status = send(world.to, method, &format!("/v2/{path}"), &[&login], b"").await.status;
            assert_eq!(status, 403, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn only_a_caller_who_may_import_is_shown_the_upstreams_lists() {
    let world = World::new(false).await;
    let reader = user(&world, "reader", policy_set("", &["AmazonEC2ContainerRegistryReadOnly"])).await.basic();
    let (image, _) = world.upstream.put_image("a/b", "v1", b"layer");
    assert_eq!(world.pull(MANIFEST, &[]).await.status, 200);
    // The import's own search for signatures must not store the list below.
    let (name, mut view) = ("quay/a/b".parse().unwrap(), world.consensus.view());
    view.wait_until(|view| view.tables().signature_fetch(&name, &image).unwrap().is_some()).await.unwrap();
    let signature = digest_of(b"signature").to_string();
    let index = json!({ "schemaVersion": 2, "manifests": [{ "digest": signature }] }).to_string();
    world.upstream.put(format!("/v2/a/b/referrers/{image}"), "application/json", index.as_bytes());
    world.upstream.put("/v2/a/b/tags/list".into(), "application/json", br#"{"tags":["v1","v2"]}"#);
    for (path, only_upstream) in [("tags/list".to_owned(), "v2"), (format!("referrers/{image}"), &signature)] {
        let path = format!("/v2/quay/a/b/{path}");
        let reply = world.get(&path, &[&reader]).await;
        assert_eq!((reply.status, reply.text().contains(only_upstream)), (200, false), "{path}");
        let reply = world.pull(&path, &[]).await;
        assert_eq!((reply.header("x-flotilla-cache"), reply.text().contains(only_upstream)), ("miss", true), "{path}");
    }
}

/// A mount gives access to a blob just as a pull does, so it needs the same permission (invariant 6).
#[tokio::test]
async fn mounting_a_blob_requires_pull_permission_on_the_source() {
    let world = World::for_pushes().await;
    let on = PutAccountSettingInput { name: "BLOB_MOUNTING".into(), value: "ENABLED".into() };
    world.call::<PutAccountSetting>(&on).await.unwrap();
    let digest = world.push_blob("own/closed", b"layer").await;
    let mount = format!("/v2/own/app/blobs/uploads/?mount={digest}&from=own/closed");
    let of = |names: &str| format!(r#"{{"Statement":{{"Effect":"Allow","Action":"ecr:*","Resource":[{names}]}}}}"#);
    let (app, closed) = (r#""arn:aws:ecr:*:*:repository/own/app""#, r#""arn:aws:ecr:*:*:repository/own/closed""#);
    for (name, policy, status) in [("one", of(app), 202), ("other", of(&format!("{app},{closed}")), 201)] {
        let key = user(&world, name, policy_set(&policy, &[])).await;
        let mounted = send(world.to, "POST", &mount, &[&key.basic()], b"").await;
        assert_eq!(mounted.status, status, "{name}: {}", mounted.text());
        let got = world.pull(&format!("/v2/own/app/blobs/{digest}"), &[]).await.status;
        assert_eq!(got, if status == 201 { 200 } else { 404 }, "{name}");
    }
}

#[tokio::test]
async fn an_invalid_policy_is_rejected_and_the_old_one_stays() {
    let world = World::new(false).await;
    create(&world, (super::world::KEY_ID, super::world::SECRET), "own/app").await.unwrap();
    let good = r#"{"Effect":"Deny","Principal":{"AWS":"000000000000"},"Action":"ecr:PutImage","Resource":"*"}"#;
    world.call::<SetRepositoryPolicy>(&on_repository("own/app", good)).await.unwrap();
    set_registry(&world, good).await;
    let deep = format!("{}{}", r#"{"Statement":"#.repeat(700), "}".repeat(700));
    let texts = [
        String::new(),
        "{".into(),
        r#"{"Version":"2012-10-17"}"#.into(),
        good.into(),
        format!(r#"{{"Statement":{good},"Statement":{good}}}"#),
        format!(r#"{{"Statement":{}}}"#, good.replace("Deny", "Perhaps")),
        format!(r#"{{"Statement":{}}}"#, good.replace("ecr:PutImage", "s3:GetObject")),
        deep,
        format!(r#"{{"Statement":{good}}}{}"#, " ".repeat(10_240)),
    ];
    for text in texts {
        let policy_text = Some(text.clone());
        let input = SetRepositoryPolicyInput { policy_text, ..on_repository("own/app", "") };
        let repository = world.call::<SetRepositoryPolicy>(&input).await.unwrap_err();
        let input = PutRegistryPolicyInput { policy_text: Some(text.clone()) };
        let registry = world.call::<PutRegistryPolicy>(&input).await.unwrap_err();
        let start: String = text.chars().take(60).collect();
        for (found, kind) in [(repository, "repository"), (registry, "registry")] {
            assert_eq!((found.status, found.code.as_str()), (400, "InvalidParameterException"), "{start}");
            if text.len() <= 10_240 {
                let expected = format!(
                    "Invalid parameter at 'PolicyText' failed to satisfy constraint: 'Invalid {kind} policy provided'"
                );
                assert_eq!(found.message, expected, "{start}");
            }
        }
    }
    let input = GetRepositoryPolicyInput { registry_id: None, repository_name: "own/app".into() };
    assert!(world.call::<GetRepositoryPolicy>(&input).await.unwrap().policy_text.contains("000000000000"));
    let held = world.call::<GetRegistryPolicy>(&GetRegistryPolicyInput {}).await.unwrap();
    assert!(held.policy_text.contains("000000000000"));
    let input = GetRepositoryPolicyInput { repository_name: "own/none".into(), ..input };
    assert_eq!(world.call::<GetRepositoryPolicy>(&input).await.unwrap_err().code, "RepositoryNotFoundException");

    // With the older scope `V1`, a registry policy may contain only three actions, and `PutImage` is not one of them.
    let scope = PutAccountSettingInput { name: "REGISTRY_POLICY_SCOPE".into(), value: "V1".into() };
    world.call::<PutAccountSetting>(&scope).await.unwrap();
    let policy_text = Some(format!(r#"{{"Statement":{good}}}"#));
    assert!(world.call::<PutRegistryPolicy>(&PutRegistryPolicyInput { policy_text }).await.is_err());
    set_registry(&world, &good.replace("PutImage", "ReplicateImage")).await;
}
