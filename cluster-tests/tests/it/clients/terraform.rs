//! Applies, updates and destroys a Terraform configuration with OpenTofu and the real AWS provider. These tools take
//! almost a gigabyte, so the test runs only on request; see `docs/development.md`.

use std::{env, fs, path::PathBuf, process::Command};

use cluster_tests::{
    Upstream,
    aws::Aws,
    clients::{Python, run},
};
use serde_json::json;
use tempfile::TempDir;

use crate::support::common::server_with_hub;

#[test]
#[ignore = "needs OpenTofu and the AWS provider in FLOTILLA_TOFU; cluster-tests/run-slow runs it"]
fn opentofu_applies_updates_and_destroys_a_cache() {
    let tools = PathBuf::from(env::var_os("FLOTILLA_TOFU").expect("FLOTILLA_TOFU names a folder with bin and plugins"));
    let hub = Upstream::start();
    let flotilla = server_with_hub(&hub).arg("--no-default-rules").start();
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("main.tf"), include_str!("terraform.tf")).unwrap();
    let tofu = |arguments: &[&str]| {
        let mut command = Command::new(tools.join("bin/tofu"));
        // Clear the environment, so that the provider finds only the node's keys and endpoint.
        command.env_clear().env("HOME", folder.path()).env("AWS_EC2_METADATA_DISABLED", "true");
        command.env("AWS_SHARED_CREDENTIALS_FILE", flotilla.credentials());
        command.env("AWS_ENDPOINT_URL", flotilla.endpoint()).env("TF_VAR_endpoint", flotilla.endpoint());
        run(command.current_dir(folder.path()).args(arguments).args(["-no-color", "-input=false"]));
    };
    let aws = Aws::root(&flotilla);
    let iam = |call: &str| {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        aws.post("iam", &form, format!("Version=2010-05-08&Action={call}").as_bytes()).unwrap()
    };

    // The provider refuses `CREATE_REPOSITORY` in a template, so the aws CLI creates this one.
    let key = aws.create_key();
    let template = json!({
        "prefix": "templated",
        "appliedFor": ["CREATE_REPOSITORY"],
        "imageTagMutability": "IMMUTABLE",
        "encryptionConfiguration": {"encryptionType": "KMS", "kmsKey": key},
        "resourceTags": [{"Key": "team", "Value": "web"}],
    });
    let python = Python::find().expect("the aws CLI, which ./cluster-tests/run installs");
    let create = ["ecr", "create-repository-creation-template", "--cli-input-json", &template.to_string()];
    run(&mut python.aws(&flotilla, &create));
    flotilla.run(&["template", "update", "templated", "--scan-on-push"]);

    // With `-plugin-dir`, providers are loaded from the local folder instead of a provider registry.
    tofu(&["init", &format!("-plugin-dir={}", tools.join("plugins").display())]);
    for version in ["-var=v2=false", "-var=v2=true"] {
        tofu(&["apply", "-auto-approve", version]);
        // The exit code is 2 if the plan is not empty.
        tofu(&["plan", "-detailed-exitcode", version]);
    }
    assert!(iam("GetRole&RoleName=ecr-pull-through-cache").text().contains("<Description>two</Description>"));
    let settings = |name: &str| {
        aws.flotilla("DescribeRepositorySettings", &json!({"repositoryName": name}))["repositorySettings"][0].take()
    };
    let own_key = aws.kms("DescribeKey", &json!({"KeyId": "alias/tf-images"}))["KeyMetadata"].take();
    let own = json!({"KeyId": own_key["KeyId"]});
    assert_eq!(own_key["Description"], "two");
    assert_eq!(aws.kms("GetKeyRotationStatus", &own)["RotationPeriodInDays"], 180);
    assert!(["tf-kms", "tf-encrypted"].iter().all(|name| settings(name)["encryptedWith"] == "KMS_KEY"));
    let templated = settings("templated/app");
    assert_eq!(templated["encryptionConfiguration"], template["encryptionConfiguration"]);
    assert_eq!(templated["imageScanningConfiguration"]["scanOnPush"], true);
    assert_eq!(templated["imageTagMutability"], "MUTABLE", "the provider always sends its own default");
    assert!(templated["tags"].as_array().unwrap().contains(&template["resourceTags"][0]), "{templated}");

    let profiles = || {
        let listed = aws.try_call("signer", "Signer_20170825.ListSigningProfiles", &json!({}));
        listed.unwrap()["profiles"].take()
    };
    assert_eq!(profiles()[1]["tags"], json!({"b": "2", "project": "cache"}));

    // Add a key and policies outside of Terraform. Destroying then succeeds only if `force_destroy` and
    // `force_detach_policies` work.
    let policy = "PolicyArn=arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryPowerUser";
    for call in [
        "CreateAccessKey&UserName=tf-ci".to_owned(),
        format!("AttachUserPolicy&UserName=tf-ci&{policy}"),
        format!("AttachRolePolicy&RoleName=tf-deploy&{policy}"),
    ] {
        assert_eq!(iam(&call).status, 200, "{call}");
    }
    tofu(&["destroy", "-auto-approve", "-var=v2=true"]);
    for list in ["ListUsers", "ListRoles", "ListPolicies"] {
        let left = iam(list);
        assert!(left.status == 200 && !left.text().contains("<member>"), "{}", left.text());
    }
    assert_eq!(aws.kms("DescribeKey", &own)["KeyMetadata"]["KeyState"], "PendingDeletion");
    assert_eq!(aws.kms("ListAliases", &own)["Aliases"], json!([]));
    assert_eq!(aws.ecr("DescribeRepositories", &json!({}))["repositories"], json!([]));
    assert_eq!(aws.ecr("DescribePullThroughCacheRules", &json!({}))["pullThroughCacheRules"], json!([]));
    assert_eq!(profiles(), json!([]));
    // Unlike at AWS, the name of a destroyed profile can be used again.
    tofu(&["apply", "-auto-approve", "-target=aws_signer_signing_profile.release"]);
    assert_eq!(profiles()[0]["profileName"], "tf_release");
}
