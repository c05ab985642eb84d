//! Tests of applying templates to a fake node, which stores resources and records the order of changes.

mod access;
mod cluster;
mod keys;
mod refused;
mod registry;
mod supplied;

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

    /// Runs `flotilla apply` with `template` as the stack `cache`.
    async fn apply(&self, template: &str, options: &str) -> Result<Report, CliError> {
        let file = self.folder.path().join("cache.yaml");
        fs::write(&file, template).unwrap();
        self.apply_file(file.to_str().unwrap(), options).await
    }

    async fn apply_file(&self, file: &str, options: &str) -> Result<Report, CliError> {
        let line: Vec<&str> = ["apply", "-f", file].into_iter().chain(options.split_whitespace()).collect();
        execute_line(&self.node, &line).await
    }

    async fn apply_ok(&self, template: &str, options: &str) -> String {
        let report = self.apply(template, options).await.unwrap();
        report.outcome.unwrap();
        report.text
    }

    /// Returns the changes made since the last call.
    fn changes(&self) -> Vec<String> {
        std::mem::take(&mut self.cluster.lock().unwrap().changes)
    }

    /// Returns the physical ids of the resources recorded for the stack.
    fn recorded_ids(&self) -> Vec<String> {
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
async fn a_template_is_planned_applied_and_then_unchanged() {
    let context = World::new().await;
    let plan = context.apply_ok(TEMPLATE, "--dry-run").await;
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
    assert_eq!((context.changes(), context.recorded_ids()), (Vec::new(), Vec::new()));
    let changes = context.apply(TEMPLATE, "--dry-run --exit-code").await.unwrap().outcome.unwrap_err();
    assert_eq!(changes.code(), 2);

    let applied = context.apply_ok(TEMPLATE, "").await;
    assert!(applied.ends_with("4 created\noutputs:\n    Uri  cache:5000/cache-app-05ee3bf4\n"), "{applied}");
    let mut changes = context.changes();
    // The first two changes are independent and may happen in either order.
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
    let rule = context.cluster.lock().unwrap().resources[&("PullThroughCacheRule", "hub".to_owned())].clone();
    assert_eq!(rule["credentialArn"], credential);

    let stacks = context.cluster.lock().unwrap().stacks.clone();
    assert!(context.apply_ok(TEMPLATE, "").await.starts_with("stack cache\n4 unchanged\n"));
    assert_eq!(context.changes(), Vec::<String>::new());
    assert_eq!(context.cluster.lock().unwrap().stacks, stacks);
    context.apply(TEMPLATE, "--dry-run --exit-code").await.unwrap().outcome.unwrap();
}

#[tokio::test]
async fn differences_are_applied_and_secrets_are_not_shown() {
    let context = World::new().await;
    context.apply_ok(TEMPLATE, "").await;
    context.changes();
    let template = TEMPLATE
        .replace("IMMUTABLE", "MUTABLE")
        .replace("UpstreamRegistryUrl: registry-1.docker.io", "UpstreamRegistryUrl: quay.io");
    let plan = context.apply_ok(&template, "--dry-run --parameter Token=second").await;
    assert_eq!(
        plan,
        "stack cache\n\
         ~ App AWS::ECR::Repository cache-app-05ee3bf4\n    ImageTagMutability  IMMUTABLE -> MUTABLE\n\
         ~ Login AWS::SecretsManager::Secret ecr-pullthroughcache/hub\n    SecretString  (sensitive) -> (sensitive)\n\
         * Hub AWS::ECR::PullThroughCacheRule hub\n    UpstreamRegistryUrl  registry-1.docker.io -> quay.io\n\
         2 to change, 1 to replace, 1 unchanged\n"
    );
    let json = context.apply(&template, "--dry-run --json --parameter Token=second").await.unwrap().text;
    assert!(!json.contains("second") && !json.contains("first"), "{json}");
    context.apply_ok(&template, "--parameter Token=second").await;
    let mut changes = context.changes();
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
    let rule = context.cluster.lock().unwrap().resources[&("PullThroughCacheRule", "hub".to_owned())].clone();
    assert_eq!(rule["allow"], json!(["org/*"]), "a replaced rule must keep its filters");
    assert_eq!(rule["maxBytes"], json!(1 << 30), "a replaced rule must keep its budget");
}

#[tokio::test]
async fn only_resources_that_the_stack_created_are_pruned() {
    let context = World::new().await;
    let there = json!({"ecrRepositoryPrefix": "quay", "upstreamRegistryUrl": "quay.io"});
    context.cluster.lock().unwrap().resources.insert(("PullThroughCacheRule", "quay".into()), there);
    let rule = |name: &str, more: &str| {
        format!(
            "  {name}: {{Type: AWS::ECR::PullThroughCacheRule, {more} Properties: {{EcrRepositoryPrefix: {}, UpstreamRegistryUrl: quay.io}}}}\n",
            name.to_lowercase()
        )
    };
    let all = ["Resources:\n".to_owned(), rule("Quay", ""), rule("Kept", "DeletionPolicy: Retain,"), rule("Gone", "")]
        .concat();
    assert!(context.apply_ok(&all, "").await.ends_with("2 created, 1 unchanged\n"));
    let none = "Resources: {}";
    let waits = context.apply_ok(none, "").await;
    assert!(waits.contains("3 no longer in the template (--prune deletes what the stack created)"), "{waits}");
    context.changes();
    // Only `Gone` is deleted. `Quay` existed before the stack and `Kept` is retained, so both are just dropped from the
    // stack.
    let plan = context.apply_ok(none, "--prune --dry-run").await;
    assert!(
        plan.contains("- Gone AWS::ECR::PullThroughCacheRule gone\n") && plan.ends_with("1 to delete, 2 to release\n"),
        "{plan}"
    );
    context.apply_ok(none, "--prune").await;
    assert_eq!(context.changes(), ["DeletePullThroughCacheRule gone"]);
    assert_eq!(context.recorded_ids(), Vec::<String>::new());
}

#[tokio::test]
async fn a_resource_that_moved_to_another_stack_is_not_pruned() {
    let context = World::new().await;
    let template = "Resources: {A: {Type: AWS::ECR::Repository, Properties: {RepositoryName: team/app}}}";
    context.apply_ok(template, "").await;
    let other = context.folder.path().join("other.yaml");
    fs::write(&other, template).unwrap();
    context.apply_file(other.to_str().unwrap(), "").await.unwrap().outcome.unwrap();
    context.changes();
    context.apply_ok("Resources: {}", "--prune").await;
    assert_eq!(context.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn apply_stops_at_the_first_error_and_records_what_it_created() {
    let context = World::new().await;
    context.cluster.lock().unwrap().failing_operation = Some("CreatePullThroughCacheRule");
    let report = context.apply(TEMPLATE, "").await.unwrap();
    assert!(report.text.ends_with("2 created\n"), "{}", report.text);
    let error = report.outcome.unwrap_err().to_string();
    assert!(error.starts_with("stopped at Hub (AWS::ECR::PullThroughCacheRule hub): ServerException"), "{error}");
    // The failed call may have created the rule, so the rule is recorded. The creation template was never attempted, so
    // it is not.
    assert_eq!(context.recorded_ids(), ["hub", "cache-app-05ee3bf4", "ecr-pullthroughcache/hub"]);
    context.cluster.lock().unwrap().failing_operation = None;
    assert!(context.apply_ok(TEMPLATE, "").await.contains("2 created, 2 unchanged"));
}

#[tokio::test]
async fn drift_reports_only_outside_changes_to_applied_resources() {
    let context = World::new().await;
    let notes = context.apply(TEMPLATE, "--drift").await.unwrap().notes;
    assert!(notes.concat().contains("stack 'cache' was never applied"), "{notes:?}");
    context.apply_ok(TEMPLATE, "").await;
    assert_eq!(context.apply_ok(TEMPLATE, "--drift --exit-code").await, "stack cache\n4 unchanged\n");
    {
        let mut cluster = context.cluster.lock().unwrap();
        cluster.resources.remove(&("PullThroughCacheRule", "hub".to_owned()));
        let name = ("Repository", "cache-app-05ee3bf4".to_owned());
        cluster.resources.get_mut(&name).unwrap()["imageTagMutability"] = "MUTABLE".into();
    }
    context.changes();
    let more = format!("{}\n", TEMPLATE.replace("Resources:", "Resources:\n  New: {Type: AWS::ECR::Repository}"));
    let report = context.apply(&more, "--drift --exit-code").await.unwrap();
    assert!(
        report.text.contains("~ App") && report.text.contains("+ Hub") && !report.text.contains("New"),
        "{}",
        report.text
    );
    assert_eq!(report.outcome.unwrap_err().code(), 2);
    assert_eq!(context.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn invalid_resources_are_reported_before_any_change() {
    let context = World::new().await;
    let template = "Resources:\n  \
        Bucket: {Type: AWS::S3::Bucket}\n  \
        Meta: {Type: AWS::CDK::Metadata}\n  \
        Rule: {Type: AWS::ECR::PullThroughCacheRule, Properties: {EcrRepositoryPrefix: hub, UpstreamRegistryUrl: quay.io}}\n";
    let error = context.apply(template, "").await.unwrap_err();
    assert_eq!(error.code(), 2);
    assert!(error.to_string().contains("the type AWS::S3::Bucket is not supported"), "{error}");
    let report = context.apply(template, "--ignore-unknown").await.unwrap();
    assert_eq!(report.notes, ["skipped unsupported resource types: AWS::S3::Bucket"]);
    assert_eq!(context.changes(), ["CreatePullThroughCacheRule hub"]);

    for (template, expected) in [
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {Colour: red, ImageTagMutability: SOMETIMES}}}",
            "Colour is not supported",
        ),
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {ImageTagMutability: SOMETIMES}}}",
            "imageTagMutability",
        ),
        ("Resources: {R: {Type: AWS::ECR::PullThroughCacheRule}}", "'EcrRepositoryPrefix' must be set"),
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab}}, S: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab}}}",
            "'R' and 'S' describe the same resource",
        ),
        (
            "Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: !Ref B}}, B: {Type: AWS::S3::Bucket}}",
            "AWS::S3::Bucket",
        ),
    ] {
        let error = context.apply(template, "").await.unwrap_err().chain();
        assert!(error.contains(expected), "{template}: {error}");
    }
    let error = context.apply("Resources: {}", "--parameter X=1").await.unwrap_err();
    assert!(error.to_string().contains("no template has a parameter 'X'"));
    let broken = context.apply("a: [", "--dry-run --exit-code").await.unwrap_err();
    assert_eq!(broken.code(), 1, "a broken template must exit with 1, because 2 means pending changes");
    assert_eq!(context.changes(), Vec::<String>::new());
}

