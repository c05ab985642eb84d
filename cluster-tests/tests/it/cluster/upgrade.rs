//! Tests rolling upgrades that raise the level (format version) of the replicated state. No pull may fail, old and new
//! binaries must work together, and their states must stay identical.

use std::sync::atomic::{AtomicBool, Ordering};

use cluster_tests::{Cluster, Image, Upstream, cluster::Builder, wait_for, wait_for_some};
use serde_json::{Value, json};

use crate::{
    FLOTILLA, FLOTILLA_PREVIOUS,
    durability::released,
    support::{
        cluster::{
            add_untagged_images, change_and_wait, start_with_image, under_load, wait_until_recorded, with_image,
        },
        common::{APP, DOCKER_HUB, StopOnDrop, WAIT_TIMEOUT, create_rule, pull},
        damage::wait_for_copies,
        push,
    },
};

/// The highest levels that the old binary and the current binary support.
const OLD_LEVEL: u64 = 5;
const NEW_LEVEL: u64 = 37;

/// Starts three nodes that run the old binary.
fn start_old_cluster(image: &Image, upgrade_after_seconds: u64) -> (Upstream, Cluster) {
    let raft = format!("[raft]\nupgrade_after_seconds = {upgrade_after_seconds}");
    start_with_image(image, |hub| Builder::new(FLOTILLA_PREVIOUS, 3).upstream(DOCKER_HUB, hub).config(&raft))
}

fn status(cluster: &Cluster, node: usize) -> Value {
    cluster.aws(node).flotilla("GetStatus", &json!({}))
}

/// Stops the node and replaces its binary. The caller restarts it.
fn replace_binary(cluster: &mut Cluster, node: usize, program: &str) {
    assert!(cluster.node_mut(node).terminate().success(), "n{}", node + 1);
    cluster.node_mut(node).replace_program(program);
}

/// Upgrades the nodes one at a time, with the leader first or last. While versions are mixed, checks after each step
/// that changes work, the level is unchanged and all states match.
fn upgrade(cluster: &mut Cluster, hub: &Upstream, leader_first: bool) {
    let old_level = status(cluster, 0)["cluster"]["level"].take();
    // The newest release may have the same level as the current binary.
    assert!(old_level.as_u64().is_some_and(|level| level <= NEW_LEVEL), "the cluster starts at level {old_level}");
    let mut old: Vec<usize> = (0..cluster.len()).collect();
    while !old.is_empty() {
        let leader = cluster.leader(0);
        let at = old.iter().position(|node| (*node == leader) == leader_first).unwrap_or(0);
        let node = old.remove(at);
        replace_binary(cluster, node, FLOTILLA);
        cluster.restart(node);
        cluster.wait_until_healthy();
        if !old.is_empty() {
            make_changes_through_every_node(cluster, hub, old.len() as u64);
            (0..cluster.len()).for_each(|node| assert_eq!(status(cluster, node)["cluster"]["level"], old_level));
            assert_same_state(cluster);
        }
    }
}

/// Through every node: creates a rule, pulls a tag, deletes it, and pulls it again after it has moved upstream.
fn make_changes_through_every_node(cluster: &Cluster, hub: &Upstream, round: u64) {
    for node in 0..cluster.len() {
        let next = (node + 1) % cluster.len();
        let seed = 68_000 + 100 * round + 10 * node as u64;
        let (name, prefix) = (format!("library/app-{seed}"), format!("hub-{seed}"));
        create_rule(&cluster.aws(node), &prefix, DOCKER_HUB);
        let repository = format!("{prefix}/{name}");
        for (image, through) in [(Image::oci(seed, &[1000]), node), (Image::oci(seed + 1, &[1000]), next)] {
            hub.put(&name, "v1", &image);
            pull(&cluster.client(through), &repository, "v1", &image);
            wait_until_recorded(&[cluster.client(through)]);
            let ids = json!({"repositoryName": repository, "imageIds": [{"imageTag": "v1"}]});
            let deleted = change_and_wait(cluster, node, |aws| aws.ecr("BatchDeleteImage", &ids));
            assert_eq!(deleted["imageIds"][0]["imageTag"], "v1", "{deleted}");
        }
    }
}

/// Waits until all nodes have applied the same log index, then asserts that their state hashes are equal.
#[track_caller]
fn assert_same_state(cluster: &Cluster) {
    let hashes = wait_for_some("all nodes to be at one entry", WAIT_TIMEOUT, || {
        let reported = (0..cluster.len()).map(|node| status(cluster, node)["raft"]["stateHash"].take());
        let reported: Vec<Value> = reported.collect();
        let index = reported[0]["index"].as_u64()?;
        reported.iter().all(|hash| hash["index"] == index).then_some(reported)
    });
    assert!(hashes.iter().all(|hash| hash["hash"].is_string() && *hash == hashes[0]), "{hashes:?}");
}

#[track_caller]
fn wait_for_new_level(cluster: &Cluster) {
    for node in 0..cluster.len() {
        wait_for(&format!("{} to be at the new level", cluster.name(node)), WAIT_TIMEOUT, || {
            status(cluster, node)["cluster"]["level"] == NEW_LEVEL
        });
    }
}

#[test]
fn the_leader_is_upgraded_last_and_the_level_rises_by_itself() {
    let (hub, mut cluster) = start_old_cluster(&Image::oci(680, &[1000]), 2);
    let images = add_untagged_images(&hub);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        upgrade(cluster, &hub, false);
        wait_for_new_level(cluster);
        make_changes_through_every_node(cluster, &hub, 0);
        assert_same_state(cluster);
    });
    assert!(pulls > 0);
}

