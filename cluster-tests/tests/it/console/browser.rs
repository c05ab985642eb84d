//! Prepares a cluster for each browser script, and does for the script what a browser cannot.

use std::{env, fs, process::Command};

use cluster_tests::{
    Cluster, Image, Upstream,
    aws::Aws,
    clients::{Browser, Docker, Python, Trivy, required, run},
    cluster::Builder,
    scanning::{Advisories, DATABASE_HOST, DATABASE_NAME, FALLBACK_HOST, images},
    upstream::{Mock, PROFILES},
    wait_for,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::fixture::{browse, call_api, index, key_of, labelled, referrer, script_input, user};
use crate::support::{
    cluster::cluster_with_hub,
    common::{DOCKER_HUB, WAIT_TIMEOUT, create_rule},
    push,
};

/// Leaves an attribute and a text area, and then tries to run a script. It has a word that narrow pages must break.
const MARKUP: &str =
    "\"'></textarea><img id=injected src=x onerror=alert(1)><script>alert(2)</script><a/href=javascript:alert(3)>";
/// The host of a remote and of a migration's source.
const OTHER_REGISTRY: &str = "quay.io";

pub fn chromium() -> Option<Browser> {
    required(Browser::find(), "chromium with Playwright")
}

/// Adds Trivy to the nodes, and the upstream that publishes its database.
fn with_scanner(builder: Builder, advisories: &Advisories) -> Option<(Builder, Upstream)> {
    let (trivy, publisher) = (required(Trivy::find(), "trivy")?, Upstream::start());
    publisher.put(DATABASE_NAME, "2", &advisories.artifact(20));
    let builder = builder.config(&format!("[scanning]\ntrivy = \"{}\"", trivy.path().display()));
    Some((builder.upstream(DATABASE_HOST, &publisher).upstream(FALLBACK_HOST, &publisher), publisher))
}

#[test]
fn a_cluster_is_set_up_by_clicks_and_stays_readable_without_a_majority() {
    let Some(browser) = chromium() else { return };
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let hub = Upstream::start();
    hub.put("library/app", "latest", &images::with_old_glibc(2300));
    let builder = cluster_with_hub(&hub, 3).regions(&["us-east-1", "us-east-1", "eu-west-1"]);
    let Some((builder, _publisher)) = with_scanner(builder, &Advisories::common()) else { return };
    let mut cluster = builder.start();
    browser.run("first_steps.js", &script_input(&cluster, json!({})), |request| match request[0].as_str().unwrap() {
        "docker pull" => {
            docker.run(&["pull", &format!("{}/{}", cluster.node(1).host(), request[1].as_str().unwrap())]).into()
        }
        "kill the other nodes" => {
            cluster.kill(1);
            cluster.kill(2);
            Value::Null
        }
        _ => call_api(&cluster.aws(0), request),
    });
}

#[test]
fn every_form_changes_what_its_command_changes() {
    let Some(browser) = chromium() else { return };
    let Some(python) = required(Python::find(), "the aws command") else { return };
    let hub = [Mock::start(PROFILES.iter().find(|profile| profile.host == DOCKER_HUB).unwrap())];
    let cluster = Builder::new(crate::FLOTILLA, 1).config(&Mock::configuration(&hub)).start();
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("note.txt"), "the content of a file").unwrap();
    let bash = |script: &str| {
        let mut bash = Command::new("bash");
        for (name, value) in python.aws(cluster.node(0), &[]).get_envs() {
            match value {
                Some(value) => bash.env(name, value),
                None => bash.env_remove(name),
            };
        }
        bash.env("PATH", format!("{}:{}", python.programs().display(), env::var("PATH").unwrap()));
        let script = format!("flotilla() {{ {} \"$@\"; }}\n{script}", crate::FLOTILLA);
        run(bash.current_dir(folder.path()).args(["-ec", &script]))
    };
    let input = json!({"admin": key_of(&user(&cluster, "admin", &["*"], "*")), "login": hub[0].secret()});
    browser.run("forms.js", &script_input(&cluster, input), |request| match request[0].as_str().unwrap() {
        "bash" => bash(request[1].as_str().unwrap()).into(),
        "push" => {
            for (seed, tag) in (2310..).zip(request[2].as_array().unwrap()) {
                let (repository, tag) = (request[1].as_str().unwrap(), tag.as_str().unwrap());
                push::image(&push::root(&cluster, 0), repository, tag, &Image::oci(seed, &[100]));
            }
            Value::Null
        }
        _ => call_api(&cluster.aws(0), request),
    });
    assert!(!folder.path().join("injected").exists(), "the shell ran a part of a form's input");
}

