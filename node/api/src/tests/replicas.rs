//! Tests the receiving side of replication: what a key for another account may do, and what its pushes cause.

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_aws::{
    Service::{Ecr, Flotilla, Sts},
    flotilla::{ListPullsOutput, PullRecord},
};
use flotilla_base::RequestId;
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::Host;
use flotilla_server::test_client::{Reply, send};
use flotilla_service::{AccessConfig, Caller};
use flotilla_state::Arrival;
use serde_json::{Value, json};

use super::{
    push::{manifest, sha256},
    world::{ACCOUNT, KEY_ID, SECRET, World, basic},
};

const OTHER: &str = "111111111111";
const HEADER: &str = "flotilla-replica-of: 111111111111/ap-south-1";
const REPLICATE: &str = "ecr:ReplicateImage";
const CREATE: &str = "ecr:CreateRepository";
const DELETE: &str = "ecr:BatchDeleteImage";

/// A node, and a key for the account [`OTHER`].
struct Sender {
    world: World,
    id: String,
    secret: String,
}

impl Sender {
    async fn new() -> Self {
        let world = World::new(false).await;
        let key = world.json(Flotilla, "CreateAccountKey", json!({"accountId": OTHER})).await["accessKey"].take();
        let [id, secret] = ["accessKeyId", "secretAccessKey"].map(|member| key[member].as_str().unwrap().to_owned());
        Self { world, id, secret }
    }

    /// Sets a registry policy in the form of AWS's documentation.
    async fn grant(&self, actions: &[&str], repositories: &str) {
        let statement = json!({
            "Sid": "ReplicationAccessCrossAccount",
            "Effect": "Allow",
            "Principal": {"AWS": format!("arn:aws:iam::{OTHER}:root")},
            "Action": actions,
            "Resource": [format!("arn:aws:ecr:eu-central-1:{ACCOUNT}:repository/{repositories}")],
        });
        let policy = json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
        self.world.json(Ecr, "PutRegistryPolicy", json!({"policyText": policy})).await;
    }

    async fn send(&self, method: &str, target: &str, body: &[u8]) -> Reply {
        send(self.world.to, method, target, &[&basic(&self.id, &self.secret), HEADER], body).await
    }

    async fn upload(&self, repository: &str, blob: &[u8]) -> Reply {
        self.send("POST", &format!("/v2/{repository}/blobs/uploads/?digest={}", sha256(blob)), blob).await
    }

    /// Pushes an image with one blob, and returns its digest.
    async fn push(&self, repository: &str, tag: &str, blob: &[u8]) -> String {
        let image = manifest(&[blob], json!({}));
        for reply in [
            self.upload(repository, blob).await,
            self.send("PUT", &format!("/v2/{repository}/manifests/{tag}"), &image).await,
        ] {
            assert_eq!(reply.status, 201, "{}", reply.text());
        }
        sha256(&image)
    }

    async fn ecr(&self, name: &str, input: Value) -> Result<Value, String> {
        self.world.json_as((&self.id, &self.secret), Ecr, name, input).await
    }

    fn arrival(&self, repository: &str, digest: &str) -> Option<Arrival> {
        let view = self.world.consensus.view().load();
        view.tables().arrival(&repository.parse().unwrap(), &digest.parse().unwrap()).unwrap()
    }
}

#[track_caller]
fn assert_denied(reply: &Reply, cause: &str) {
    let body: Value = serde_json::from_slice(&reply.body).unwrap();
    let message = body["errors"][0]["message"].as_str().unwrap();
    assert!(reply.status == 403 && message.contains(cause), "{} {message}", reply.status);
}

#[tokio::test]
async fn the_registry_policy_decides_and_a_denial_names_the_missing_action() {
    let sender = Sender::new().await;
    assert_eq!(sender.send("GET", "/v2/", b"").await.status, 200);
    assert_denied(&sender.upload("own/app", b"a").await, REPLICATE);
    sender.grant(&[REPLICATE], "own/*").await;
    assert_denied(&sender.upload("own/app", b"a").await, CREATE);
    sender.grant(&[REPLICATE, CREATE], "own/*").await;
    let digest = sender.push("own/app", "v1", b"a").await;
    assert_denied(&sender.upload("other/app", b"a").await, REPLICATE);

    let (blob, image) = (format!("/v2/own/app/blobs/{}", sha256(b"a")), "/v2/own/app/manifests/v1");
    for (method, target) in
        [("HEAD", blob.as_str()), ("HEAD", image), ("GET", &format!("/v2/own/app/referrers/{digest}"))]
    {
        assert_eq!(sender.send(method, target, b"").await.status, 200, "{target}");
    }
    sender.grant(&["ecr:*"], "*").await;
    assert_denied(&sender.send("GET", &blob, b"").await, "ecr:GetDownloadUrlForLayer");
    assert_denied(&sender.send("GET", "/v2/_catalog", b"").await, "ecr:DescribeRepositories");
    assert_denied(&sender.send("DELETE", image, b"").await, DELETE);
    sender.grant(&[REPLICATE, DELETE], "*").await;
    assert_eq!(sender.send("DELETE", image, b"").await.status, 202);
}

