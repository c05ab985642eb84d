//! Templates against a node that keeps what it is told, and remembers the order.

mod access;
mod cluster;
mod refused;
mod registry;

use std::{
    fs,
    sync::{Arc, Mutex},
};

use serde_json::{Value, json};

use self::cluster::Cluster;
use crate::{error::CliError, fake_node::FakeNode, run::tests::execute_line, session::Report};

struct World {
    node: FakeNode,
    cluster: Arc<Mutex<Cluster>>,
    folder: tempfile::TempDir,
}

impl World {
    async fn new() -> Self {
        let cluster = Arc::new(Mutex::new(Cluster::default()));
        let shared = cluster.clone();
        let node = FakeNode::answering(move |call| Some(shared.lock().unwrap().answer(call))).await;
        Self { node, cluster, folder: tempfile::tempdir().unwrap() }
    }

    /// `flotilla apply` with a template, as the stack `cache`.
    async fn apply(&self, template: &str, options: &str) -> Result<Report, CliError> {
        let file = self.folder.path().join("cache.yaml");
        fs::write(&file, template).unwrap();
        self.apply_file(file.to_str().unwrap(), options).await
    }

    async fn apply_file(&self, file: &str, options: &str) -> Result<Report, CliError> {
        let line: Vec<&str> = ["apply", "-f", file].into_iter().chain(options.split_whitespace()).collect();
        execute_line(&self.node, &line).await
    }

    async fn text(&self, template: &str, options: &str) -> String {
        let report = self.apply(template, options).await.unwrap();
        report.outcome.unwrap();
        report.text
    }

    /// What was changed since the last time.
    fn changes(&self) -> Vec<String> {
        std::mem::take(&mut self.cluster.lock().unwrap().changes)
    }

    /// Names that the stack is remembered by.
    fn remembered(&self) -> Vec<String> {
        let cluster = self.cluster.lock().unwrap();
        let Some((_, resources)) = cluster.stacks.get("cache") else { return Vec::new() };
        let id = |resource: &Value| resource["physicalId"].as_str().unwrap().to_owned();
        resources.as_array().unwrap().iter().map(id).collect()
    }
}

const TEMPLATE: &str = r#"
Parameters:
  Token: {Type: String, NoEcho: true, Default: first}
Resources:
  Hub:
    Type: AWS::ECR::PullThroughCacheRule
    Properties:
      EcrRepositoryPrefix: hub
      UpstreamRegistryUrl: registry-1.docker.io
      CredentialArn: !Ref Login
  Login:
    Type: AWS::SecretsManager::Secret
    Properties:
      Name: ecr-pullthroughcache/hub
      SecretString: !Sub '{"username": "me", "accessToken": "${Token}"}'
  Template:
    Type: AWS::ECR::RepositoryCreationTemplate
    Properties: {Prefix: !Ref Hub, AppliedFor: [PULL_THROUGH_CACHE], ImageTagMutability: MUTABLE}
  App:
    Type: AWS::ECR::Repository
    Properties:
      ImageTagMutability: IMMUTABLE
      Tags: [{Key: team, Value: infra}]
Outputs:
  Uri: {Value: !GetAtt App.RepositoryUri}
"#;

