//! An encrypted pull-through cache, as users of the `aws` CLI and Docker see it.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster_tests::{
    Cluster, Content, Image,
    clients::{Docker, Python, required, run},
    process::files_below,
    scanning::images,
    wait_for,
};
use serde_json::{Value, json};

use super::fixture::{
    MARKER, assert_no_marker, assert_nothing_quarantined, assert_pulls_denied, assert_pushes_denied, blob_files,
    create_plain_repository, create_repository, encrypted_with, files_with, flotilla, has_encrypted_name, key_id,
    marked_image, marked_layer, node_files_with, settings,
};
use crate::{
    scanning::fixture::{DATABASE, Fixture, ended, ids, latest},
    support::{
        cluster::{assert_sent_once, change_and_wait, wait_until_all_recorded},
        common::{APP, WAIT_TIMEOUT, manifest_path, pull},
        push,
    },
};

const OWN: &str = "own/app";
/// A repository without encryption, which shows that the search finds a marker where there is one.
const CONTROL: &str = "plain/app";
const CONTROL_MARKER: &str = "marker-of-a-public-layer";

/// Runs `aws` against node 0, and returns its JSON output, if any.
#[track_caller]
fn aws_cli(python: &Python, cluster: &Cluster, line: &str) -> Value {
    let output = run(&mut python.aws(cluster.node(0), &line.split(' ').collect::<Vec<_>>()));
    serde_json::from_str(&output).unwrap_or_default()
}

#[test]
fn a_template_encrypts_what_docker_pulls_and_its_key_closes_and_opens_every_node() {
    let Some(python) = required(Python::find(), "the aws CLI") else { return };
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let folder = tempfile::tempdir().unwrap();
    let memory = folder.path().join("memory");
    fs::create_dir(&memory).unwrap();
    let Some(fixture) = Fixture::start(3, &format!("memory_dir = {memory:?}")) else { return };
    let (cluster, aws) = (&fixture.cluster, fixture.aws());
    let cli = |line: &str| aws_cli(&python, cluster, line);

    // These pulls come first, because nodes take some seconds to record their counts.
    let control = Image::of_layers(1, vec![marked_layer(CONTROL_MARKER, 1, 50_000)]);
    create_plain_repository(cluster, CONTROL);
    fixture.push(CONTROL, &control);
    for node in [0, 1, 1, 2, 2, 2] {
        pull(&cluster.client(node), CONTROL, "latest", &control);
        assert_eq!(cluster.client(node).head(&manifest_path(CONTROL, "latest")).status, 200);
    }

    let key = cli("kms create-key")["KeyMetadata"]["Arn"].as_str().unwrap().to_owned();
    // The aws CLI has no option for scanning in a template.
    let options = format!("--encryption KMS --kms-key {key} --mutability immutable --scan-on-push --tag team=web");
    flotilla(cluster, &format!("template add docker-hub {options}"), 0);
    // One package is named after the marker, which puts the marker into the SBOM and into Trivy's own files.
    let packages = images::debian("12.1", &[images::OLD_GLIBC, (MARKER, MARKER, "1.0")]);
    let image = Image::of_layers(2, vec![packages, marked_layer(MARKER, 2, 200_000)]);
    fixture.hub.put("library/app", "latest", &image);
    let reference = |node: usize| format!("{}/{APP}:latest", cluster.node(node).host());
    docker.run(&["pull", "--quiet", &reference(1)]);
    wait_until_all_recorded(cluster);

    let repository = cli(&format!("ecr describe-repositories --repository-names {APP}"))["repositories"][0].take();
    assert_eq!(repository["encryptionConfiguration"], encrypted_with(&key));
    assert_eq!(repository["imageTagMutability"], "IMMUTABLE");
    assert_eq!(repository["imageScanningConfiguration"]["scanOnPush"], true);
    let described = settings(&aws, APP);
    assert_eq!(described["tags"], json!([{"Key": "team", "Value": "web"}]));
    assert_eq!(described["encryptedWith"], "KMS_KEY");

    let own = marked_image(3, 50_000);
    create_repository(cluster, OWN, &key);
    fixture.push(OWN, &own);
    assert_no_marker(cluster);
    wait_for("the scan to begin", WAIT_TIMEOUT, || aws.try_ecr("DescribeImageScanFindings", &latest(APP)).is_ok());
    assert_eq!(ids(&ended(&aws, APP)), ["CVE-2023-4911"]);
    assert_scan_results_are_encrypted(cluster, &[&control, &image, &own]);
    wait_for("Trivy's files to be removed", WAIT_TIMEOUT, || files_below(&memory).is_empty());
    assert_no_marker(cluster);
    wait_for("the control's marker on every node", WAIT_TIMEOUT, || {
        node_files_with(CONTROL_MARKER, cluster).len() == 3
    });

    let (backup, passphrase) = (folder.path().join("backup"), folder.path().join("passphrase"));
    fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    let [to, passphrase] = [&backup, &passphrase].map(|path| path.display());
    flotilla(cluster, &format!("backup --to {to} --blobs all --passphrase-file {passphrase}"), 0);
    assert_eq!(files_with(MARKER, &backup), [""; 0]);
    assert_eq!(files_with(CONTROL_MARKER, &backup).len(), 1);
    let encrypted = files_below(&backup).iter().filter(|file| has_encrypted_name(file)).count();
    assert_eq!(
        encrypted,
        image.blobs.len() + own.blobs.len() + 3,
        "the images, the SBOM, the analysis and the report must be encrypted"
    );

    let affected =
        || aws.flotilla("FindVulnerableImages", &json!({"vulnerabilityId": "CVE-2023-4911"}))["images"].take();
    assert_eq!(affected()[0]["repositoryName"], APP);
    change_and_wait(cluster, 0, |_| cli(&format!("kms disable-key --key-id {key}")));
    for node in push::nodes(cluster) {
        assert_pulls_denied(&node, APP, &image, key_id(&key));
        assert_pulls_denied(&node, OWN, &own, key_id(&key));
        assert_pushes_denied(&node, OWN, &own, key_id(&key));
    }
    assert_eq!(affected(), json!([]));
    docker.run(&["rmi", &reference(1)]);
    let refused = docker.command(&["pull", &reference(2)]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains(key_id(&key)), "{refused:?}");
    let batch = aws.ecr("BatchGetImage", &json!({"repositoryName": OWN, "imageIds": [{"imageTag": "latest"}]}));
    assert_eq!(batch["failures"][0]["failureCode"], "KmsError", "{batch}");
    assert_eq!(aws.ecr("ListImages", &json!({"repositoryName": OWN}))["imageIds"][0]["imageTag"], "latest");

    change_and_wait(cluster, 0, |_| cli(&format!("kms enable-key --key-id {key}")));
    docker.run(&["pull", "--quiet", &reference(2)]);
    for (number, node) in push::nodes(cluster).iter().enumerate() {
        pull(node, APP, "latest", &image);
        push::image(node, OWN, &format!("v{number}"), &own);
    }
    image.blobs.iter().for_each(|blob| assert_sent_once(&fixture.hub, cluster, blob));
    assert_nothing_quarantined(cluster);
    assert_no_marker(cluster);

    assert_cloudwatch_counts(&python, cluster, 6.0);
}