#[tokio::test]
async fn policies_are_compared_as_json_regardless_of_formatting() {
    let context = World::new().await;
    let template = |statements: &str| {
        format!(
            "Resources:\n  Registry: {{Type: AWS::ECR::RegistryPolicy, Properties: {{PolicyText: {{Version: 2012-10-17, Statement: {statements}}}}}}}\n  \
             App: {{Type: AWS::ECR::Repository, Properties: {{RepositoryName: team/app, RepositoryPolicyText: '{{\"Statement\": {statements}}}'}}}}\n"
        )
    };
    assert!(context.apply_ok(&template("[]"), "").await.contains("+ Registry AWS::ECR::RegistryPolicy 123456789012"));
    assert_eq!(
        context.cluster.lock().unwrap().registry_policy,
        Some(r#"{"Statement":[],"Version":"2012-10-17"}"#.into())
    );
    assert_eq!(context.changes(), ["CreateRepository team/app", "SetRepositoryPolicy team/app"]);
    // Store the policy as a real node lists it: under a different member name.
    let held = |cluster: &mut Cluster| {
        let app = cluster.resources.get_mut(&("Repository", "team/app".to_owned())).unwrap();
        app["repositoryPolicy"] = r#"{ "Statement" : [] }"#.into();
    };
    held(&mut context.cluster.lock().unwrap());
    assert_eq!(context.apply_ok(&template("[]"), "").await, "stack cache\n2 unchanged\n");
    assert!(context.apply_ok(&template("[{}]"), "").await.ends_with("2 changed\n"));
    context.apply_ok("Resources: {}", "--prune").await;
    assert_eq!(context.cluster.lock().unwrap().registry_policy, None);
}

#[tokio::test]
async fn changing_the_encryption_of_a_repository_is_refused() {
    let context = World::new().await;
    context.apply_ok("Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab}}}", "").await;
    let template = "Resources: {R: {Type: AWS::ECR::Repository, Properties: {RepositoryName: ab, EncryptionConfiguration: {EncryptionType: KMS}}}}";
    let error = context.apply(template, "").await.unwrap_err().to_string();
    assert!(error.contains("EncryptionConfiguration of 'ab'"), "{error}");
}

#[tokio::test]
async fn with_exit_code_an_unreachable_node_exits_with_1() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("cache.yaml");
    fs::write(&file, "Resources: {}").unwrap();
    let node = FakeNode::start(&[]).await;
    let line = ["apply", "--dry-run", "-f", file.to_str().unwrap()];
    assert_eq!(execute_line(&node, &line).await.unwrap_err().code(), 3);
    let line = [&line[..], &["--exit-code"]].concat();
    assert_eq!(execute_line(&node, &line).await.unwrap_err().code(), 1);
}
