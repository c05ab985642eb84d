//! Pushes through several nodes: any of them takes any step, all of them tell the same, and what one has acknowledged
//! outlives it.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use cluster_tests::{Client, Cluster, Image, wait_for, wait_for_some};
use serde_json::json;

use crate::support::{
    cluster::{persistent, served},
    common::{MIB, SOON, manifest_path, pull},
    push,
    push::{append, begin, finish, manifest},
};

const APP: &str = "own/app";
const MOVING: &str = "own/moving";
const FROZEN: &str = "own/frozen";

/// One cluster for all of it: to start one takes longer than each of these.
#[test]
fn any_node_takes_any_step_and_all_tell_the_same() {
    let cluster = push::cluster();
    let nodes = push::nodes(&cluster);
    an_image_comes_through_all_nodes(&nodes);
    two_move_a_tag_in_one_order(&nodes);
    one_of_ten_gets_a_frozen_tag(&cluster, &nodes);
}

/// The workflows of the distribution spec: push, pull, content discovery, content management.
fn an_image_comes_through_all_nodes(nodes: &[Client; 3]) {
    let [one, two, three] = nodes;
    let image = Image::oci(700, &[3 * MIB]);
    let layer = &image.layers()[0];
    let upload = begin(one, APP);
    assert_eq!(append(two, &upload, layer, 0, MIB).status, 202);
    let ahead = append(one, &upload, layer, 2 * MIB, 3 * MIB);
    assert_eq!((ahead.status, ahead.header("range")), (416, Some("0-1048575")), "{}", ahead.text());
    assert_eq!(append(three, &upload, layer, MIB, 2 * MIB).status, 202);
    finish(three, &upload, layer, 2 * MIB);
    push::blob(two, APP, &image.blobs[0]);
    assert_eq!(manifest(two, APP, "v1", &image).status, 201);
    nodes.iter().for_each(|node| pull_soon(node, APP, &image));

    let signature = Image::referrer(701, &image);
    push::blob(three, APP, &signature.blobs[0]);
    let signed = manifest(one, APP, signature.digest(), &signature);
    assert_eq!((signed.status, signed.header("oci-subject")), (201, Some(image.digest())), "{}", signed.text());
    // A list is what the node knows. It knows it by now, unless it took longer than a change waits for anybody.
    wait_for("the third node to list the tag and the referrer", SOON, || {
        let tags = three.get(&format!("/v2/{APP}/tags/list")).json();
        let referrers = three.get(&format!("/v2/{APP}/referrers/{}", image.digest())).json();
        tags["tags"] == json!(["v1"]) && referrers["manifests"][0]["digest"] == signature.digest()
    });

    let deleted = three.request("DELETE", &manifest_path(APP, image.digest()), &[], b"");
    assert_eq!(deleted.status, 202, "{}", deleted.text());
    for node in nodes {
        wait_for("the image to be gone", SOON, || node.get(&manifest_path(APP, "v1")).status == 404);
    }
}

/// Whoever looks at whatever node sees the tag move in the order of the log. Every image is pushed once: one that comes
/// back is a step back.
fn two_move_a_tag_in_one_order(nodes: &[Client; 3]) {
    let images: Vec<Image> = (710..730).map(Image::artifact).collect();
    push::blob(&nodes[0], MOVING, &images[0].blobs[0]);
    let halves = images.split_at(images.len() / 2);
    let is_over = &AtomicBool::new(false);
    let orders: Vec<Vec<String>> = thread::scope(|scope| {
        let watching = nodes.each_ref().map(|node| scope.spawn(move || watch(node, is_over)));
        let pushing = [(&nodes[0], halves.0), (&nodes[1], halves.1)].map(|(node, images)| {
            scope.spawn(move || {
                for image in images {
                    let pushed = manifest(node, MOVING, "latest", image);
                    assert_eq!(pushed.status, 201, "{}", pushed.text());
                }
            })
        });
        let pushed = pushing.map(thread::ScopedJoinHandle::join);
        // Also when a push failed, or the others would watch for ever.
        is_over.store(true, Ordering::Relaxed);
        pushed.into_iter().for_each(|pushed| pushed.expect("a push"));
        watching.into_iter().map(|watched| watched.join().expect("a node that answers")).collect()
    });
    let pairs: BTreeSet<(&String, &String)> = orders
        .iter()
        .flat_map(|order| {
            order.iter().enumerate().flat_map(|(at, one)| order[at + 1..].iter().map(move |next| (one, next)))
        })
        .collect();
    let turned = pairs.iter().find(|(one, next)| pairs.contains(&(*next, *one)));
    assert_eq!(turned, None, "seen in both orders: {orders:#?}");

    let last = [halves.0, halves.1].map(|half| half.last().map(Image::digest));
    wait_for("all nodes to show one of the last two", SOON, || {
        let shown = nodes.each_ref().map(latest);
        shown.iter().all(|digest| *digest == shown[0]) && last.contains(&shown[0].as_deref())
    });
}