#[tokio::test]
async fn a_template_is_planned_applied_and_then_as_it_is() {
    let world = World::new().await;
    let plan = world.text(TEMPLATE, "--dry-run").await;
    assert_eq!(
        plan,
        r#"stack cache
+ App AWS::ECR::Repository cache-app-05ee3bf4
    ImageTagMutability  IMMUTABLE
    Tags                [{"Key":"team","Value":"infra"}]
+ Login AWS::SecretsManager::Secret ecr-pullthroughcache/hub
    SecretString  (sensitive)
+ Hub AWS::ECR::PullThroughCacheRule hub
    UpstreamRegistryUrl  registry-1.docker.io
    CredentialArn        (known after apply)
+ Template AWS::ECR::RepositoryCreationTemplate hub
    AppliedFor          ["PULL_THROUGH_CACHE"]
    ImageTagMutability  MUTABLE
4 to create
"#
    );
    assert_eq!((world.changes(), world.remembered()), (Vec::new(), Vec::new()));
    let changes = world.apply(TEMPLATE, "--dry-run --exit-code").await.unwrap().outcome.unwrap_err();
    assert_eq!(changes.code(), 2);

    let applied = world.text(TEMPLATE, "").await;
    assert!(applied.ends_with("4 created\noutputs:\n    Uri  cache:5000/cache-app-05ee3bf4\n"), "{applied}");
    let mut changes = world.changes();
    // These two need nothing of each other.
    changes[..2].sort();
    assert_eq!(
        changes,
        [
            "CreateRepository cache-app-05ee3bf4",
            "CreateSecret ecr-pullthroughcache/hub",
            "CreatePullThroughCacheRule hub",
            "CreateRepositoryCreationTemplate hub",
        ]
    );
    let credential = "arn:aws:secretsmanager:us-east-1:123456789012:secret:ecr-pullthroughcache/hub-AbCdEf";
    let rule = world.cluster.lock().unwrap().held[&("PullThroughCacheRule", "hub".to_owned())].clone();
    assert_eq!(rule["credentialArn"], credential);

    let stacks = world.cluster.lock().unwrap().stacks.clone();
    assert!(world.text(TEMPLATE, "").await.starts_with("stack cache\n4 as they are\n"));
    assert_eq!(world.changes(), Vec::<String>::new());
    assert_eq!(world.cluster.lock().unwrap().stacks, stacks);
    world.apply(TEMPLATE, "--dry-run --exit-code").await.unwrap().outcome.unwrap();
}

#[tokio::test]
async fn what_differs_is_changed_and_secrets_are_not_shown() {
    let world = World::new().await;
    world.text(TEMPLATE, "").await;
    world.changes();
    let template = TEMPLATE
        .replace("IMMUTABLE", "MUTABLE")
        .replace("UpstreamRegistryUrl: registry-1.docker.io", "UpstreamRegistryUrl: quay.io");
    let plan = world.text(&template, "--dry-run --parameter Token=second").await;
    assert_eq!(
        plan,
        "stack cache\n\
         ~ App AWS::ECR::Repository cache-app-05ee3bf4\n    ImageTagMutability  IMMUTABLE -> MUTABLE\n\
         ~ Login AWS::SecretsManager::Secret ecr-pullthroughcache/hub\n    SecretString  (sensitive) -> (sensitive)\n\
         * Hub AWS::ECR::PullThroughCacheRule hub\n    UpstreamRegistryUrl  registry-1.docker.io -> quay.io\n\
         2 to change, 1 to replace, 1 as they are\n"
    );
    let json = world.apply(&template, "--dry-run --json --parameter Token=second").await.unwrap().text;
    assert!(!json.contains("second") && !json.contains("first"), "{json}");
    world.text(&template, "--parameter Token=second").await;
    let mut changes = world.changes();
    changes[..2].sort();
    assert_eq!(
        changes,
        [
            "PutImageTagMutability cache-app-05ee3bf4",
            "UpdateSecret ecr-pullthroughcache/hub",
            "DeletePullThroughCacheRule hub",
            "CreateCacheRule hub",
        ]
    );
    let rule = world.cluster.lock().unwrap().held[&("PullThroughCacheRule", "hub".to_owned())].clone();
    assert_eq!(rule["allow"], json!(["org/*"]), "its filters are still there");
    assert_eq!(rule["maxBytes"], json!(1 << 30), "and its budget");
}

