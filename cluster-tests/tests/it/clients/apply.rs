//! Tests `flotilla apply` with the output of a CDK app and with CloudFormation templates.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{
    Image,
    clients::{Docker, find, required, run},
};
use serde_json::Value;

use crate::support::common::{client, pull, with_image};

/// Timeout for each npm or CDK command. It is well below the test runner's limit, which leaves room for a busy machine.
const NPM_TIMEOUT_SECONDS: &str = "240";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Runs `cdk synth` on the example and returns its output folder. The CDK is installed beside the build, once.
///
/// Returns `None` only if Node.js or npm is not installed. A failing `npm ci` or `cdk synth` fails the test.
fn synthesised() -> Option<PathBuf> {
    required(find("node").and(find("npm")), "Node.js with npm")?;
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from);
    let folder = target.join("cdk");
    fs::create_dir_all(&folder).unwrap();
    let example = root().join("deploy/examples/cdk");
    let lock = fs::read(example.join("package-lock.json")).unwrap();
    let is_installed = fs::read(folder.join("installed")).is_ok_and(|installed| installed == lock);
    for file in ["app.js", "cdk.json", "package.json", "package-lock.json"] {
        fs::copy(example.join(file), folder.join(file)).unwrap();
    }
    let run_in_folder = |arguments: &[&str]| {
        let mut command = Command::new("timeout");
        command.arg(NPM_TIMEOUT_SECONDS).args(arguments).current_dir(&folder);
        run(command.env("CI", "true").env("CDK_DISABLE_CLI_TELEMETRY", "true"))
    };
    if !is_installed {
        run_in_folder(&["npm", "ci", "--no-audit", "--no-fund"]);
        fs::write(folder.join("installed"), &lock).unwrap();
    }
    let _ = fs::remove_dir_all(folder.join("cdk.out"));
    run_in_folder(&["node", "node_modules/aws-cdk/bin/cdk", "synth", "--quiet"]);
    Some(folder.join("cdk.out"))
}

/// The example app declares three `CfnPullThroughCacheRule`s; the test pulls through one of them.
#[test]
fn cdk_synth_output_is_applied_and_its_rules_serve_pulls() {
    let Some(folder) = synthesised() else { return };
    let image = Image::oci(720, &[100_000]);
    let (_hub, flotilla) = with_image(&image);
    let folder = folder.to_str().unwrap();

    let plan = flotilla.run(&["apply", "-f", folder, "--dry-run"]);
    assert!(plan.contains("3 to create"), "{plan}");
    assert!(!flotilla.run(&["rule", "list"]).contains("red-hat-quay"), "a plan changes nothing");
    let applied = flotilla.run(&["apply", "-f", folder]);
    assert!(applied.contains("3 created"), "{applied}");
    pull(&client(&flotilla), "hub/library/app", "latest", &image);
    if let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") {
        docker.run(&["pull", "--quiet", &format!("{}/hub/library/app:latest", flotilla.host())]);
    }

    assert!(flotilla.run(&["apply", "-f", folder]).contains("3 unchanged"));
    flotilla.run(&["apply", "-f", folder, "--drift", "--exit-code"]);
    flotilla.run(&["rule", "remove", "red-hat-quay"]);
    let drift = flotilla.command(&["apply", "-f", folder, "--drift", "--exit-code"]).output().unwrap();
    assert_eq!(drift.status.code(), Some(2));

    let empty = flotilla.folder().join("ImageCache.yaml");
    fs::write(&empty, "Resources: {}\n").unwrap();
    let pruned = flotilla.run(&["apply", "-f", empty.to_str().unwrap(), "--prune"]);
    assert!(pruned.contains("3 deleted"), "{pruned}");
    assert!(!flotilla.run(&["rule", "list"]).contains("kubernetes"));
}

