//! Tests the AWS API with the unmodified `aws` command line and boto3.

use std::collections::BTreeSet;

use cluster_tests::{
    Flotilla, Image, Upstream,
    aws::Aws,
    clients::{Python, required, run},
};
use serde_json::Value;

use crate::support::common::{APP, client, pull, server_with_hub};

/// The scripts expect a server that cannot scan, even on a machine that has Trivy.
fn with_image(image: &Image) -> (Upstream, Flotilla) {
    let hub = Upstream::start();
    hub.put("library/app", "latest", image);
    let flotilla = server_with_hub(&hub).env("PATH", "/nonexistent").start();
    (hub, flotilla)
}

#[test]
fn the_aws_command_line_manages_a_pull_through_cache() {
    let Some(python) = required(Python::find(), "the aws command line") else { return };
    let image = Image::oci(500, &[5000]);
    let (_hub, flotilla) = with_image(&image);
    let aws = |arguments: &[&str]| run(&mut python.aws(&flotilla, arguments));
    let json = |arguments: &[&str]| -> Value { serde_json::from_str(&aws(arguments)).unwrap() };
    assert_eq!(json(&["sts", "get-caller-identity"])["Account"], "000000000000");
    let rule = [
        "ecr",
        "create-pull-through-cache-rule",
        "--ecr-repository-prefix",
        "mine",
        "--upstream-registry-url",
        "registry-1.docker.io",
    ];
    assert_eq!(json(&rule)["ecrRepositoryPrefix"], "mine");
    let rules = json(&["ecr", "describe-pull-through-cache-rules", "--ecr-repository-prefixes", "mine"]);
    assert_eq!(rules["pullThroughCacheRules"][0]["upstreamRegistryUrl"], "registry-1.docker.io");
    json(&["ecr", "validate-pull-through-cache-rule", "--ecr-repository-prefix", "mine"]);
    json(&[
        "ecr",
        "create-repository-creation-template",
        "--prefix",
        "mine",
        "--applied-for",
        "PULL_THROUGH_CACHE",
        "--image-tag-mutability",
        "IMMUTABLE",
    ]);
    let templates = json(&["ecr", "describe-repository-creation-templates"]);
    assert_eq!(templates["repositoryCreationTemplates"][0]["prefix"], "mine");
    assert!(!aws(&["ecr", "get-login-password"]).trim().is_empty());
    pull(&client(&flotilla), "mine/library/app", "latest", &image);
    let images = json(&["ecr", "describe-images", "--repository-name", "mine/library/app"]);
    assert_eq!(images["imageDetails"][0]["imageDigest"], image.digest());
    let repositories = json(&["ecr", "describe-repositories", "--page-size", "1"]);
    assert_eq!(repositories["repositories"][0]["imageTagMutability"], "IMMUTABLE");
    let deleted =
        json(&["ecr", "batch-delete-image", "--repository-name", "mine/library/app", "--image-ids", "imageTag=latest"]);
    assert_eq!(deleted["failures"], serde_json::json!([]));
    json(&["ecr", "delete-repository", "--repository-name", "mine/library/app", "--force"]);
    json(&["ecr", "delete-repository-creation-template", "--prefix", "mine"]);
    json(&["ecr", "delete-pull-through-cache-rule", "--ecr-repository-prefix", "mine"]);
    let missing =
        python.aws(&flotilla, &["ecr", "describe-images", "--repository-name", "mine/library/app"]).output().unwrap();
    assert!(String::from_utf8_lossy(&missing.stderr).contains("RepositoryNotFoundException"));
}

#[test]
fn boto3_paginates_and_raises_the_right_exceptions() {
    let Some(python) = required(Python::find(), "boto3") else { return };
    let image = Image::oci(501, &[5000]);
    let (_hub, flotilla) = with_image(&image);
    pull(&client(&flotilla), APP, "latest", &image);
    let script = r"
import boto3, datetime
ecr, sts = boto3.client('ecr'), boto3.client('sts')
assert sts.get_caller_identity()['Arn'].endswith(':root')
for i in range(25):
    ecr.create_repository(repositoryName=f'boto/r{i:02}', tags=[{'Key': 'n', 'Value': str(i)}])
pages = list(ecr.get_paginator('describe_repositories').paginate(PaginationConfig={'PageSize': 7}))
names = [r['repositoryName'] for page in pages for r in page['repositories']]
assert names == sorted(names) and len(names) == 26 and len(pages) == 4, (names, len(pages))
assert isinstance(pages[0]['repositories'][0]['createdAt'], datetime.datetime)
arn = pages[0]['repositories'][0]['repositoryArn']
ecr.tag_resource(resourceArn=arn, tags=[{'Key': 'x', 'Value': 'y'}])
assert {'Key': 'x', 'Value': 'y'} in ecr.list_tags_for_resource(resourceArn=arn)['tags']
ecr.untag_resource(resourceArn=arn, tagKeys=['x'])
assert ecr.list_tags_for_resource(resourceArn=arn)['tags'] == [{'Key': 'n', 'Value': '0'}]
assert ecr.put_image_tag_mutability(repositoryName='boto/r00', imageTagMutability='IMMUTABLE')['imageTagMutability'] == 'IMMUTABLE'
try:
    ecr.create_repository(repositoryName='boto/r00')
    raise SystemExit('created twice')
except ecr.exceptions.RepositoryAlreadyExistsException:
    pass
try:
    ecr.describe_images(repositoryName='boto/nothing')
    raise SystemExit('described nothing')
except ecr.exceptions.RepositoryNotFoundException:
    pass
got = ecr.batch_get_image(repositoryName='docker-hub/library/app', imageIds=[{'imageTag': 'latest'}, {'imageTag': 'none'}])
assert len(got['images']) == 1 and got['failures'][0]['failureCode'] == 'ImageNotFound'
detail = ecr.describe_images(repositoryName='docker-hub/library/app')['imageDetails'][0]
assert isinstance(detail['imagePushedAt'], datetime.datetime)
token = ecr.get_authorization_token()['authorizationData'][0]
assert token['expiresAt'] > datetime.datetime.now(datetime.timezone.utc)
";
    run(&mut python.script(&flotilla, script));
}