#[tokio::test]
async fn a_replica_uses_the_replication_template_keeps_immutable_tags_and_is_reported() {
    let sender = Sender::new().await;
    let world = &sender.world;
    let template = json!({"prefix": "own", "appliedFor": ["REPLICATION"], "imageTagMutability": "IMMUTABLE"});
    world.json(Ecr, "CreateRepositoryCreationTemplate", template).await;
    sender.grant(&[REPLICATE, CREATE], "*").await;
    let (first, second) = (sender.push("own/app", "v1", b"a").await, sender.push("own/app", "v1", b"b").await);
    assert_eq!(world.pull("/v2/own/app/manifests/v1", &[]).await.header("docker-content-digest"), first);
    let replica = Arrival::Replica { account_id: OTHER.into(), region: "ap-south-1".into() };
    assert_eq!(sender.arrival("own/app", &second), Some(replica));

    let events = world.json(Flotilla, "ListEvents", json!({"fromNumber": 0})).await.to_string().replace('\\', "");
    assert_eq!(events.matches(r#""source-account":"111111111111""#).count(), 2, "{events}");
    assert!(events.contains(r#""source-region":"ap-south-1""#) && events.contains("ECR Replication Action"));
    let audit = world.json(Flotilla, "ListAuditRecords", json!({"action": "PutImage"})).await;
    assert_eq!(audit["auditRecords"][0]["otherAccountId"], OTHER, "{audit}");
    assert_eq!(audit["auditRecords"][0]["resource"], "repository/own/app:v1");
}

#[tokio::test]
async fn the_pull_log_tells_another_account_from_root() {
    let sender = Sender::new().await;
    sender.grant(&[REPLICATE, CREATE], "*").await;
    sender.push("own/app", "v1", b"a").await;
    assert_eq!(sender.world.pull("/v2/own/app/manifests/v1", &[]).await.status, 200);
    assert_eq!(sender.send("GET", "/v2/own/app/manifests/v1", b"").await.status, 200);
    assert_eq!(sender.send("GET", &format!("/v2/own/app/blobs/{}", sha256(b"a")), b"").await.status, 403);

    let list = async |input: Value| {
        serde_json::from_value::<ListPullsOutput>(sender.world.json(Flotilla, "ListPulls", input).await).unwrap()
    };
    let mut names: Vec<_> = list(json!({})).await.pulls.iter().map(PullRecord::principal_name).collect();
    names.sort();
    assert_eq!(names, ["account 111111111111", "root"]);
    let failures = list(json!({"failed": true})).await.failures.unwrap();
    assert_eq!(failures[0].principal_name().unwrap(), "account 111111111111");
}

#[tokio::test]
async fn blobs_are_mounted_only_between_repositories_that_the_account_replicates_to() {
    let sender = Sender::new().await;
    sender.world.json(Ecr, "PutAccountSetting", json!({"name": "BLOB_MOUNTING", "value": "ENABLED"})).await;
    sender.world.json(Ecr, "CreateRepository", json!({"repositoryName": "closed"})).await;
    sender.world.push_blob("closed", b"b").await;
    sender.grant(&[REPLICATE, CREATE], "own/*").await;
    sender.push("own/app", "v1", b"a").await;
    for (from, blob, status) in [("own/app", b"a", 201), ("closed", b"b", 202)] {
        let target = format!("/v2/own/next/blobs/uploads/?mount={}&from={from}", sha256(blob));
        assert_eq!(sender.send("POST", &target, b"").await.status, status, "{from}");
    }
}

#[tokio::test]
async fn a_cache_rule_takes_replicas_only_if_it_allows_pushes_and_fetches_nothing_for_the_sender() {
    let sender = Sender::new().await;
    sender.grant(&["ecr:*"], "*").await;
    sender.world.upstream.put_image("a/b", "v1", b"layer");
    assert_eq!(sender.send("HEAD", "/v2/quay/a/b/manifests/v1", b"").await.status, 404);
    let refused = sender.upload("quay/a/b", b"a").await;
    assert!(refused.status >= 400 && refused.text().contains("cache rule"), "{}", refused.text());
}

#[tokio::test]
async fn the_header_of_a_replica_is_refused_from_any_other_caller() {
    let sender = Sender::new().await;
    let (world, root, own) = (&sender.world, basic(KEY_ID, SECRET), basic(&sender.id, &sender.secret));
    assert_denied(&world.get("/v2/", &[&root, HEADER]).await, "flotilla key create --for-account 111111111111");
    assert_denied(&world.get("/v2/", &[&own, "flotilla-replica-of: 222222222222/r"]).await, "222222222222");
    assert_denied(&world.get("/v2/", &[&root, &format!("flotilla-replica-of: {ACCOUNT}/r")]).await, "account_id");
    assert_eq!(world.get("/v2/", &[&own, "flotilla-replica-of: 111111111111/<b>"]).await.status, 400);
    assert_eq!(world.get("/v2/", &[HEADER]).await.status, 401);
}

#[tokio::test]
async fn the_key_works_as_aws_keys_for_replication_and_for_nothing_else() {
    let sender = Sender::new().await;
    let (world, key) = (&sender.world, (sender.id.as_str(), sender.secret.as_str()));
    sender.grant(&["ecr:*"], "*").await;
    let input = json!({"repositoryName": "app", "imageTagMutability": "IMMUTABLE"});
    let created = sender.ecr("CreateRepository", input.clone()).await.unwrap();
    assert_eq!(created["repository"]["imageTagMutability"], "MUTABLE", "the sender must not choose settings");
    assert_eq!(sender.ecr("CreateRepository", input).await.unwrap_err(), "RepositoryAlreadyExistsException");

    let token = sender.ecr("GetAuthorizationToken", json!({})).await.unwrap();
    let token = token["authorizationData"][0]["authorizationToken"].as_str().unwrap();
    assert!(BASE64_STANDARD.decode(token).unwrap().starts_with(b"AWS:"));
    let (login, image) = (format!("Authorization: Basic {token}"), manifest(&[b"a"], json!({})));
    sender.upload("app", b"a").await;
    assert_eq!(send(world.to, "PUT", "/v2/app/manifests/v1", &[&login], &image).await.status, 201);
    let replica = Arrival::Replica { account_id: OTHER.into(), region: String::new() };
    assert_eq!(sender.arrival("app", &sha256(&image)), Some(replica));

    assert_eq!(world.json_as(key, Sts, "GetCallerIdentity", json!({})).await.unwrap()["Account"], OTHER);
    let visitor = Caller::internal(PrincipalArn::anonymous(), RequestId(1));
    assert!(world.services.console.sign_in(&visitor, key.0, key.1).await.is_err());
    let caller = Caller::internal(PrincipalArn::root(OTHER), RequestId(1));
    let is_open = |name, action| world.services.access.check_other_account(&caller, name, action).is_ok();
    let open = crate::aws::operations().filter(|(_, name, action)| is_open(name, *action));
    let mut open: Vec<_> = open.map(|(_, name, _)| name).collect();
    open.sort_unstable();
    let expected = "BatchCheckLayerAvailability BatchDeleteImage BatchGetImage CompleteLayerUpload CreateRepository \
                    GetAuthorizationToken GetCallerIdentity InitiateLayerUpload PutImage UploadLayerPart";
    assert_eq!(open.join(" "), expected);
    for (service, name) in [(Sts, "GetSessionToken"), (Flotilla, "CreateConsoleLink")] {
        assert!(world.json_as(key, service, name, json!({})).await.unwrap_err().starts_with("AccessDenied"), "{name}");
    }

    let listed = world.json(Flotilla, "ListAccessKeys", json!({})).await;
    assert!(listed["accessKeys"].as_array().unwrap().iter().any(|key| key["accountId"] == OTHER), "{listed}");
    world.json(Flotilla, "DeleteAccessKey", json!({"accessKeyId": key.0})).await;
    assert_eq!(world.get("/v2/", &[&login]).await.status, 401);
}

#[tokio::test]
async fn no_key_is_made_for_the_own_account_or_below_level_15() {
    let world = World::at_level(14, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    for (account_id, cause) in [(ACCOUNT, "own account"), ("12", "[0-9]{12}"), (OTHER, "level 15")] {
        let input = flotilla_aws::flotilla::CreateAccountKeyInput { account_id: account_id.into() };
        let refused = world.call::<flotilla_aws::flotilla::CreateAccountKey>(&input).await.unwrap_err();
        assert!(refused.message.contains(cause), "{refused:?}");
    }
}