/// A template with the registry-wide settings, each of which exists once per registry.
const SETTINGS: &str = "
Resources:
  Replication:
    Type: AWS::ECR::ReplicationConfiguration
    Properties:
      ReplicationConfiguration:
        Rules:
          - Destinations: [{Region: eu-central-1, RegistryId: !Ref AWS::AccountId}]
            RepositoryFilters: []
  Scanning:
    Type: AWS::ECR::RegistryScanningConfiguration
    Properties:
      ScanType: BASIC
      Rules: [{ScanFrequency: SCAN_ON_PUSH, RepositoryFilters: [{Filter: '*', FilterType: WILDCARD}]}]
  Signing:
    Type: AWS::ECR::SigningConfiguration
    Properties:
      Rules: [{SigningProfileArn: 'arn:aws:signer:us-east-1:123456789012:/signing-profiles/builds'}]
  Policy:
    Type: AWS::ECR::RegistryPolicy
    Properties:
      PolicyText:
        Version: '2012-10-17'
        Statement: [{Effect: Deny, Principal: '*', Action: 'ecr:BatchDeleteImage', Resource: '*'}]
";

/// Applies every supported resource type to a real node. The unit tests only use a mock.
#[test]
fn applying_every_resource_type_is_idempotent() {
    let (_hub, flotilla) = with_image(&Image::oci(721, &[1]));
    let examples = ["cache", "access"].map(|name| root().join(format!("deploy/examples/cloudformation/{name}.yaml")));
    let [cache, access] = examples.each_ref().map(|template| template.to_str().unwrap());
    let settings = flotilla.folder().join("settings.yaml");
    fs::write(&settings, SETTINGS).unwrap();
    let login = ["--parameter", "DockerHubUser=me", "--parameter", "DockerHubToken=token"];
    let apply = || flotilla.run(&[&["apply", "-f", cache, access, settings.to_str().unwrap()][..], &login].concat());
    let has = |text: &str, all: &[&str]| assert!(all.iter().all(|part| text.contains(part)), "{text}");
    has(&apply(), &["\n5 created", "\n10 created", "\n2 created, 2 changed"]);
    has(&apply(), &["\n5 unchanged", "\n10 unchanged", "\n4 unchanged"]);
    // Pruning must delete resources in dependency order, because a user or role cannot be deleted while it has a
    // policy.
    let empty = flotilla.folder().join("access.yaml");
    fs::write(&empty, "Resources: {}\n").unwrap();
    has(&flotilla.run(&["apply", "-f", empty.to_str().unwrap(), "--prune"]), &["\n10 deleted"]);

    let own = flotilla.folder().join("own.yaml");
    let write = |mode: &str, tag: &str| {
        let text = format!(
            "Resources: {{App: {{Type: AWS::ECR::Repository, Properties: {{ImageTagMutability: {mode}, \
             ImageScanningConfiguration: {{ScanOnPush: true}}, EncryptionConfiguration: {{EncryptionType: KMS}}, \
             RepositoryPolicyText: {{Version: 2012-10-17, Statement: [{{Effect: Deny, Principal: '*', Action: 'ecr:PutImage'}}]}}, \
             Tags: [{{Key: {tag}, Value: 1}}]}}}}}}\nOutputs: {{Arn: {{Value: !GetAtt App.Arn}}}}\n"
        );
        fs::write(&own, text).unwrap();
    };
    let apply_own = || -> Value {
        let text = flotilla.run(&["apply", "-f", own.to_str().unwrap(), "--json"]);
        serde_json::from_str::<Value>(&text).unwrap()["stacks"][0].clone()
    };
    write("MUTABLE", "a");
    assert!(apply_own()["outputs"]["Arn"].as_str().unwrap().contains(":repository/own-app-"));
    assert_eq!((&apply_own()["changes"], &apply_own()["unchanged"]), (&serde_json::json!([]), &1.into()));
    write("IMMUTABLE", "b");
    assert_eq!(apply_own()["changes"][0]["action"], "update");
    assert_eq!(apply_own()["changes"], serde_json::json!([]));
}