/// Also checks that a node that comes back with the old binary halts at the log entry that raised the level.
#[test]
fn the_leader_is_upgraded_first_and_the_level_is_raised_by_hand() {
    let (hub, mut cluster) = start_old_cluster(&Image::oci(681, &[1000]), 600);
    let images = add_untagged_images(&hub);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        upgrade(cluster, &hub, true);
        (0..3).for_each(|node| assert_eq!(status(cluster, node)["cluster"]["level"], OLD_LEVEL));
        replace_binary(cluster, 2, FLOTILLA_PREVIOUS);
        cluster.node(0).run(&["upgrade", "finalize"]);
        cluster.restart(2);
        let client = cluster.client(2);
        wait_for("the old program to stop at the new level", WAIT_TIMEOUT, || {
            let answer = client.get("/readyz?verbose");
            answer.status == 503 && answer.text().contains("upgrade it")
        });
        replace_binary(cluster, 2, FLOTILLA);
        cluster.restart(2);
        cluster.wait_until_healthy();
        wait_for_new_level(cluster);
        make_changes_through_every_node(cluster, &hub, 0);
        assert_same_state(cluster);
    });
    assert!(pulls > 0);
}

#[test]
fn an_old_binary_refuses_to_open_a_state_of_a_higher_level() {
    let image = Image::oci(682, &[1000]);
    let (hub, mut cluster) = with_image(&image, 3);
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
    replace_binary(&mut cluster, 2, FLOTILLA_PREVIOUS);
    let refused = cluster.node_mut(2).try_start_again().expect_err("the old binary must not start");
    let why =
        format!("written at level {NEW_LEVEL}, but this build supports only up to {OLD_LEVEL}: run a newer flotilla");
    assert!(refused.contains(&why), "{refused}");
    let other = Image::oci(683, &[1000]);
    hub.put("library/other", "latest", &other);
    (0..2).for_each(|node| pull(&cluster.client(node), "docker-hub/library/other", "latest", &other));
    cluster.node_mut(2).replace_program(FLOTILLA);
    cluster.restart(2);
    cluster.wait_until_healthy();
    pull(&cluster.client(2), "docker-hub/library/other", "latest", &other);
    assert_same_state(&cluster);
}

/// Upgrades from the released binary while clients pull and push. One node is rolled back once along the way.
#[test]
#[ignore = "needs the binary of the release; cluster-tests/upgrade-from-release runs it"]
#[expect(clippy::print_stdout, reason = "reports how much load there was")]
fn the_real_release_is_upgraded_under_load() {
    let release = released::program();
    let (hub, mut cluster) = start_with_image(&Image::oci(684, &[1000]), |hub| {
        Builder::new(&release, 3).upstream(DOCKER_HUB, hub).config("[raft]\nupgrade_after_seconds = 2")
    });
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "own/app"}));
    let (images, nodes, is_over) = (add_untagged_images(&hub), push::nodes(&cluster), AtomicBool::new(false));
    let (pulls, pushed) = std::thread::scope(|scope| {
        let pushing = scope.spawn(|| {
            let mut nodes = nodes.iter().cycle();
            let pushes = (69_000..).take_while(|_| !is_over.load(Ordering::Relaxed)).map(|seed| {
                let (tag, image) = (format!("t{seed}"), Image::oci(seed, &[100_000]));
                wait_for("a node to take the push", WAIT_TIMEOUT, || {
                    push::try_image(nodes.next().unwrap(), "own/app", &tag, &image)
                });
                (tag, image)
            });
            pushes.collect::<Vec<_>>()
        });
        let stop = StopOnDrop(&is_over);
        let pulls = under_load(&mut cluster, &images, |cluster| {
            for program in [FLOTILLA, &release] {
                replace_binary(cluster, 1, program);
                cluster.restart(1);
                cluster.wait_until_healthy();
            }
            upgrade(cluster, &hub, false);
            wait_for_new_level(cluster);
            make_changes_through_every_node(cluster, &hub, 0);
        });
        drop(stop);
        (pulls, pushing.join().expect("every push must be accepted"))
    });
    assert_same_state(&cluster);
    cluster.node(0).run(&["scrub", "--wait"]);
    for (tag, image) in &pushed {
        image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
        nodes.iter().for_each(|node| pull(node, "own/app", tag, image));
    }
    println!("{pulls} pulls and {} pushes, none failed or lost", pushed.len());
}

#[test]
#[ignore = "needs the binary of the release; cluster-tests/upgrade-from-release runs it"]
fn the_real_release_is_sent_a_snapshot_and_sends_one() {
    let mut cluster = Builder::new(released::program(), 3).config("[raft]\ncompact_after = 4096").start();
    let leader = cluster.leader(0);
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    let catch_up = |cluster: &mut Cluster, node: usize, asked: usize| {
        let pointer = cluster.node(node).folder().join("state/current");
        let before = std::fs::read(&pointer).ok();
        for n in 0..150 {
            let input = json!({"repositoryName": format!("without{node}/r{n}")});
            wait_for("a change", WAIT_TIMEOUT, || {
                let created = cluster.aws(asked).try_ecr("CreateRepository", &input);
                created.err().is_none_or(|error| error.code() == "RepositoryAlreadyExistsException")
            });
        }
        cluster.restart(node);
        cluster.wait_until_healthy();
        assert_same_state(cluster);
        assert_ne!(std::fs::read(&pointer).ok(), before, "n{} must have installed a snapshot", node + 1);
    };
    replace_binary(&mut cluster, first, FLOTILLA);
    catch_up(&mut cluster, first, leader);
    replace_binary(&mut cluster, leader, FLOTILLA);
    cluster.restart(leader);
    cluster.wait_until_healthy();
    cluster.kill(second);
    catch_up(&mut cluster, second, leader);
}