#[tokio::test]
async fn only_what_the_stack_made_is_pruned() {
    let world = World::new().await;
    let there = json!({"ecrRepositoryPrefix": "quay", "upstreamRegistryUrl": "quay.io"});
    world.cluster.lock().unwrap().held.insert(("PullThroughCacheRule", "quay".into()), there);
    let rule = |name: &str, more: &str| {
        format!(
            "  {name}: {{Type: AWS::ECR::PullThroughCacheRule, {more} Properties: {{EcrRepositoryPrefix: {}, UpstreamRegistryUrl: quay.io}}}}\n",
            name.to_lowercase()
        )
    };
    let all = ["Resources:\n".to_owned(), rule("Quay", ""), rule("Kept", "DeletionPolicy: Retain,"), rule("Gone", "")]
        .concat();
    assert!(world.text(&all, "").await.ends_with("2 created, 1 as they are\n"));
    let none = "Resources: {}";
    let waits = world.text(none, "").await;
    assert!(waits.contains("3 no longer in the template (--prune deletes what the stack created)"), "{waits}");
    world.changes();
    // Somebody else's now.
    let plan = world.text(none, "--prune --dry-run").await;
    assert!(
        plan.contains("- Gone AWS::ECR::PullThroughCacheRule gone\n") && plan.ends_with("1 to delete, 2 to let go\n"),
        "{plan}"
    );
    world.text(none, "--prune").await;
    assert_eq!(world.changes(), ["DeletePullThroughCacheRule gone"]);
    assert_eq!(world.remembered(), Vec::<String>::new());
}

