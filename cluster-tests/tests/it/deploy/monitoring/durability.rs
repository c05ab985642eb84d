//! `status`, `dr status`, `doctor`, the console and the metrics agree on the backups and the bucket.

use std::fs;

use cluster_tests::{Cluster, Image, clients::object_server::ObjectServer, cluster::Builder, wait_for, wait_for_some};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    console::sessions::{cookie, sign_in},
    support::{common::WAIT_TIMEOUT, push},
};

const STATUS: &[&str] = &["status"];
const DR_STATUS: &[&str] = &["dr", "status"];
const LAST_GOOD: &str = "flotilla_backup_last_good_timestamp_seconds";

#[track_caller]
fn wait_for_json(cluster: &Cluster, command: &[&str], what: &str, is_reached: impl Fn(&Value) -> bool) -> Value {
    wait_for_some(what, WAIT_TIMEOUT, || {
        serde_json::from_str(&cluster.node(0).run(&[command, &["--json"]].concat())).ok().filter(&is_reached)
    })
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "the output must contain {part}: {text}");
    }
}

fn page(cluster: &Cluster, path: &str) -> String {
    let client = cluster.node(0).client();
    client.clone().with("Cookie", &cookie(&sign_in(&client, &cluster.aws(0)))).get(path).text()
}

fn doctor(cluster: &Cluster) -> Vec<Value> {
    let folder = TempDir::new().unwrap();
    let output = cluster.node(0).command(&["doctor", "--json", "--data"]).arg(folder.path()).output().unwrap();
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["checks"].as_array().unwrap().clone()
}

#[test]
fn every_node_tells_the_age_of_a_backup_that_a_command_made() {
    let (cluster, folder) = (Builder::new(crate::FLOTILLA, 2).start(), TempDir::new().unwrap());
    for command in [STATUS, DR_STATUS] {
        assert_contains(&cluster.node(0).run(command), &["  none recorded\n"]);
    }
    assert_eq!(cluster.sum(LAST_GOOD, &[]), 0.0);

    let to = folder.path().to_str().unwrap();
    cluster.node(0).run(&["backup", "--to", to]);
    for command in [STATUS, DR_STATUS] {
        let status = wait_for_json(&cluster, command, "a good backup", |it| it["backups"]["lastGoodTo"] == to);
        assert_contains(&cluster.node(0).run(command), &[&format!(" old, in {to}\n")]);
        let taken_at = status["backups"]["lastGoodAt"].as_f64().unwrap().floor();
        wait_for("both nodes to export its time", WAIT_TIMEOUT, || cluster.sum(LAST_GOOD, &[]) == 2.0 * taken_at);
    }
    assert_eq!(cluster.sum("flotilla_backup_overdue", &[]), 0.0);
    for path in ["/console", "/console/cluster"] {
        assert_contains(&page(&cluster, path), &["<h2>Backups</h2>", "Not scheduled", "<time"]);
    }
}

#[test]
fn a_failing_schedule_is_a_warning_until_a_backup_succeeds() {
    let folder = TempDir::new().unwrap();
    let obstacle = folder.path().join("backups");
    fs::write(&obstacle, "a file in place of the folder").unwrap();
    let schedule = format!("[backup]\nto = \"{}\"\nevery_seconds = 2", obstacle.display());
    let cluster = Builder::new(crate::FLOTILLA, 1).config(&schedule).start();
    let verdict = || doctor(&cluster).into_iter().find(|check| check["name"] == "backup").unwrap()["verdict"].take();

    wait_for_json(&cluster, STATUS, "a failed backup", |it| it["backups"]["failure"].is_string());
    let said = ["none recorded\n", "a backup every 2s to /", "warning: the last scheduled backup failed: "];
    assert_contains(&cluster.node(0).run(STATUS), &said);
    assert_contains(&page(&cluster, "/console"), &["Failing", "The last scheduled backup failed"]);
    assert_eq!((verdict(), cluster.sum("flotilla_backup_interval_seconds", &[])), (json!("WARNING"), 2.0));

    fs::remove_file(&obstacle).unwrap();
    let status = wait_for_json(&cluster, STATUS, "a good backup", |it| it["backups"]["lastGoodAt"].is_number());
    assert_eq!((&status["warnings"], verdict()), (&json!([]), json!("OK")));
}

#[test]
fn a_region_that_has_evicted_its_blobs_is_safe_only_while_it_can_use_the_bucket() {
    let Some(mut server) = ObjectServer::minio() else { return };
    // An idle node probes the bucket at least as often as it sweeps.
    let bucket =
        format!("[collection]\ngrace_seconds = 10\nevery_seconds = 10\n[bucket]\n{}", server.section("registry"));
    let cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).config(&bucket).start();
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "team/app"}));
    let image = Image::oci(1, &[10_000]);
    push::image(&push::root(&cluster, 0), "team/app", "v1", &image);
    wait_for_json(&cluster, STATUS, "both blobs to be uploaded", |it| it["bucket"]["stored"]["blobs"] == 2);
    assert_contains(&cluster.node(0).run(STATUS), &["  s3://images/registry: ", " in 2 blobs\n"]);
    assert_contains(&page(&cluster, "/console"), &["<h2>Bucket</h2>", "Up to date"]);

    let status = wait_for_json(&cluster, DR_STATUS, "the blobs to leave the disks", |status| {
        for node in ["n1", "n2"] {
            cluster.aws(0).flotilla("EvictCache", &json!({"node": node, "toPercent": 0}));
        }
        status["bucketOnlyBlobs"] == 2 && status["regions"][0]["safe"] == true
    });
    let region = &status["regions"][0];
    assert_eq!([&status["missingBlobs"], &region["blobsBehind"], &region["bucketBlobs"]], [0, 0, 2], "{status}");
    assert_contains(&page(&cluster, "/console/cluster/recovery"), &["With the bucket"]);
    let input = json!({"repositoryName": "team/app", "imageId": {"imageTag": "v1"}});
    let layer = &cluster.aws(0).flotilla("DescribeImageContent", &input)["blobs"][1];
    assert_eq!((&layer["copies"], &layer["inBucket"]), (&json!(0), &json!(true)), "{layer}");

    server.stop();
    let fails_everywhere = |it: &Value| it["bucket"]["failures"].as_array().is_some_and(|all| all.len() == 2);
    let status = wait_for_json(&cluster, DR_STATUS, "both nodes to miss the bucket", fails_everywhere);
    assert_eq!(status["regions"][0]["safe"], false, "{status}");
    assert_contains(&cluster.node(0).run(STATUS), &["warning: node 'n2' cannot use the bucket: "]);
    assert_eq!(cluster.sum("flotilla_bucket_up", &[]), 0.0);
}
