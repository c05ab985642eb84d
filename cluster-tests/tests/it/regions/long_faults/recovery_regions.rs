//! Tests recovery regions that are lost, full or wrongly marked: they are reported, and hold up no other region.

use std::{
    fs,
    time::{Duration, Instant, SystemTime},
};

use cluster_tests::{Image, cluster::Builder, wait_for};
use serde_json::{Value, json};

use super::{OWN, SOON_LOST, is_recovery_safe, listed, lost_nodes, warnings};
use crate::support::{
    cluster::wait_until_lost,
    common::{MIB, WAIT_TIMEOUT, pull},
    damage::{blob_file_in, is_intact, start_accepting_pushes, wait_for_copies},
    push,
    runbook::promote_one_of,
};

#[test]
fn a_recovery_node_that_is_replaced_by_an_ordinary_one_is_missed_until_it_is_removed() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).config(SOON_LOST).start();
    let id = listed(&cluster, "n2")["nodeId"].as_str().unwrap().to_owned();
    cluster.kill(1);
    wait_until_lost(&cluster, 0, 1);
    let token = cluster.token(&json!({}));
    let _unmarked = cluster.replacement(1, &token).env("FLOTILLA_NODE_DR", "false").start();
    assert!(warnings(&cluster).contains(&format!("`flotilla node delete {id}`")), "{}", warnings(&cluster));
    assert!(!warnings(&cluster).contains("bring it back"), "one cause has two warnings: {}", warnings(&cluster));
    assert_eq!((lost_nodes(&cluster), is_recovery_safe(&cluster, 0)), (Some(1.0), Some(false)));
    cluster.aws(0).flotilla("RemoveNode", &json!({"node": id}));
    assert!(!warnings(&cluster).contains("node.dr"), "{}", warnings(&cluster));
    assert_eq!(lost_nodes(&cluster), Some(0.0));
}

#[test]
fn the_backlog_of_a_lost_recovery_region_ends_with_its_removal() {
    let builder = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).config(SOON_LOST);
    let mut cluster = start_accepting_pushes(builder);
    cluster.kill(1);
    wait_until_lost(&cluster, 0, 1);
    push::image(&push::root(&cluster, 0), OWN, "v1", &Image::oci(916, &[1000]));
    let backlogs = || cluster.aws(0).flotilla("DescribeReplication", &json!({}))["regions"].take();
    assert_eq!(backlogs()[0]["region"], "dr");
    cluster.aws(0).flotilla("RemoveNode", &json!({"node": "n2"}));
    wait_for("the backlog to end", WAIT_TIMEOUT, || backlogs() == json!([]));
}

#[test]
fn a_region_whose_nodes_were_all_stopped_cleanly_is_missed() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).start();
    assert!(cluster.node_mut(1).terminate().success());
    wait_for("a warning", WAIT_TIMEOUT, || warnings(&cluster).contains("no node in 'dr' is reachable"));
}

#[test]
fn a_drained_recovery_node_stays_drained_after_it_was_lost_and_sync_warns() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).config(SOON_LOST).start();
    let other_region = cluster.newcomer(&cluster.token(&json!({}))).1.env("FLOTILLA_NODE_REGION", "dr2");
    cluster.adopt(other_region.env("FLOTILLA_NODE_DR", "true").start());
    wait_for("a second recovery region", WAIT_TIMEOUT, || listed(&cluster, "n3")["state"] == "ACTIVE");
    cluster.node(0).run(&["dr", "update", "--sync"]);
    cluster.node(0).run(&["node", "drain", "n2", "--wait"]);
    assert!(warnings(&cluster).contains("`--sync` does not protect them"), "{}", warnings(&cluster));
    cluster.node(0).run(&["dr", "update", "--sync=false"]);
    let drained = listed(&cluster, "n2")["state"].take();
    cluster.kill(1);
    wait_until_lost(&cluster, 0, 1);
    let refusal = format!("{:?}", cluster.aws(0).try_flotilla("PutRecoverySettings", &json!({"sync": true})));
    assert!(refusal.contains("'n2' is lost"), "the other region alone must not make the setting look safe: {refusal}");
    cluster.restart(1);
    wait_for("the node to be drained again", WAIT_TIMEOUT, || listed(&cluster, "n2")["state"] == drained);
}

#[test]
fn a_recovery_node_with_a_vote_is_waited_for_however_long_it_is_silent() {
    let builder = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "home", "dr"]).config(SOON_LOST);
    let mut cluster = builder.start();
    (0..3).for_each(|node| cluster.kill(node));
    promote_one_of(&cluster, &[3]);
    [0, 1].into_iter().for_each(|node| cluster.restart(node));
    let is_voter = |node: &&Value| node["state"] == "ACTIVE" && node["role"] != "LEARNER";
    wait_for("three voters", WAIT_TIMEOUT, || {
        cluster.nodes_seen_by(0).is_ok_and(|nodes| nodes.iter().filter(is_voter).count() == 3)
    });
    let root = cluster.aws(0);
    wait_for("the setting", WAIT_TIMEOUT, || root.try_flotilla("PutRecoverySettings", &json!({"sync": true})).is_ok());
    cluster.kill(3);
    // This outlasts an election, the new leader's patience with a first answer, and the time until a loss.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(20) {
        let name = format!("app{}", begun.elapsed().as_millis());
        assert!(root.try_ecr("CreateRepository", &json!({"repositoryName": name})).is_err());
    }
    assert_eq!(listed(&cluster, "n4")["state"], "ACTIVE");
}

