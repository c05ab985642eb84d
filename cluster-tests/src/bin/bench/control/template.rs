use std::{fs, path::Path, time::Instant};

use cluster_tests::cluster::Builder;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use crate::{
    Effort,
    table::{Row, Table, median},
};

/// The number of resources of each type.
const RESOURCES_PER_TYPE: usize = 125;
const TYPES: usize = 4;

const FIRST: &str = "all to create";
const AGAIN: &str = "nothing to change";

/// Measures `flotilla apply` on a new template, and again on the same template when nothing has changed.
pub fn apply(flotilla: &Path, effort: Effort, table: &mut Table) {
    let cluster = Builder::new(flotilla, 3).start();
    let folder = TempDir::new().expect("a temporary folder");
    let (mut first, mut again) = (Vec::new(), Vec::new());
    for round in 0..effort.rounds {
        let file = folder.path().join(format!("bench-{round}.json"));
        fs::write(&file, template(round).to_string()).expect("a file for the template");
        let file = file.to_str().expect("a path in ASCII");
        let apply = |expected: &str| {
            let begun = Instant::now();
            let output = cluster.node(0).run(&["apply", "-f", file]);
            let took = begun.elapsed().as_secs_f64();
            assert!(output.contains(&format!("{} {expected}", RESOURCES_PER_TYPE * TYPES)), "{output}");
            took
        };
        first.push(apply("created"));
        again.push(apply("unchanged"));
    }
    let mut row = Row::new(format!("flotilla apply of {} resources, 3 voters", RESOURCES_PER_TYPE * TYPES), "s");
    for (name, took) in [(FIRST, &first), (AGAIN, &again)] {
        let worst = took.iter().copied().fold(0.0, f64::max);
        row.figure(name, median(took), 2, format!("worst {worst:.2}"));
    }
    row.check_at_most(FIRST, 10.0);
    table.add(row);
}

/// Returns a template with secrets, cache rules that use them, repository creation templates, and plain repositories.
fn template(round: usize) -> Value {
    let mut resources = Map::new();
    for at in 0..RESOURCES_PER_TYPE {
        let name = format!("r{round}-{at}");
        let login = format!("Login{at}");
        let reader = json!({"Effect": "Allow", "Principal": "*", "Action": "ecr:BatchGetImage"});
        let all: [(String, &str, Value); TYPES] = [
            (
                login.clone(),
                "AWS::SecretsManager::Secret",
                json!({
                    "Name": format!("ecr-pullthroughcache/{name}"),
                    "SecretString": json!({"username": "bench", "accessToken": name}).to_string(),
                }),
            ),
            (
                format!("Rule{at}"),
                "AWS::ECR::PullThroughCacheRule",
                json!({
                    "EcrRepositoryPrefix": name,
                    "UpstreamRegistryUrl": "registry-1.docker.io",
                    "CredentialArn": {"Ref": login},
                }),
            ),
            (
                format!("Cached{at}"),
                "AWS::ECR::RepositoryCreationTemplate",
                json!({
                    "Prefix": name,
                    "AppliedFor": ["PULL_THROUGH_CACHE"],
                    "ResourceTags": [{"Key": "team", "Value": name}],
                }),
            ),
            (
                format!("Own{at}"),
                "AWS::ECR::Repository",
                json!({
                    "RepositoryName": format!("own/{name}"),
                    "ImageTagMutability": "IMMUTABLE",
                    "RepositoryPolicyText": {"Version": "2012-10-17", "Statement": [reader]},
                }),
            ),
        ];
        resources.extend(all.map(|(id, kind, properties)| (id, json!({"Type": kind, "Properties": properties}))));
    }
    json!({"Resources": resources})
}