#[test]
fn every_page_is_accessible_and_shows_the_markup_of_strangers_as_text() {
    let Some(browser) = chromium() else { return };
    let details = json!({"Description": MARKUP, "Severity": "CRITICAL", "References": ["javascript:alert(4)"]});
    let advisories = Advisories::common().with_details("CVE-2023-4911", &details);
    let hub = Upstream::start();
    let Some((builder, _publisher)) = with_scanner(cluster_with_hub(&hub, 1), &advisories) else { return };
    let cluster = builder.upstream(OTHER_REGISTRY, &hub).start();
    let (repository, digest) = fill_with_markup(&cluster);
    let link = cluster.node(0).run(&["console"]);
    let input = json!({"markup": MARKUP, "repository": repository, "digest": digest, "link": link.trim()});
    browse(&browser, "pages.js", &cluster, input);
}

/// Creates one of everything that has a page, with [`MARKUP`] wherever it is allowed. Returns the repository and the
/// digest of an image that is scanned and blocked.
fn fill_with_markup(cluster: &Cluster) -> (&'static str, String) {
    let (aws, node, repository) = (cluster.aws(0), push::root(cluster, 0), "team/app");
    let mut statement = json!({"Effect": "Deny", "Principal": "*", "Action": "ecr:ReplicateImage"});
    let policy = |statement: &Value| json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
    let selection = json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 100});
    let rule = json!({"rulePriority": 1, "description": MARKUP, "selection": selection, "action": {"type": "expire"}});
    let template = json!({
        "prefix": "team", "description": MARKUP, "appliedFor": ["CREATE_ON_PUSH"],
        "resourceTags": [{"Key": "note", "Value": MARKUP}], "repositoryPolicy": policy(&statement),
        "lifecyclePolicy": json!({"rules": [rule]}).to_string(),
    });
    aws.ecr("CreateRepositoryCreationTemplate", &template);
    statement["Resource"] = "*".into();
    aws.ecr("PutRegistryPolicy", &json!({"policyText": policy(&statement)}));
    create_rule(&aws, "docker-hub", DOCKER_HUB);
    let all =
        json!({"scanFrequency": "SCAN_ON_PUSH", "repositoryFilters": [{"filter": "*", "filterType": "WILDCARD"}]});
    aws.ecr("PutRegistryScanningConfiguration", &json!({"scanType": "BASIC", "rules": [all]}));
    let secret = json!({"Name": "ecr-pullthroughcache/hub", "Description": MARKUP});
    aws.secrets("CreateSecret", &secret);
    aws.secrets("CreateSecret", &json!({"Name": "ecr-pullthroughcache/old"}));
    aws.secrets("DeleteSecret", &json!({"SecretId": "ecr-pullthroughcache/old"}));
    cluster.node(0).run(&["team", "create", "shop", "--quota", "1GiB", "--robot"]);
    let issuer = "https://issuer.example.com";
    cluster.node(0).run(&["role", "create", "job", "--issuer", issuer, "--subject", "job", "--description", MARKUP]);
    let disabled = user(cluster, "reader", &["ecr:DescribeImages"], "*").access_key_id;
    cluster.node(0).run(&["key", "disable", &disabled]);
    let accepted = json!([{"id": "CVE-2020-1", "reason": MARKUP}]);
    aws.flotilla("PutScanGate", &json!({"repositoryName": "other/", "severity": "HIGH", "acceptances": accepted}));
    super::signing::fill_with_markup(cluster, MARKUP);
    let everywhere = json!({"destinations": [{"region": "us-east-1", "registryId": "000000000000"}]});
    let elsewhere = Aws { region: "any-1".to_owned(), ..aws.clone() };
    elsewhere.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": [everywhere]}}));
    let remote = json!({"name": "standby", "host": OTHER_REGISTRY, "registryId": "222222222222"});
    aws.flotilla("PutRemote", &remote);
    cluster.node(0).run(&["lifecycle", "update", "expiring/*", "--keep", "100"]);
    aws.flotilla("StartMigration", &json!({"host": OTHER_REGISTRY, "repositories": [MARKUP]}));
    wait_for("the migration to note the invalid name", WAIT_TIMEOUT, || {
        aws.flotilla("DescribeMigrations", &json!({}))["migrations"][0]["endedAt"].is_number()
    });

    let labels = json!({MARKUP: MARKUP, "org.opencontainers.image.url": "javascript:alert(5)"});
    let image = labelled("amd64", &labels, vec![images::debian("12.1", &[images::OLD_GLIBC, images::ZLIB])]);
    let (odd, signature) = (labelled("<i>", &labels, Vec::new()), referrer("application/x.signature", &labels, &image));
    for part in [&image, &odd, &signature] {
        push::image(&node, repository, part.digest(), part);
    }
    push::image(&node, repository, "latest", &index(&labels, vec![image.clone(), odd]));
    let id = json!({"repositoryName": repository, "imageId": {"imageDigest": image.digest()}});
    wait_for("the scan to end", WAIT_TIMEOUT, || {
        aws.try_ecr("DescribeImageScanFindings", &id).is_ok_and(|it| it["imageScanStatus"]["status"] == "COMPLETE")
    });
    aws.wait_until_signed(repository, image.digest());
    cluster.node(0).run(&["image", "block", &format!("{repository}@{}", image.digest()), "--reason", MARKUP]);
    (repository, image.digest().to_owned())
}