/// What a node shows, each image once for as long as it stays.
fn watch(node: &Client, is_over: &AtomicBool) -> Vec<String> {
    let mut order: Vec<String> = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        if let Some(digest) = latest(node)
            && order.last() != Some(&digest)
        {
            order.push(digest);
        }
        // The pushes need the machine, too.
        thread::sleep(Duration::from_millis(2));
    }
    order
}

fn latest(node: &Client) -> Option<String> {
    node.head(&manifest_path(MOVING, "latest")).header("docker-content-digest").map(str::to_owned)
}

fn one_of_ten_gets_a_frozen_tag(cluster: &Cluster, nodes: &[Client; 3]) {
    let frozen = json!({"repositoryName": FROZEN, "imageTagMutability": "IMMUTABLE"});
    cluster.aws(0).ecr("CreateRepository", &frozen);
    let images: Vec<Image> = (730..740).map(Image::artifact).collect();
    push::blob(&nodes[0], FROZEN, &images[0].blobs[0]);
    let answers = thread::scope(|scope| {
        let pushing = images.iter().zip(nodes.iter().cycle());
        let pushing = pushing.map(|(image, node)| scope.spawn(move || manifest(node, FROZEN, "v1", image)));
        // All have begun before the first is waited for.
        let pushing: Vec<_> = pushing.collect();
        pushing.into_iter().map(|pushed| pushed.join().expect("an answer")).collect::<Vec<_>>()
    });
    let (won, lost): (Vec<_>, Vec<_>) = images.iter().zip(&answers).partition(|(_, answer)| answer.status == 201);
    assert_eq!(won.len(), 1, "{answers:?}");
    for (_, answer) in lost {
        assert_eq!((answer.status, answer.error_code().as_str()), (400, "TAG_INVALID"), "{}", answer.text());
    }
    nodes.iter().for_each(|node| pull_soon(node, FROZEN, won[0].0));
}

/// As tag `v1`. A push waits a second for the other nodes; one that is later answers 503 while it cannot ask the leader.
fn pull_soon(node: &Client, repository: &str, image: &Image) {
    wait_for("the image", SOON, || node.get(&manifest_path(repository, "v1")).status == 200);
    pull(node, repository, "v1", image);
}

/// One push, and after each of its steps the node dies that has just said that it is done (invariant 3).
#[test]
fn a_push_goes_on_where_a_node_was_killed() {
    let mut cluster = push::cluster();
    let image = Image::oci(740, &[2 * MIB]);
    let (config, layer) = (&image.blobs[0], &image.blobs[1]);
    let [one, two, three] = push::nodes(&cluster);

    let upload = begin(&one, APP);
    assert_eq!(append(&one, &upload, layer, 0, MIB).status, 202);
    cluster.kill(0);
    let away = two.get(&upload);
    assert_eq!(away.status, 503, "its node comes back, and so does the upload: {}", away.text());
    revive(&mut cluster, 0);
    let stands = wait_for_some("the upload to go on", SOON, || Some(two.get(&upload)).filter(|it| it.status == 204));
    assert_eq!(stands.header("range"), Some("0-1048575"), "what was acknowledged, and no more was sent");
    finish(&two, &upload, layer, MIB);

    push::blob(&two, APP, config);
    cluster.kill(1);
    for node in [&one, &three] {
        for blob in &image.blobs {
            persistent(std::slice::from_ref(node), APP, blob, SOON).expect("an acknowledged blob");
        }
        assert_ne!(node.get(&manifest_path(APP, "v1")).status, 200, "an image without a manifest");
    }
    revive(&mut cluster, 1);

    assert_eq!(manifest(&three, APP, "v1", &image).status, 201);
    cluster.kill(2);
    [&one, &two].into_iter().for_each(|node| served(node, APP, "v1", &image));
    revive(&mut cluster, 2);
    served(&three, APP, "v1", &image);
}

#[track_caller]
fn revive(cluster: &mut Cluster, node: usize) {
    cluster.restart(node);
    cluster.wait_until_whole();
    cluster.leader(node);
}