#[tokio::test]
async fn what_moved_to_another_stack_is_not_pruned() {
    let world = World::new().await;
    let template = "Resources: {A: {Type: AWS::ECR::Repository, Properties: {RepositoryName: team/app}}}";
    world.text(template, "").await;
    let other = world.folder.path().join("other.yaml");
    fs::write(&other, template).unwrap();
    world.apply_file(other.to_str().unwrap(), "").await.unwrap().outcome.unwrap();
    world.changes();
    world.text("Resources: {}", "--prune").await;
    assert_eq!(world.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn it_stops_at_the_first_error_and_knows_what_it_made() {
    let world = World::new().await;
    world.cluster.lock().unwrap().broken = Some("CreatePullThroughCacheRule");
    let report = world.apply(TEMPLATE, "").await.unwrap();
    assert!(report.text.ends_with("2 created\n"), "{}", report.text);
    let error = report.outcome.unwrap_err().to_string();
    assert!(error.starts_with("stopped at Hub (AWS::ECR::PullThroughCacheRule hub): ServerException"), "{error}");
    // It cannot know whether the rule is there; of the template it does.
    assert_eq!(world.remembered(), ["hub", "cache-app-05ee3bf4", "ecr-pullthroughcache/hub"]);
    world.cluster.lock().unwrap().broken = None;
    assert!(world.text(TEMPLATE, "").await.contains("2 created, 2 as they are"));
}

#[tokio::test]
async fn drift_is_what_others_did_to_what_was_applied() {
    let world = World::new().await;
    world.text(TEMPLATE, "").await;
    assert_eq!(world.text(TEMPLATE, "--drift --exit-code").await, "stack cache\n4 as they are\n");
    {
        let mut cluster = world.cluster.lock().unwrap();
        cluster.held.remove(&("PullThroughCacheRule", "hub".to_owned()));
        let name = ("Repository", "cache-app-05ee3bf4".to_owned());
        cluster.held.get_mut(&name).unwrap()["imageTagMutability"] = "MUTABLE".into();
    }
    world.changes();
    let more = format!("{}\n", TEMPLATE.replace("Resources:", "Resources:\n  New: {Type: AWS::ECR::Repository}"));
    let report = world.apply(&more, "--drift --exit-code").await.unwrap();
    assert!(
        report.text.contains("~ App") && report.text.contains("+ Hub") && !report.text.contains("New"),
        "{}",
        report.text
    );
    assert_eq!(report.outcome.unwrap_err().code(), 2);
    assert_eq!(world.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn everything_that_cannot_be_applied_is_named_before_anything_is() {
    let world = World::new().await;
    let template = "Resources:\n  \
        Bucket: {Type: AWS::S3::Bucket}\n  \
        Meta: {Type: AWS::CDK::Metadata}\n  \
        Rule: {Type: AWS::ECR::PullThroughCacheRule, Properties: {EcrRepositoryPrefix: hub, UpstreamRegistryUrl: quay.io}}\n";
    let error = world.apply(template, "").await.unwrap_err();
    assert_eq!(error.code(), 2);
    assert!(error.to_string().contains("AWS::S3::Bucket is nothing that is kept here"), "{error}");
    let report = world.apply(template, "--ignore-unknown").await.unwrap();
    assert_eq!(report.notes, ["passed over: AWS::S3::Bucket"]);
    assert_eq!(world.changes(), ["CreatePullThroughCacheRule hub"]);

    for (template, says) in [
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {Colour: red, ImageTagMutability: SOMETIMES}}}",
            "Colour is not supported",
        ),
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {ImageTagMutability: SOMETIMES}}}",
            "imageTagMutability",
        ),
        ("Resources: {R: {Type: AWS::ECR::PullThroughCacheRule}}", "'EcrRepositoryPrefix' must be given"),
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab}}, S: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab}}}",
            "'R' and 'S' are the same",
        ),
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: !Ref B}}, B: {Type: AWS::S3::Bucket}}",
            "AWS::S3::Bucket",
        ),
    ] {
        let error = world.apply(template, "").await.unwrap_err().chain();
        assert!(error.contains(says), "{template}: {error}");
    }
    let error = world.apply("Resources: {}", "--parameter X=1").await.unwrap_err();
    assert!(error.to_string().contains("no template has a parameter 'X'"));
    let broken = world.apply("a: [", "--dry-run --exit-code").await.unwrap_err();
    assert_eq!(broken.code(), 1, "2 says that there is something to do");
    assert_eq!(world.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn policies_are_documents_however_they_are_written() {
    let world = World::new().await;
    let template = |statements: &str| {
        format!(
            "Resources:\n  Registry: {{Type: AWS::ECR::RegistryPolicy, Properties: {{PolicyText: {{Version: 2012-10-17, Statement: {statements}}}}}}}\n  \
             App: {{Type: AWS::ECR::Repository, Properties: {{RepositoryName: team/app, RepositoryPolicyText: '{{\"Statement\": {statements}}}'}}}}\n"
        )
    };
    assert!(world.text(&template("[]"), "").await.contains("+ Registry AWS::ECR::RegistryPolicy 123456789012"));
    assert_eq!(
        world.cluster.lock().unwrap().registry_policy,
        Some(r#"{"Statement":[],"Version":"2012-10-17"}"#.into())
    );
    assert_eq!(world.changes(), ["CreateRepository team/app", "SetRepositoryPolicy team/app"]);
    // As a node answers it: its listing has another name for it.
    let held = |cluster: &mut Cluster| {
        let app = cluster.held.get_mut(&("Repository", "team/app".to_owned())).unwrap();
        app["repositoryPolicy"] = r#"{ "Statement" : [] }"#.into();
    };
    held(&mut world.cluster.lock().unwrap());
    assert_eq!(world.text(&template("[]"), "").await, "stack cache\n2 as they are\n");
    assert!(world.text(&template("[{}]"), "").await.ends_with("2 changed\n"));
    world.text("Resources: {}", "--prune").await;
    assert_eq!(world.cluster.lock().unwrap().registry_policy, None);
}

#[tokio::test]
async fn encryption_is_not_changed_by_deleting_images() {
    let world = World::new().await;
    world.text("Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab}}}", "").await;
    let template = "Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab, EncryptionConfiguration: {EncryptionType: KMS}}}}";
    let error = world.apply(template, "").await.unwrap_err().to_string();
    assert!(error.contains("EncryptionConfiguration of 'ab'"), "{error}");
}

#[tokio::test]
async fn a_pipeline_is_told_of_any_error_by_one_code() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("cache.yaml");
    fs::write(&file, "Resources: {}").unwrap();
    let node = FakeNode::start(&[]).await;
    let line = ["apply", "--dry-run", "-f", file.to_str().unwrap()];
    assert_eq!(execute_line(&node, &line).await.unwrap_err().code(), 3);
    let line = [&line[..], &["--exit-code"]].concat();
    assert_eq!(execute_line(&node, &line).await.unwrap_err().code(), 1);
}
