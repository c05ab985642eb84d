//! A rolling upgrade from one level of the replicated state to the next: no pull fails, nodes of both programs work together,
//! and their states are the same all the time.

use std::sync::atomic::{AtomicBool, Ordering};

use cluster_tests::{Cluster, Image, Upstream, cluster::Builder, wait_for, wait_for_some};
use serde_json::{Value, json};

use crate::{
    FLOTILLA, FLOTILLA_OF_BEFORE,
    durability::released,
    support::{
        cluster::{changed, recorded, some_images, started, under_load, with_image},
        common::{APP, DOCKER_HUB, SOON, StopOnDrop, create_rule, pull},
        damage::wait_for_copies,
        push,
    },
};

/// What the two programs speak.
const BEFORE: u64 = 5;
const NOW: u64 = 7;

/// Three nodes of the program of before.
fn of_before(image: &Image, upgrade_after_seconds: u64) -> (Upstream, Cluster) {
    let raft = format!("[raft]\nupgrade_after_seconds = {upgrade_after_seconds}");
    started(image, |hub| Builder::new(FLOTILLA_OF_BEFORE, 3).upstream(DOCKER_HUB, hub).config(&raft))
}

fn status(cluster: &Cluster, node: usize) -> Value {
    cluster.aws(node).flotilla("GetStatus", &json!({}))
}

/// Gives the node another program, as an operator does it.
fn replace(cluster: &mut Cluster, node: usize, program: &str) {
    assert!(cluster.node_mut(node).terminate().success(), "n{}", node + 1);
    cluster.node_mut(node).replace_program(program);
}

/// One node after the other, the leader as the first or as the last; looks at all of them after each.
fn upgrade(cluster: &mut Cluster, hub: &Upstream, leader_first: bool) {
    let mut old: Vec<usize> = (0..cluster.len()).collect();
    while !old.is_empty() {
        let leader = cluster.leader(0);
        let at = old.iter().position(|node| (*node == leader) == leader_first).unwrap_or(0);
        let node = old.remove(at);
        replace(cluster, node, FLOTILLA);
        cluster.restart(node);
        cluster.wait_until_whole();
        if !old.is_empty() {
            changes_everywhere(cluster, hub, old.len() as u64);
            (0..cluster.len()).for_each(|node| assert_eq!(status(cluster, node)["cluster"]["level"], BEFORE));
            same_state(cluster);
        }
    }
}

/// A rule, a first pull, a deleted tag and a pull of what upstream has by then, through every node.
fn changes_everywhere(cluster: &Cluster, hub: &Upstream, round: u64) {
    for node in 0..cluster.len() {
        let next = (node + 1) % cluster.len();
        let seed = 68_000 + 100 * round + 10 * node as u64;
        let (name, prefix) = (format!("library/app-{seed}"), format!("hub-{seed}"));
        create_rule(&cluster.aws(node), &prefix, DOCKER_HUB);
        let repository = format!("{prefix}/{name}");
        for (image, through) in [(Image::oci(seed, &[1000]), node), (Image::oci(seed + 1, &[1000]), next)] {
            hub.put(&name, "v1", &image);
            pull(&cluster.client(through), &repository, "v1", &image);
            recorded(&[cluster.client(through)]);
            let ids = json!({"repositoryName": repository, "imageIds": [{"imageTag": "v1"}]});
            let deleted = changed(cluster, node, |aws| aws.ecr("BatchDeleteImage", &ids));
            assert_eq!(deleted["imageIds"][0]["imageTag"], "v1", "{deleted}");
        }
    }
}

/// Waits until all nodes are at one entry, and holds what they came to against each other.
#[track_caller]
fn same_state(cluster: &Cluster) {
    let hashes = wait_for_some("all nodes to be at one entry", SOON, || {
        let told = (0..cluster.len()).map(|node| status(cluster, node)["raft"]["stateHash"].take());
        let told: Vec<Value> = told.collect();
        let index = told[0]["index"].as_u64()?;
        told.iter().all(|hash| hash["index"] == index).then_some(told)
    });
    assert!(hashes.iter().all(|hash| hash["hash"].is_string() && *hash == hashes[0]), "{hashes:?}");
}

#[track_caller]
fn wait_until_raised(cluster: &Cluster) {
    for node in 0..cluster.len() {
        wait_for(&format!("{} to be at the new level", cluster.name(node)), SOON, || {
            status(cluster, node)["cluster"]["level"] == NOW
        });
    }
}

