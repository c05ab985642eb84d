//! Tests pushes to a cluster: any node can handle any step, all nodes agree on the result, and an acknowledged step
//! survives the death of the node that handled it.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::TcpStream,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use cluster_tests::{Client, Cluster, Image, wait_for, wait_for_some};
use serde_json::json;

use crate::support::{
    cluster::{assert_served, download_with_retries},
    common::{MIB, WAIT_TIMEOUT, manifest_path, pull},
    push,
    push::{append, begin, finish, manifest},
};

const APP: &str = "own/app";
const MOVING: &str = "own/moving";
const IMMUTABLE: &str = "own/frozen";

/// Runs three scenarios on one cluster, because starting a cluster takes longer than any of them.
#[test]
fn any_node_handles_any_push_step_and_all_nodes_agree() {
    let cluster = push::cluster();
    let nodes = push::nodes(&cluster);
    push_steps_work_across_nodes(&nodes);
    concurrent_tag_updates_are_seen_in_one_order(&nodes);
    only_one_concurrent_push_wins_an_immutable_tag(&cluster, &nodes);
}

/// A node waits only 10 s for most bodies, whether a client or another node sends them.
#[test]
fn an_upload_survives_a_pause_on_its_own_node_and_when_it_is_forwarded() {
    let cluster = push::cluster();
    let [owner, other, _] = &push::nodes(&cluster);
    let image = Image::oci(740, &[200_000, 200_000, 200_000]);
    push::image(owner, APP, "v1", &image);
    let (layers, login) = (image.layers(), push::authorization(&cluster.aws(0)));
    let finishing = |layer: usize| format!("PUT {}?digest={}", begin(owner, APP), layers[layer].digest());
    let requests = [
        (owner, finishing(0), layers[0].bytes()),
        (other, finishing(1), layers[1].bytes()),
        (other, format!("POST /v2/{APP}/blobs/uploads/?digest={}", layers[2].digest()), layers[2].bytes()),
        (other, format!("PUT {}", manifest_path(APP, "v2")), image.manifest.bytes()),
    ];
    let halfway = requests.each_ref().map(|(node, request, body)| {
        let (len, media_type) = (body.len(), image.media_type);
        let head = format!(
            "{request} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {login}\r\nContent-Type: {media_type}\r\n\
             Content-Length: {len}\r\nConnection: close\r\n\r\n"
        );
        let mut stream = TcpStream::connect(node.address()).unwrap();
        stream.write_all(&[head.as_bytes(), &body[..len / 2]].concat()).unwrap();
        (stream, request, &body[len / 2..])
    });
    thread::sleep(Duration::from_secs(12));
    for (mut stream, request, rest) in halfway {
        let mut answer = String::new();
        let sent = stream.write_all(rest).and_then(|()| stream.read_to_string(&mut answer));
        assert!(answer.starts_with("HTTP/1.1 201 "), "{request}: {sent:?} {answer}");
    }
}

/// Exercises the workflows of the OCI distribution spec (push, pull, content discovery and content management), with
/// the steps spread over all nodes.
fn push_steps_work_across_nodes(nodes: &[Client; 3]) {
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
    nodes.iter().for_each(|node| wait_and_pull(node, APP, &image));

    let signature = Image::referrer(701, &image);
    push::blob(three, APP, &signature.blobs[0]);
    let signed = manifest(one, APP, signature.digest(), &signature);
    assert_eq!((signed.status, signed.header("oci-subject")), (201, Some(image.digest())), "{}", signed.text());
    // Lists come from the node's local state. Poll, because a change waits only a limited time for a slow node.
    wait_for("the third node to list the tag and the referrer", WAIT_TIMEOUT, || {
        let tags = three.get(&format!("/v2/{APP}/tags/list")).json();
        let referrers = three.get(&format!("/v2/{APP}/referrers/{}", image.digest())).json();
        tags["tags"] == json!(["v1"]) && referrers["manifests"][0]["digest"] == signature.digest()
    });

    let deleted = three.request("DELETE", &manifest_path(APP, image.digest()), &[], b"");
    assert_eq!(deleted.status, 202, "{}", deleted.text());
    for node in nodes {
        wait_for("the image to be gone", WAIT_TIMEOUT, || node.get(&manifest_path(APP, "v1")).status == 404);
    }
}

/// Two clients push to the same tag concurrently, and every node must show the tag's values in the same order. Each
/// image is pushed once, so an image that reappears means that the tag moved backwards.
fn concurrent_tag_updates_are_seen_in_one_order(nodes: &[Client; 3]) {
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
        // Stop the watchers before checking the results, or a failed push would leave them running forever.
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
    assert_eq!(turned, None, "two updates must not be seen in both orders: {orders:#?}");

    let last = [halves.0, halves.1].map(|half| half.last().map(Image::digest));
    wait_for("all nodes to show one of the last two", WAIT_TIMEOUT, || {
        let shown = nodes.each_ref().map(latest);
        shown.iter().all(|digest| *digest == shown[0]) && last.contains(&shown[0].as_deref())
    });
}