/// Asserts that the nodes have three blobs besides those of `images` and Trivy's database, and only as ciphertext.
fn assert_scan_results_are_encrypted(cluster: &Cluster, images: &[&Image]) {
    // This call waits for the SBOM and the analysis, which follow the findings.
    cluster.aws(0).flotilla("GetImageSbom", &json!({"repositoryName": APP, "imageId": {"imageTag": "latest"}}));
    let mut known = push::root(cluster, 0).get(&manifest_path(DATABASE, "2")).text();
    known.extend(images.iter().flat_map(|image| &image.blobs).map(Content::digest));
    let digest = |file: &PathBuf| file.file_stem().unwrap().to_string_lossy().replace('-', ":");
    let files = (0..cluster.len()).flat_map(|node| blob_files(cluster, node, "sealed"));
    let results = files.filter(|file| !known.contains(&digest(file)));
    let names: BTreeSet<_> = results.map(|file| file.file_name().unwrap().to_owned()).collect();
    assert!(names.len() == 3 && names.iter().all(|name| has_encrypted_name(name.as_ref())), "{names:?}");
}

/// Asserts that CloudWatch's three commands report `pulls` pulls of the control repository.
fn assert_cloudwatch_counts(python: &Python, cluster: &Cluster, pulls: f64) {
    let cli = |line: &str| aws_cli(python, cluster, &format!("cloudwatch {line}"));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let (start, end) = (now - 7200, now + 3600);
    let dimensions = json!([{"Name": "RepositoryName", "Value": CONTROL}]);
    let metric = json!({"Namespace": "AWS/ECR", "MetricName": "RepositoryPullCount", "Dimensions": dimensions});
    let queries = json!([{"Id": "pulls", "MetricStat": {"Metric": metric, "Period": 3600, "Stat": "Sum"}}]);
    // The pulls may fall into two hours.
    let sum = |data: &Value| -> f64 {
        data["MetricDataResults"][0]["Values"].as_array().unwrap().iter().filter_map(Value::as_f64).sum()
    };
    let input = json!({"MetricDataQueries": queries, "StartTime": start, "EndTime": end});
    wait_for("every node to record its count", WAIT_TIMEOUT, || {
        let target = "GraniteServiceVersion20100801.GetMetricData";
        sum(&cluster.aws(0).try_call("monitoring", target, &input).unwrap()) >= pulls
    });

    let listed = cli("list-metrics --namespace AWS/ECR");
    assert!(listed["Metrics"].as_array().unwrap().contains(&metric), "{listed}");
    let range = format!("--start-time {start} --end-time {end}");
    let data = cli(&format!("get-metric-data {range} --metric-data-queries {queries}"));
    assert_eq!(sum(&data), pulls, "{data}");
    let statistics = cli(&format!(
        "get-metric-statistics {range} --namespace AWS/ECR --metric-name RepositoryPullCount --period 3600 \
         --statistics Sum --dimensions {dimensions}"
    ));
    let points = statistics["Datapoints"].as_array().unwrap();
    assert_eq!(points.iter().filter_map(|point| point["Sum"].as_f64()).sum::<f64>(), pulls, "{statistics}");
}