#[test]
fn the_leader_is_upgraded_last_and_the_level_rises_by_itself() {
    let (hub, mut cluster) = of_before(&Image::oci(680, &[1000]), 2);
    let images = some_images(&hub);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        upgrade(cluster, &hub, false);
        wait_until_raised(cluster);
        changes_everywhere(cluster, &hub, 0);
        same_state(cluster);
    });
    assert!(pulls > 0);
}

/// And a node that was away when the level rose stops at that entry when it comes back with the program of before.
#[test]
fn the_leader_is_upgraded_first_and_the_level_is_raised_by_hand() {
    let (hub, mut cluster) = of_before(&Image::oci(681, &[1000]), 600);
    let images = some_images(&hub);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        upgrade(cluster, &hub, true);
        (0..3).for_each(|node| assert_eq!(status(cluster, node)["cluster"]["level"], BEFORE));
        replace(cluster, 2, FLOTILLA_OF_BEFORE);
        cluster.node(0).run(&["upgrade", "finalize"]);
        cluster.restart(2);
        let client = cluster.client(2);
        wait_for("the old program to stop at the new level", SOON, || {
            let answer = client.get("/readyz?verbose");
            answer.status == 503 && answer.text().contains("upgrade it")
        });
        replace(cluster, 2, FLOTILLA);
        cluster.restart(2);
        cluster.wait_until_whole();
        wait_until_raised(cluster);
        changes_everywhere(cluster, &hub, 0);
        same_state(cluster);
    });
    assert!(pulls > 0);
}

#[test]
fn a_program_of_before_does_not_open_a_state_of_a_higher_level() {
    let image = Image::oci(682, &[1000]);
    let (hub, mut cluster) = with_image(&image, 3);
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
    replace(&mut cluster, 2, FLOTILLA_OF_BEFORE);
    let refused = cluster.node_mut(2).try_start_again().expect_err("it must not start");
    let why = format!("written at cluster version {NOW}, this program speaks {BEFORE}: start a newer one");
    assert!(refused.contains(&why), "{refused}");
    let other = Image::oci(683, &[1000]);
    hub.put("library/other", "latest", &other);
    (0..2).for_each(|node| pull(&cluster.client(node), "docker-hub/library/other", "latest", &other));
    cluster.node_mut(2).replace_program(FLOTILLA);
    cluster.restart(2);
    cluster.wait_until_whole();
    pull(&cluster.client(2), "docker-hub/library/other", "latest", &other);
    same_state(&cluster);
}

/// With one rollback, under pulls and pushes.
#[test]
#[ignore = "needs the binary of the release; cluster-tests/upgrade-from-release runs it"]
#[expect(clippy::print_stdout, reason = "whoever runs the script sees how much load there was")]
fn the_real_release_is_upgraded_under_load() {
    let release = released::program();
    let (hub, mut cluster) = started(&Image::oci(684, &[1000]), |hub| {
        Builder::new(&release, 3).upstream(DOCKER_HUB, hub).config("[raft]\nupgrade_after_seconds = 2")
    });
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "own/app"}));
    let (images, nodes, is_over) = (some_images(&hub), push::nodes(&cluster), AtomicBool::new(false));
    let (pulls, pushed) = std::thread::scope(|scope| {
        let pushing = scope.spawn(|| {
            let mut nodes = nodes.iter().cycle();
            let pushes = (69_000..).take_while(|_| !is_over.load(Ordering::Relaxed)).map(|seed| {
                let (tag, image) = (format!("t{seed}"), Image::oci(seed, &[100_000]));
                wait_for("a node to take the push", SOON, || {
                    push::try_image(nodes.next().unwrap(), "own/app", &tag, &image)
                });
                (tag, image)
            });
            pushes.collect::<Vec<_>>()
        });
        let stop = StopOnDrop(&is_over);
        let pulls = under_load(&mut cluster, &images, |cluster| {
            for program in [FLOTILLA, &release] {
                replace(cluster, 1, program);
                cluster.restart(1);
                cluster.wait_until_whole();
            }
            upgrade(cluster, &hub, false);
            wait_until_raised(cluster);
            changes_everywhere(cluster, &hub, 0);
        });
        drop(stop);
        (pulls, pushing.join().expect("every push is taken"))
    });
    same_state(&cluster);
    cluster.node(0).run(&["scrub", "--wait"]);
    for (tag, image) in &pushed {
        image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
        nodes.iter().for_each(|node| pull(node, "own/app", tag, image));
    }
    println!("{pulls} pulls and {} pushes, none failed or lost", pushed.len());
}
