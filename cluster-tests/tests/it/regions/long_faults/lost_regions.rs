//! Tests what becomes of the images that only a lost region has.

use cluster_tests::{Cluster, Image, cluster::Builder, wait_for};
use serde_json::json;

use super::{OWN, SOON_LOST, is_ready, listed};
use crate::support::{
    cluster::wait_until_lost,
    common::{MIB, WAIT_TIMEOUT, pull},
    damage::start_accepting_pushes,
    push,
};

/// Starts `home` nodes and two far ones, which get an image. The repair is too slow to copy it.
fn with_image_far_away(home: usize, seed: u64) -> Cluster {
    let regions = [&["home", "home"][..home], &["dr", "dr"]].concat();
    let config = format!("{SOON_LOST}\n[repair]\nbytes_per_second = 1024");
    let builder = Builder::new(crate::FLOTILLA, home).regions(&regions).config(&config).shaped(seed);
    let mut cluster = start_accepting_pushes(builder);
    for _ in 0..2 {
        let token = cluster.token(&json!({}));
        let far = cluster.newcomer(&token).1.start();
        cluster.adopt(far);
    }
    wait_for("ready nodes", WAIT_TIMEOUT, || (0..cluster.len()).all(|node| is_ready(&cluster.client(node))));
    push::image(&push::root(&cluster, home), OWN, "v1", &Image::oci(seed, &[MIB; 4]));
    cluster
}

#[test]
fn the_blobs_of_a_region_that_returns_are_not_repaired_elsewhere() {
    let cluster = with_image_far_away(1, 930);
    let unrecoverable = || cluster.node(0).metrics().sum("flotilla_blobs_unrecoverable", &[]);
    cluster.shaper().isolate(0);
    wait_for("home to miss the blobs", WAIT_TIMEOUT, || unrecoverable() == Some(5.0));
    assert!(super::warnings(&cluster).contains("bring the lost nodes back"), "{}", super::warnings(&cluster));
    cluster.shaper().heal();
    wait_for("home to find them without a copy", WAIT_TIMEOUT, || unrecoverable() == Some(0.0));
}

#[test]
fn a_lost_node_that_still_runs_is_not_removed_with_the_last_copies() {
    let mut cluster = with_image_far_away(2, 931);
    let leader = cluster.leader(0);
    let asked = cluster.aws(1 - leader);
    cluster.kill(3);
    cluster.shaper().cut(leader, 2);
    wait_until_lost(&cluster, 1 - leader, 2);
    // The node resumes through the follower again and again, so it is not lost at every moment.
    wait_for("a refusal while the node is lost", WAIT_TIMEOUT, || {
        let refusal = asked.try_flotilla("RemoveNode", &json!({"node": "n3"})).expect_err("the last copies are gone");
        format!("{refusal:?}").contains("it is lost, but runs")
    });
    wait_for("a warning that says so", WAIT_TIMEOUT, || {
        asked.flotilla("GetStatus", &json!({}))["warnings"].to_string().contains("is lost, but runs")
    });
}

#[test]
fn pulls_from_a_region_with_one_node_left_leave_room_for_pushes() {
    let builder = Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr"]);
    let mut cluster = start_accepting_pushes(builder.env("FLOTILLA_STORAGE_MAX_BYTES", "10 MiB"));
    for _ in 0..2 {
        let token = cluster.token(&json!({}));
        let far = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "1 GiB").start();
        cluster.adopt(far);
    }
    wait_for("ready nodes", WAIT_TIMEOUT, || (0..3).all(|node| is_ready(&cluster.client(node))));
    let image = Image::oci(932, &[MIB / 2; 24]);
    push::image(&push::root(&cluster, 1), OWN, "far", &image);
    cluster.kill(2);
    wait_for("a suspect", WAIT_TIMEOUT, || listed(&cluster, "n3")["suspect"] == true);
    pull(&push::root(&cluster, 0), OWN, "far", &image);
    push::image(&push::root(&cluster, 0), OWN, "near", &Image::oci(933, &[MIB * 5 / 8]));
}
