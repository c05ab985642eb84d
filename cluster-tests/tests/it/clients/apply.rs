//! Tests `flotilla apply` with the output of a CDK app and with CloudFormation templates.

mod changes;

use std::{
    fs,
    path::{Path, PathBuf},
};

use cluster_tests::{
    Flotilla, Image,
    aws::Aws,
    clients::{Cdk, Docker, required, run},
};
use serde_json::{Value, json};

use crate::support::{
    common::{client, pull, with_image},
    push,
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The example app declares three `CfnPullThroughCacheRule`s; the test pulls through one of them.
#[test]
fn cdk_synth_output_is_applied_and_its_rules_serve_pulls() {
    let Some(cdk) = required(Cdk::find(), "Node.js with the CDK") else { return };
    run(&mut cdk.command(&["synth", "--quiet"]));
    let folder = cdk.output();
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

#[test]
fn a_rule_keeps_its_filters_when_its_replacement_is_refused() {
    let (_hub, flotilla) = with_image(&Image::oci(721, &[10]));
    let (file, many) = (flotilla.folder().join("rule.json"), Vec::from_iter((0..60).map(|n| format!("a{n}*"))));
    let apply = |host: &str| {
        let properties = json!({"EcrRepositoryPrefix": "own", "UpstreamRegistryUrl": host});
        let rule = json!({"Type": "AWS::ECR::PullThroughCacheRule", "Properties": properties});
        fs::write(&file, json!({"Resources": {"Rule": rule}}).to_string()).unwrap();
        flotilla.command(&["apply", "-f", file.to_str().unwrap()]).output().unwrap().status.success()
    };
    assert!(apply("registry-1.docker.io"));
    flotilla.run(&["rule", "update", "own", "--deny", &many.join(",")]);
    let before = run_json(&flotilla, &["rule", "show", "own"])["options"].take();
    assert!(!apply("mistyped.example"));
    assert_eq!(run_json(&flotilla, &["rule", "show", "own"])["options"], before);
    assert!(apply("quay.io"));
    assert_eq!(run_json(&flotilla, &["rule", "show", "own"])["options"]["deny"], before["deny"]);
}

#[test]
fn the_filters_of_a_rule_follow_it_to_another_folder_of_its_upstream() {
    let (_hub, flotilla) = with_image(&Image::oci(722, &[10]));
    let file = flotilla.folder().join("rule.json");
    let apply = |url: &str, folder: Option<&str>| {
        let mut properties = json!({"EcrRepositoryPrefix": "own", "UpstreamRegistryUrl": url});
        folder.inspect(|folder| properties["UpstreamRepositoryPrefix"] = json!(folder));
        let rule = json!({"Type": "AWS::ECR::PullThroughCacheRule", "Properties": properties});
        fs::write(&file, json!({"Resources": {"Rule": rule}}).to_string()).unwrap();
        flotilla.run(&["apply", "-f", file.to_str().unwrap()]);
        run_json(&flotilla, &["rule", "show", "own"])["options"]["deny"].take()
    };
    apply("quay.io", Some("old"));
    flotilla.run(&["rule", "update", "own", "--deny", "secret,old/*/db"]);
    assert_eq!(apply("quay.io", Some("new")), json!(["new/secret", "new/*/db"]));
    assert_eq!(apply("quay.io/new/team", None), json!(["new/team/secret", "new/*/db"]));
    assert_eq!(apply("quay.io", None), json!(["new/team/secret", "new/*/db"]));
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
    assert_eq!((&apply_own()["changes"], &apply_own()["unchanged"]), (&json!([]), &1.into()));
    write("IMMUTABLE", "b");
    assert_eq!(apply_own()["changes"][0]["action"], "update");
    assert_eq!(apply_own()["changes"], json!([]));
}

/// A key and its alias as the CDK synthesizes them, with repositories that name the key in each possible way.
const ENCRYPTED: &str = "
Resources:
  Key:
    Type: AWS::KMS::Key
    Properties:
      Description: images
      EnableKeyRotation: true
      PendingWindowInDays: 7
      Tags: [{Key: team, Value: infra}]
      KeyPolicy:
        Version: '2012-10-17'
        Statement:
          - Effect: Allow
            Action: 'kms:*'
            Resource: '*'
            Principal: {AWS: !Join ['', ['arn:', !Ref AWS::Partition, ':iam::', !Ref AWS::AccountId, ':root']]}
  Alias: {Type: AWS::KMS::Alias, Properties: {AliasName: alias/images, TargetKeyId: !GetAtt Key.Arn}}
  ByArn:
    Type: AWS::ECR::Repository
    Properties: {RepositoryName: by-arn, EncryptionConfiguration: {EncryptionType: KMS, KmsKey: !GetAtt Key.Arn}}
  ById:
    Type: AWS::ECR::Repository
    Properties: {RepositoryName: by-id, EncryptionConfiguration: {EncryptionType: KMS, KmsKey: !Ref Key}}
  ByAlias:
    Type: AWS::ECR::Repository
    Properties: {RepositoryName: by-alias, EncryptionConfiguration: {EncryptionType: KMS, KmsKey: !Ref Alias}}
  Hub:
    Type: AWS::ECR::RepositoryCreationTemplate
    Properties:
      Prefix: docker-hub
      AppliedFor: [PULL_THROUGH_CACHE]
      EncryptionConfiguration: {EncryptionType: KMS, KmsKey: !Ref Alias}
Outputs: {Arn: {Value: !GetAtt Key.Arn}}
";

fn run_json(flotilla: &Flotilla, arguments: &[&str]) -> Value {
    serde_json::from_str(&flotilla.run(&[arguments, &["--json"]].concat())).unwrap()
}

#[test]
fn pruning_a_role_that_cannot_be_deleted_leaves_its_deny() {
    let (_hub, flotilla) = with_image(&Image::oci(722, &[1]));
    let template = "
Resources:
  Ops:
    Type: AWS::IAM::Role
    Properties:
      RoleName: ops
      AssumeRolePolicyDocument:
        Statement: [{Effect: Allow, Principal: {AWS: !Ref AWS::AccountId}, Action: 'sts:AssumeRole'}]
      Policies: [{PolicyName: guard, PolicyDocument: {Statement: [{Effect: Deny, Action: 'iam:*', Resource: '*'}]}}]
";
    apply_text(&flotilla, template);
    flotilla.run(&["role", "policy", "attach", "ops", "Administrator"]);
    let file = flotilla.folder().join("stack.yaml");
    fs::write(&file, "Resources: {}\n").unwrap();
    let pruned = flotilla.command(&["apply", "-f", file.to_str().unwrap(), "--prune"]).output().unwrap();
    assert!(String::from_utf8_lossy(&pruned.stderr).contains("policy/AdministratorAccess"), "{pruned:?}");
    assert!(flotilla.run(&["role", "show", "ops"]).contains("guard"));
}

/// Applies `template` with `--prune`, and returns the report of its stack.
fn apply_text(flotilla: &Flotilla, template: &str) -> Value {
    let file = flotilla.folder().join("stack.yaml");
    fs::write(&file, template).unwrap();
    run_json(flotilla, &["apply", "-f", file.to_str().unwrap(), "--prune"])["stacks"][0].take()
}

#[test]
fn a_key_with_its_alias_and_repositories_is_applied_changed_and_pruned() {
    let (_hub, flotilla) = with_image(&Image::oci(722, &[1]));
    let arn = apply_text(&flotilla, ENCRYPTED)["outputs"]["Arn"].take();
    assert_eq!(apply_text(&flotilla, ENCRYPTED)["unchanged"], 6);
    for name in ["by-arn", "by-id", "by-alias"] {
        let shown = run_json(&flotilla, &["repository", "show", name]);
        assert_eq!((&shown["encryptedWith"], &shown["encryptionConfiguration"]["kmsKey"]), (&json!("KMS_KEY"), &arn));
    }
    let status = flotilla.run(&["status"]);
    assert!(status.contains("AES256 is off") && status.contains("1 KMS key\n"), "{status}");

    let disabled = ENCRYPTED
        .replace("Description: images", "Enabled: false\n      RotationPeriodInDays: 90")
        .replace("Key: team", "Key: owner")
        .replace("Effect: Allow", "Effect: Allow\n            Sid: Account");
    assert_eq!(apply_text(&flotilla, &disabled)["unchanged"], 5);
    assert_eq!(apply_text(&flotilla, &disabled)["unchanged"], 6);
    assert!(flotilla.run(&["repository", "list"]).contains("KMS (key unusable)"));

    // A deletion that was scheduled by hand is drift.
    let aws = Aws::root(&flotilla);
    let kms = |operation: &str| aws.kms(operation, &json!({"KeyId": arn}));
    kms("ScheduleKeyDeletion");
    apply_text(&flotilla, ENCRYPTED);
    assert_eq!(apply_text(&flotilla, ENCRYPTED)["unchanged"], 6);
    assert_eq!(kms("DescribeKey")["KeyMetadata"]["KeyState"], "Enabled");

    apply_text(&flotilla, "Resources: {}");
    let key = kms("DescribeKey")["KeyMetadata"].take();
    let days = (key["DeletionDate"].as_f64().unwrap() - key["CreationDate"].as_f64().unwrap()) / 86_400.0;
    assert!(key["KeyState"] == "PendingDeletion" && (7.0..8.0).contains(&days), "{key}");
    assert_eq!(kms("ListAliases")["Aliases"], json!([]));
    assert_eq!(run_json(&flotilla, &["repository", "list"])["repositories"], json!([]));
}

#[test]
fn a_creation_template_supplies_the_settings_that_apply_and_create_leave_out() {
    let image = Image::oci(723, &[1000]);
    let (_hub, flotilla) = with_image(&image);
    let run = |line: &str| flotilla.run(&line.split_whitespace().collect::<Vec<_>>());
    let policy = flotilla.folder().join("lifecycle.json");
    let selection = json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 5});
    let rules = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
    fs::write(&policy, rules.to_string()).unwrap();
    run(&format!(
        "template add team --applied-for create-repository --mutability immutable --exclude-tag latest --scan-on-push \
         --encryption KMS --tag team=infra --lifecycle-policy {}",
        policy.display()
    ));
    let file = |name: &str| {
        let properties = format!("{{RepositoryName: {name}, Tags: [{{Key: own, Value: a}}]}}");
        format!("Resources: {{App: {{Type: AWS::ECR::Repository, Properties: {properties}}}}}")
    };
    let assert_supplied = |name: &str| {
        let shown = run(&format!("repository show {name}")).split_whitespace().collect::<Vec<_>>().join(" ");
        let settings = ["IMMUTABLE_WITH", "push yes", "yes, with the KMS key arn:", "own=a, team=infra", "countNumber"];
        assert!(settings.iter().all(|setting| shown.contains(setting)), "{shown}");
    };
    assert_eq!(run("repository create team/hand --tag own=a"), "created team/hand\n");
    assert_eq!(apply_text(&flotilla, &file("team/hand"))["unchanged"], 1);
    assert_supplied("team/hand");

    apply_text(&flotilla, &file("team/app"));
    run("template remove team");
    assert_eq!(apply_text(&flotilla, &file("team/app"))["unchanged"], 1);
    assert_supplied("team/app");

    let root = push::signed_in(flotilla.client(), &Aws::root(&flotilla));
    for tag in ["v1", "v2"] {
        push::image(&root, "team/app", tag, &image);
    }
    assert_eq!(run("image delete team/app:v1"), format!("deleted team/app:v1@{}\n", image.digest()));
    assert!(run(&format!("image delete team/app@{}", image.digest())).contains("team/app:v2@"));
    let missing = flotilla.command(&["image", "delete", "team/app:v2"]).output().unwrap();
    assert_eq!(missing.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&missing.stderr).contains("cannot delete team/app:v2"));
}