/// A script that prints the ECR operations of each installed service model, one model per line. The `aws` command line
/// ships an older model than boto3.
const LIST_OPERATIONS_SCRIPT: &str = r"
import glob, gzip, json, os, site
for folder in site.getsitepackages():
    for path in glob.glob(folder + '/**/data/ecr/2015-09-21/service-2.json*', recursive=True):
        with (gzip.open if path.endswith('.gz') else open)(path) as file:
            print(*json.load(file)['operations'])
";

#[test]
fn both_clients_run_every_operation_and_boto3_replays_terraform_calls() {
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let (_hub, flotilla) = with_image(&Image::oci(504, &[5000]));
    for client in ["boto3", "aws"] {
        run(python.script(&flotilla, include_str!("every_operation.py")).env("CLIENT", client));
    }
    assert_eq!(run(&mut python.script(&flotilla, include_str!("terraform_ecr.py"))).trim(), "done");
}

#[test]
fn every_operation_of_the_clients_models_is_served() {
    let Some(python) = required(Python::find(), "boto3") else { return };
    let (_hub, flotilla) = with_image(&Image::oci(502, &[5000]));
    let models = run(&mut python.script(&flotilla, LIST_OPERATIONS_SCRIPT));
    assert_eq!(models.lines().count(), 2, "{models}");
    let operations: BTreeSet<&str> = models.split_whitespace().collect();
    assert!(operations.len() >= 62, "{operations:?}");
    let aws = Aws::root(&flotilla);
    let is_unknown = |operation: &&str| {
        let target = format!("AmazonEC2ContainerRegistry_V20150921.{operation}");
        let headers = [("Content-Type", "application/x-amz-json-1.1"), ("X-Amz-Target", target.as_str())];
        aws.post("ecr", &headers, b"{}").unwrap().text().contains("UnknownOperationException")
    };
    let unknown: Vec<&str> = operations.into_iter().filter(is_unknown).collect();
    assert_eq!(unknown, Vec::<&str>::new());
}

#[test]
fn waiters_finish_for_lifecycle_previews_and_fail_for_unsupported_scans() {
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let image = Image::oci(503, &[5000]);
    let (_hub, flotilla) = with_image(&image);
    pull(&client(&flotilla), APP, "latest", &image);
    let script = r"
import boto3, botocore, datetime, json
ecr = boto3.client('ecr')
repository, image = 'docker-hub/library/app', {'imageTag': 'latest'}
rule = {'rulePriority': 1, 'selection': {'tagStatus': 'any', 'countType': 'imageCountMoreThan', 'countNumber': 1},
        'action': {'type': 'expire'}}
text = json.dumps({'rules': [rule]})
ecr.put_lifecycle_policy(repositoryName=repository, lifecyclePolicyText=text)
kept = ecr.get_lifecycle_policy(repositoryName=repository)
assert json.loads(kept['lifecyclePolicyText']) == {'rules': [rule]} and kept['lastEvaluatedAt'].timestamp() == 0, kept
ecr.start_lifecycle_policy_preview(repositoryName=repository)
ecr.get_waiter('lifecycle_policy_preview_complete').wait(repositoryName=repository)
pages = ecr.get_paginator('get_lifecycle_policy_preview').paginate(repositoryName=repository)
assert [page['previewResults'] for page in pages] == [[]]
for error, call in [
    (ecr.exceptions.ValidationException, lambda: ecr.start_image_scan(repositoryName=repository, imageId=image)),
    (ecr.exceptions.SigningConfigurationNotFoundException, ecr.get_signing_configuration),
]:
    try:
        call()
        raise SystemExit(f'no {error}')
    except error:
        pass
try:
    ecr.get_waiter('image_scan_complete').wait(repositoryName=repository, imageId=image)
    raise SystemExit('a scan was made up')
except botocore.exceptions.WaiterError as error:
    assert 'ScanNotFoundException' in str(error), error
arn = 'arn:aws:iam::000000000000:role/scanner'
assert isinstance(ecr.register_pull_time_update_exclusion(principalArn=arn)['createdAt'], datetime.datetime)
assert ecr.list_pull_time_update_exclusions()['pullTimeUpdateExclusions'] == [arn]
archived = ecr.update_image_storage_class(repositoryName=repository, imageId=image, targetStorageClass='ARCHIVE')
assert archived['imageStatus'] == 'ARCHIVED' and ecr.list_images(repositoryName=repository)['imageIds'] == []
";
    run(&mut python.script(&flotilla, script));
    // Also check the `aws` command line, which parses responses with an older service model.
    let json =
        |arguments: &[&str]| -> Value { serde_json::from_str(&run(&mut python.aws(&flotilla, arguments))).unwrap() };
    let replication_config = r#"{"rules":[{"destinations":[{"region":"eu-west-1","registryId":"000000000000"}]}]}"#;
    json(&["ecr", "put-replication-configuration", "--replication-configuration", replication_config]);
    let registry = json(&["ecr", "describe-registry"]);
    assert_eq!(registry["replicationConfiguration"]["rules"][0]["destinations"][0]["region"], "eu-west-1");
    let preview = json(&["ecr", "get-lifecycle-policy-preview", "--repository-name", APP]);
    assert_eq!((&preview["status"], &preview["previewResults"]), (&"COMPLETE".into(), &serde_json::json!([])));
}
