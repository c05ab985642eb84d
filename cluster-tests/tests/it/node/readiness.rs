//! After a restart, a node never serves an older state than before, and it serves the current state once it reports
//! ready.

use cluster_tests::{
    Flotilla, Image,
    aws::Aws,
    process::{Builder, files_below},
    wait_for, wait_for_some,
};
use serde_json::json;

use crate::support::{
    cluster::assert_served,
    common::{WAIT_TIMEOUT, manifest_path},
    damage::{Damage, start_accepting_pushes},
    push,
};

const APP: &str = "team/app";

#[test]
fn a_node_that_reports_ready_serves_the_tag_that_moved_while_it_was_away() {
    let mut cluster = push::cluster();
    let (first, away) = (push::root(&cluster, 0), push::root(&cluster, 2));
    push::image(&first, APP, "v1", &Image::oci(1840, &[300]));
    for seed in 1841..1844 {
        assert!(cluster.node_mut(2).terminate().success());
        wait_for("the node to count as away", WAIT_TIMEOUT, || {
            cluster.nodes_seen_by(0).is_ok_and(|nodes| nodes.iter().any(|node| node["suspect"] == true))
        });
        let image = Image::oci(seed, &[300]);
        push::image(&first, APP, "v1", &image);
        let (ready, answer) = std::thread::scope(|scope| {
            scope.spawn(|| cluster.restart(2));
            let ask = || away.try_request("GET", "/readyz", &[], b"").ok().filter(|answer| answer.status == 200);
            (wait_for_some("the node to be ready", WAIT_TIMEOUT, ask), away.get(&manifest_path(APP, "v1")))
        });
        // On a busy machine the node may not reach its peers in time. It then reports ready but isolated, and may serve
        // the old tag.
        let is_isolated = ready.header("x-flotilla-isolated").is_some();
        assert!(is_isolated || answer.body == image.manifest.bytes(), "{}", answer.text());
        cluster.wait_until_healthy();
    }
}

#[test]
fn a_node_restarted_without_its_peers_serves_no_older_tag_and_no_blocked_image() {
    let mut cluster = push::cluster();
    let nodes = push::nodes(&cluster);
    let follower = (cluster.leader(0) + 1) % 3;
    let [old, new, bad] = [1845, 1846, 1847].map(|seed| Image::oci(seed, &[300]));
    push::image(&nodes[0], APP, "bad", &bad);
    push::image(&nodes[0], APP, "v1", &old);
    push::image(&nodes[0], APP, "v1", &new);
    let block = json!({"repositoryName": APP, "imageTag": "bad", "reason": "CVE-2026-1"});
    cluster.aws(0).flotilla("BlockImage", &block);
    let node = &nodes[follower];
    wait_for("the block", WAIT_TIMEOUT, || node.get(&manifest_path(APP, bad.digest())).status == 403);
    assert_served(node, APP, "v1", &new);
    // A node that is killed while it still counts as new goes on waiting after its restart.
    wait_for("the node to settle in", WAIT_TIMEOUT, || node.get("/readyz").status == 200);
    (0..3).for_each(|offset| cluster.kill((follower + offset) % 3));

    cluster.restart(follower);
    assert_eq!(node.get(&manifest_path(APP, bad.digest())).status, 403);
    assert_eq!(node.get(&manifest_path(APP, "v1")).header("docker-content-digest"), Some(new.digest()));
    let ready = node.get("/readyz");
    assert_eq!((ready.status, ready.header("x-flotilla-isolated")), (200, Some("true")), "{}", ready.text());
}

/// The store opens without reading its large values, so the start must notice their loss in another way.
#[test]
fn losing_the_file_of_large_values_loses_no_manifest() {
    let mut node = Builder::new(crate::FLOTILLA).start();
    let aws = Aws::root(&node);
    aws.ecr("CreateRepository", &json!({"repositoryName": APP}));
    let client = push::signed_in(node.client(), &aws);
    let mut images = Vec::new();
    for (is_clean, damage) in
        [(true, Damage::Delete), (true, Damage::Truncate(0)), (false, Damage::Delete), (false, Damage::Truncate(0))]
    {
        for _ in 0..20 {
            let image = Image::artifact(18_600 + images.len() as u64).padded(200_000);
            push::image(&client, APP, &format!("t{}", images.len()), &image);
            images.push(image);
        }
        // A clean stop flushes the manifests into the file.
        assert!(node.terminate().success());
        if !is_clean {
            node.start_again();
            node.kill();
        }
        let state = files_below(node.folder())
            .into_iter()
            .find(|file| file.ends_with("state/current"))
            .unwrap()
            .with_file_name("");
        let mut files = files_below(&state).into_iter().filter(|file| !file.starts_with(state.join("damaged")));
        let values = files.find(|file| file.ends_with("values")).unwrap();
        assert!(values.metadata().unwrap().len() > 0);
        damage.apply(&values).unwrap();
        node.start_again();
        for (number, image) in images.iter().enumerate() {
            let answer = client.get(&manifest_path(APP, &format!("t{number}")));
            assert!(
                answer.body == image.manifest.bytes(),
                "t{number} after {damage:?}, clean: {is_clean}: {}",
                answer.status
            );
        }
    }
}

#[test]
fn explain_fails_on_a_node_that_refuses_pulls_without_a_majority() {
    let builder = cluster_tests::cluster::Builder::new(crate::FLOTILLA, 3);
    let mut cluster = start_accepting_pushes(builder.config("[pull]\nisolated_pulls = \"refuse\""));
    push::image(&push::root(&cluster, 0), APP, "v1", &Image::oci(1_850, &[300]));
    let name = format!("{APP}:v1");
    let explain = |node: &Flotilla| node.command(&["explain", &name]).output().unwrap();
    wait_for("the node to allow the pull", WAIT_TIMEOUT, || explain(cluster.node(0)).status.success());
    (0..3).for_each(|node| cluster.kill(node));
    cluster.restart(0);
    let explained = explain(cluster.node(0));
    let text = String::from_utf8_lossy(&explained.stdout);
    assert!(!explained.status.success() && text.contains("pull.isolated_pulls"), "{explained:?}");
}