/// Polls the tag on `node` until `is_over` is set. Returns the digests seen, in order and without consecutive
/// duplicates.
fn watch(node: &Client, is_over: &AtomicBool) -> Vec<String> {
    let mut order: Vec<String> = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        if let Some(digest) = latest(node)
            && order.last() != Some(&digest)
        {
            order.push(digest);
        }
        // Leave some CPU time for the pushes.
        thread::sleep(Duration::from_millis(2));
    }
    order
}

fn latest(node: &Client) -> Option<String> {
    node.head(&manifest_path(MOVING, "latest")).header("docker-content-digest").map(str::to_owned)
}

fn only_one_concurrent_push_wins_an_immutable_tag(cluster: &Cluster, nodes: &[Client; 3]) {
    let frozen = json!({"repositoryName": IMMUTABLE, "imageTagMutability": "IMMUTABLE"});
    cluster.aws(0).ecr("CreateRepository", &frozen);
    let images: Vec<Image> = (730..740).map(Image::artifact).collect();
    push::blob(&nodes[0], IMMUTABLE, &images[0].blobs[0]);
    let answers = thread::scope(|scope| {
        let pushing = images.iter().zip(nodes.iter().cycle());
        let pushing = pushing.map(|(image, node)| scope.spawn(move || manifest(node, IMMUTABLE, "v1", image)));
        // Collect the handles, so that all pushes start before the first is joined.
        let pushing: Vec<_> = pushing.collect();
        pushing.into_iter().map(|pushed| pushed.join().expect("an answer")).collect::<Vec<_>>()
    });
    let (won, lost): (Vec<_>, Vec<_>) = images.iter().zip(&answers).partition(|(_, answer)| answer.status == 201);
    assert_eq!(won.len(), 1, "{answers:?}");
    for (_, answer) in lost {
        assert_eq!((answer.status, answer.error_code().as_str()), (400, "TAG_INVALID"), "{}", answer.text());
    }
    nodes.iter().for_each(|node| wait_and_pull(node, IMMUTABLE, won[0].0));
}

/// Waits until `node` serves tag `v1`, then pulls it. A push waits only one second for the other nodes, and a lagging
/// node answers 503 while it cannot reach the leader.
fn wait_and_pull(node: &Client, repository: &str, image: &Image) {
    wait_for("the image", WAIT_TIMEOUT, || node.get(&manifest_path(repository, "v1")).status == 200);
    pull(node, repository, "v1", image);
}

/// After each step of a push, kills the node that has just acknowledged the step. Nothing acknowledged may be lost
/// (invariant 3).
#[test]
fn a_push_survives_a_node_being_killed_after_each_step() {
    let mut cluster = push::cluster();
    let image = Image::oci(740, &[2 * MIB]);
    let (config, layer) = (&image.blobs[0], &image.blobs[1]);
    let [one, two, three] = push::nodes(&cluster);

    let upload = begin(&one, APP);
    assert_eq!(append(&one, &upload, layer, 0, MIB).status, 202);
    cluster.kill(0);
    let away = two.get(&upload);
    assert_eq!(away.status, 503, "an upload must be unavailable, not unknown, while its node is down: {}", away.text());
    revive(&mut cluster, 0);
    let upload_status =
        wait_for_some("the upload to go on", WAIT_TIMEOUT, || Some(two.get(&upload)).filter(|it| it.status == 204));
    assert_eq!(upload_status.header("range"), Some("0-1048575"), "the upload must keep exactly the acknowledged bytes");
    finish(&two, &upload, layer, MIB);

    push::blob(&two, APP, config);
    cluster.kill(1);
    for node in [&one, &three] {
        for blob in &image.blobs {
            download_with_retries(std::slice::from_ref(node), APP, blob, WAIT_TIMEOUT).expect("an acknowledged blob");
        }
        assert_ne!(
            node.get(&manifest_path(APP, "v1")).status,
            200,
            "the tag must not exist before its manifest is pushed"
        );
    }
    revive(&mut cluster, 1);

    assert_eq!(manifest(&three, APP, "v1", &image).status, 201);
    cluster.kill(2);
    [&one, &two].into_iter().for_each(|node| assert_served(node, APP, "v1", &image));
    revive(&mut cluster, 2);
    assert_served(&three, APP, "v1", &image);
}

#[track_caller]
fn revive(cluster: &mut Cluster, node: usize) {
    cluster.restart(node);
    cluster.wait_until_healthy();
    cluster.leader(node);
}