#[test]
fn a_push_to_a_full_disk_waits_until_copies_from_another_region_may_go() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "home", "far"]));
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "6 MiB").start();
    cluster.adopt(small);
    cluster.wait_until_healthy();
    let pulled = Image::oci(912, &[MIB; 4]);
    push::image(&push::root(&cluster, 0), OWN, "pulled", &pulled);
    pull(&push::root(&cluster, 2), OWN, "pulled", &pulled);
    pulled.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    // A blob that was used in the last seconds is never evicted.
    cluster.kill(2);
    for blob in &pulled.blobs {
        let file = fs::File::open(blob_file_in(cluster.node(2).folder(), blob)).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
    }
    cluster.restart(2);
    cluster.wait_until_healthy();
    push::image(&push::root(&cluster, 2), OWN, "pushed", &Image::oci(913, &[3 * MIB]));
}

#[test]
fn warnings_name_an_unmarked_recovery_node_and_a_lost_node_whose_name_is_taken() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "dr"]).config(SOON_LOST).start();
    let token = cluster.token(&json!({}));
    let unmarked = cluster.newcomer(&token).1.env("FLOTILLA_NODE_DR", "false").start();
    cluster.adopt(unmarked);
    assert!(warnings(&cluster).contains("but node 'n3' did not"), "{}", warnings(&cluster));

    let id = listed(&cluster, "n2")["nodeId"].as_str().unwrap().to_owned();
    cluster.kill(1);
    wait_until_lost(&cluster, 0, 1);
    let token = cluster.token(&json!({}));
    let _namesake = cluster.replacement(1, &token).env("FLOTILLA_NODE_REGION", "mistyped").start();
    assert!(warnings(&cluster).contains(&format!("`flotilla node delete {id}`")), "{}", warnings(&cluster));
    cluster.aws(0).flotilla("RemoveNode", &json!({"node": id}));
    assert!(!warnings(&cluster).contains("is lost") && !warnings(&cluster).contains("node.dr"));
}

#[test]
fn with_sync_a_recovery_region_that_refuses_a_push_for_lack_of_room_is_reported() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "home", "dr"]));
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
    cluster.adopt(small);
    wait_for("a safe recovery region", WAIT_TIMEOUT, || {
        listed(&cluster, "n3")["placedEpoch"].as_u64() > Some(0) && is_recovery_safe(&cluster, 0) == Some(true)
    });
    cluster.node(0).run(&["dr", "update", "--sync"]);
    assert!(!push::try_image(&push::root(&cluster, 0), OWN, "v1", &Image::oci(917, &[3 * MIB])));
    assert!(cluster.sum("flotilla_dr_unacknowledged_total", &[]) > 0.0);
    wait_for("the warning", WAIT_TIMEOUT, || warnings(&cluster).contains("node 'n3' has no room"));
}

#[test]
fn a_full_recovery_region_holds_up_no_drain_elsewhere() {
    let builder = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "home", "home", "dr"]);
    let mut cluster = start_accepting_pushes(builder);
    let image = Image::oci(908, &[MIB; 4]);
    push::image(&push::root(&cluster, 3), OWN, "v1", &image);
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
    cluster.adopt(small);
    wait_for("a full node", WAIT_TIMEOUT, || warnings(&cluster).contains("node 'n5' has no room"));
    cluster.aws(0).flotilla("DrainNode", &json!({"node": "n4"}));
    wait_for("the drain", WAIT_TIMEOUT, || listed(&cluster, "n4")["drained"] == true);
    for (node, blob) in (0..3).flat_map(|node| image.blobs.iter().map(move |blob| (node, blob))) {
        assert_eq!(is_intact(&blob_file_in(cluster.node(node).folder(), blob), blob), Some(true));
    }
    assert_eq!(is_recovery_safe(&cluster, 0), Some(false));
}

#[test]
fn with_sync_a_restore_and_an_index_wait_for_the_layers_of_earlier_pushes() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "home", "dr"]));
    let (node, deleted, child) = (push::root(&cluster, 0), Image::oci(909, &[3 * MIB]), Image::oci(910, &[3 * MIB]));
    push::image(&node, OWN, "deleted", &deleted);
    push::image(&node, OWN, "child", &child);
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
    cluster.adopt(small);
    wait_for("a full node", WAIT_TIMEOUT, || warnings(&cluster).contains("node 'n3' has no room"));
    // A rule makes deleted images restorable.
    let rules = json!([{"destinations": [{"region": "dr", "registryId": "000000000000"}]}]);
    cluster.aws(0).ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": rules}}));
    cluster.aws(0).ecr("BatchDeleteImage", &json!({"repositoryName": OWN, "imageIds": [{"imageTag": "deleted"}]}));
    let (input, index) = (json!({"repositoryName": OWN, "imageDigest": deleted.digest()}), Image::index(vec![child]));
    let is_restored = || cluster.aws(0).try_flotilla("RestoreImage", &input).is_ok();
    let is_index_pushed = || push::manifest(&node, OWN, "index", &index).status == 201;

    cluster.node(0).run(&["dr", "update", "--sync"]);
    assert_eq!([is_restored(), is_index_pushed()], [false; 2]);
    cluster.node(0).run(&["dr", "update", "--sync=false"]);
    wait_for("the restore", WAIT_TIMEOUT, is_restored);
    wait_for("the push", WAIT_TIMEOUT, is_index_pushed);
}
