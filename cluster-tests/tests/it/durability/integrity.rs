//! Tests with damaged blob files: clients never get wrong bytes, the copies are repaired, and operators are notified.

#![expect(clippy::print_stdout, reason = "a failed test shows its seed, and what its clients saw")]

use std::{
    fs,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster_tests::{Client, Cluster, Content, Image, Rng, Upstream, wait_for, wait_for_some};
use serde_json::{Value, json};

use crate::support::{
    cluster::{cluster_with_hub, wait_until_all_recorded},
    common,
    common::{
        DOCKER_HUB, MIB, StopOnDrop, WAIT_TIMEOUT, assert_complete, assert_incomplete, blob_path, create_rule, pull,
    },
    damage::{Damage, blob_file, intact_copies, is_intact, start_accepting_pushes, wait_for_copies},
    push,
};

const APP: &str = "team/app";
const FAULTS: usize = 60;

/// The blobs that clients may pull, with their repositories.
type Pullable = Mutex<Vec<(&'static str, Content)>>;

#[test]
fn five_nodes_under_load_send_no_wrong_byte_and_repair_every_copy() {
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(now);
    println!("SEED={seed}");
    let hub = Upstream::start();
    let often = "[repair]\nevery_seconds = 3\nscrub_every_seconds = 3";
    let cluster = start_accepting_pushes(cluster_with_hub(&hub, 5).config(often));
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    let nodes: Vec<Client> = (0..5).map(|node| push::root(&cluster, node)).collect();
    let cached = Image::oci(seed, &[2 * MIB + 17, 70_000, 900]);
    hub.put("library/app", "latest", &cached);
    pull(&nodes[0], common::APP, "latest", &cached);
    wait_until_all_recorded(&cluster);
    let pullable: Pullable = Mutex::new(cached.blobs.iter().map(|blob| (common::APP, blob.clone())).collect());

    let (stop, pulls) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let (nodes, pullable, stop, pulls) = (&nodes, &pullable, &stop, &pulls);
        let pushing = scope.spawn(move || push_images(nodes, Rng::new(seed + 1), pullable, pulls, stop));
        let pulling = [2, 3].map(|n| scope.spawn(move || pull_blobs(nodes, Rng::new(seed + n), pullable, pulls, stop)));
        let _stop = StopOnDrop(stop);
        let mut rng = Rng::new(seed);
        for _ in 0..FAULTS {
            wait_for("a blob with two good copies", WAIT_TIMEOUT, || damage_one_copy(&cluster, &mut rng, pullable));
            let enough = pulls.load(Ordering::Relaxed) + 10;
            let has_failed = || pushing.is_finished() || pulling.iter().any(|client| client.is_finished());
            wait_for("further pulls", WAIT_TIMEOUT, || pulls.load(Ordering::Relaxed) >= enough || has_failed());
            assert!(!has_failed(), "no client may fail; its panic is printed above");
        }
    });

    let blobs = pullable.into_inner().unwrap();
    for (repository, blob) in &blobs {
        wait_for_copies(&cluster, blob, if *repository == APP { 3 } else { 2 });
        wait_for(&format!("the last damaged copy of {} to go", blob.digest()), WAIT_TIMEOUT, || {
            (0..5).all(|node| is_intact(&blob_file(&cluster, node, blob), blob) != Some(false))
        });
    }
    let [damaged, repaired] =
        ["flotilla_blobs_damaged_total", "flotilla_blobs_repaired_total"].map(|name| cluster.sum(name, &[]));
    println!("{} blobs, {pulls:?} pulls, {damaged} copies found damaged, {repaired} repaired", blobs.len());
    assert!(repaired > 0.0);
    assert_eq!(cluster.sum("flotilla_blobs_unrecoverable", &[]), 0.0);
    for (number, (repository, blob)) in blobs.iter().enumerate() {
        assert_complete(&nodes[number % 5].fetch(&blob_path(repository, blob), &[]), blob);
    }
}

fn pick<T: Clone>(rng: &mut Rng, all: &[T]) -> T {
    all[rng.below(all.len() as u64) as usize].clone()
}

/// Pushes an image after every 30 pulls, so that the number of blobs does not depend on the machine.
fn push_images(nodes: &[Client], mut rng: Rng, pullable: &Pullable, pulls: &AtomicUsize, stop: &AtomicBool) {
    for number in 0.. {
        let image = Image::oci(rng.draw() >> 8, &[1 + rng.below(3 * MIB / 2)]);
        push::image(&pick(&mut rng, nodes), APP, &format!("t{number}"), &image);
        pullable.lock().unwrap().extend(image.blobs.iter().map(|blob| (APP, blob.clone())));
        wait_for("further pulls", WAIT_TIMEOUT, || {
            pulls.load(Ordering::Relaxed) > 30 * number || stop.load(Ordering::Relaxed)
        });
        if stop.load(Ordering::Relaxed) {
            return;
        }
    }
}

/// Pulls complete blobs and ranges in a loop. A response may fail or break off, but none of its bytes may be wrong.
fn pull_blobs(nodes: &[Client], mut rng: Rng, pullable: &Pullable, pulls: &AtomicUsize, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        let (repository, blob) = pick(&mut rng, &pullable.lock().unwrap());
        let start = if rng.chance(0.3) { rng.below(blob.len()) } else { 0 };
        let range = format!("bytes={start}-");
        let headers = if start == 0 { vec![] } else { vec![("Range", range.as_str())] };
        let fetched = pick(&mut rng, nodes).fetch(&blob_path(repository, &blob), &headers);
        assert_ne!(fetched.status, 404, "{}", blob.digest());
        if matches!(fetched.status, 200 | 206) {
            let expected = blob.range(start, start + fetched.received_bytes);
            assert_eq!(fetched.sum, blake3::hash(&expected), "wrong bytes of {}: {fetched:?}", blob.digest());
            assert!(!fetched.complete || start + fetched.received_bytes == blob.len(), "{fetched:?}");
        }
        if fetched.complete && fetched.status < 300 {
            pulls.fetch_add(1, Ordering::Relaxed);
        } else {
            println!("a pull of {} failed: {fetched:?}", blob.digest());
        }
    }
}

/// Damages one copy of a random blob. Returns `false` if that fails or the blob has fewer than two good copies.
fn damage_one_copy(cluster: &Cluster, rng: &mut Rng, pullable: &Pullable) -> bool {
    let (_, blob) = pick(rng, &pullable.lock().unwrap());
    let copies = intact_copies(cluster, &blob);
    let at = rng.below(blob.len());
    let damage = pick(rng, &[Damage::Flip(at), Damage::Truncate(at), Damage::Delete]);
    copies.len() > 1 && damage.apply(&blob_file(cluster, pick(rng, &copies), &blob)).is_ok()
}

/// Periodic repair and scrubbing keep their long default intervals here, so only the failed read can trigger the
/// repair.
#[test]
fn a_response_continues_from_a_good_copy_and_the_damaged_one_is_repaired() {
    let cluster = push::cluster();
    let nodes = push::nodes(&cluster);
    let image = Image::oci(1800, &[7 * MIB / 2]);
    let (layer, path) = (&image.layers()[0], blob_path(APP, &image.layers()[0]));
    push::image(&nodes[0], APP, "v1", &image);
    for damage in [Damage::Flip(0), Damage::Flip(2 * MIB + 5), Damage::Flip(layer.len() - 1), Damage::Truncate(MIB + 9)]
    {
        for start in [0, MIB - 3] {
            wait_for_copies(&cluster, layer, 3);
            // Read the blob first, so that the damage hits bytes that the node has already verified.
            assert_complete(&nodes[1].fetch(&path, &[]), layer);
            damage.apply(&blob_file(&cluster, 1, layer)).unwrap();
            let answer = nodes[1].request("GET", &path, &[("Range", &format!("bytes={start}-"))], b"");
            assert!(answer.body == layer.range(start, layer.len()), "{damage:?} from {start}: {}", answer.status);
            assert_complete(&nodes[1].fetch(&path, &[]), layer);
        }
    }

    // Also damage a peer's copy, in a different piece.
    wait_for_copies(&cluster, layer, 3);
    nodes.iter().for_each(|node| assert_complete(&node.fetch(&path, &[]), layer));
    for (node, at) in [(1, 5), (0, MIB + 5)] {
        Damage::Flip(at).apply(&blob_file(&cluster, node, layer)).unwrap();
    }
    assert_complete(&nodes[1].fetch(&path, &[]), layer);
}

/// Runs a `flotilla` command against node 0. Returns its exit code and its combined output.
fn run(cluster: &Cluster, arguments: &[&str]) -> (Option<i32>, String) {
    let output = cluster.node(0).command(arguments).output().expect("the binary runs");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn wait_for_event(cluster: &Cluster, blob: &Content, action: &str) -> Value {
    wait_for_some(&format!("the event {action}"), WAIT_TIMEOUT, || {
        let listed = cluster.aws(0).flotilla("ListEvents", &json!({}));
        let events = listed["events"].as_array()?.iter().map(|event| &event["event"]);
        let details =
            events.filter(|event| event["detail-type"] == "Flotilla Blob Integrity").map(|event| &event["detail"]);
        details
            .into_iter()
            .find(|detail| detail["blob-digest"] == blob.digest() && detail["action-type"] == action)
            .cloned()
    })
}

#[test]
fn a_scrub_reports_the_affected_images_and_a_push_restores_a_lost_blob() {
    let cluster = push::cluster();
    let node = push::root(&cluster, 0);
    let (kept, lost) = (Image::oci(1801, &[MIB, 5000, 6000]), Image::oci(1802, &[MIB]));
    push::image(&node, APP, "kept", &kept);
    push::image(&node, APP, "lost", &lost);
    kept.blobs.iter().chain(&lost.blobs).for_each(|blob| wait_for_copies(&cluster, blob, 3));

    for (node, damage) in [Damage::Flip(77), Damage::Truncate(10), Damage::Delete].into_iter().enumerate() {
        damage.apply(&blob_file(&cluster, node, &kept.layers()[node])).unwrap();
    }
    let (code, output) = run(&cluster, &["scrub", "--wait", "--json"]);
    assert_eq!(code, Some(0), "{output}");
    for (node, layer) in kept.layers().iter().enumerate() {
        assert_eq!(intact_copies(&cluster, layer), [0, 1, 2]);
        let event = wait_for_event(&cluster, layer, "REPAIRED");
        assert_eq!((&event["node-name"], &event["repository-name"]), (&json!(cluster.name(node)), &json!(APP)));
        assert!(event["images"].to_string().contains("kept"), "{event}");
    }
    assert_eq!(cluster.sum("flotilla_blobs_repaired_total", &[]), 3.0);
    let status = cluster.node(0).run(&["status"]);
    assert!(
        status.contains("3 copies damaged, 3 repaired, 0 unrecoverable") && status.contains("team/app:kept"),
        "{status}"
    );
    let recovery = cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}));
    assert!(recovery["regions"][0]["verifiedAt"].is_number(), "{recovery}");

    let layer = &lost.layers()[0];
    (0..3).for_each(|node| Damage::Flip(9).apply(&blob_file(&cluster, node, layer)).unwrap());
    assert_backup_saves_all_but(&cluster, layer, &kept);
    assert_incomplete(&node.fetch(&blob_path(APP, layer), &[]), layer);
    let (code, output) = run(&cluster, &["scrub", "--wait"]);
    assert!(
        code == Some(1) && output.contains("UNRECOVERABLE") && output.contains("team/app:lost"),
        "{code:?} {output}"
    );
    wait_for_event(&cluster, layer, "UNRECOVERABLE");
    assert!(cluster.sum("flotilla_blobs_unrecoverable", &[]) > 0.0);

    // HEAD must answer 404 for the lost layer, because clients upload only the layers that are reported as absent.
    assert_eq!(node.head(&blob_path(APP, layer)).status, 404);
    push::blob(&node, APP, layer);
    wait_for_copies(&cluster, layer, 3);
    wait_for("no blob to be unrecoverable", WAIT_TIMEOUT, || cluster.sum("flotilla_blobs_unrecoverable", &[]) == 0.0);
    pull(&push::root(&cluster, 2), APP, "lost", &lost);
}

fn assert_backup_saves_all_but(cluster: &Cluster, unreadable: &Content, rest: &Image) {
    // Also damage the backup node's copy of a blob that other nodes still have intact.
    Damage::Flip(MIB / 2).apply(&blob_file(cluster, 0, &rest.layers()[0])).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let (backup, passphrase) = (folder.path().join("backup"), folder.path().join("passphrase"));
    fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    let [to, passphrase, data] = [&*backup, &*passphrase, cluster.node(0).folder()].map(|path| path.to_str().unwrap());
    let (code, output) = run(cluster, &["backup", "--to", to, "--passphrase-file", passphrase, "--data", data]);
    assert!(code == Some(1) && output.contains(unreadable.digest()), "{code:?} {output}");
    let files = cluster_tests::process::files_below(&backup);
    let is_saved = |blob: &Content| files.iter().any(|file| is_intact(file, blob) == Some(true));
    assert!(rest.blobs.iter().all(is_saved), "{files:?}");
}

#[test]
fn a_node_that_cannot_use_its_blob_disk_says_so_and_recovers() {
    let cluster = push::cluster();
    let (healthy, failing) = (push::root(&cluster, 0), cluster.client(2));
    let (blobs, away) = (cluster.node(2).folder().join("blobs"), cluster.node(2).folder().join("away"));
    fs::rename(&blobs, &away).unwrap();
    fs::write(&blobs, "every operation below this path fails").unwrap();
    wait_for("/readyz to name the fault", WAIT_TIMEOUT, || {
        let answer = failing.get("/readyz");
        answer.status == 503 && answer.body == b"the blob disk returns errors\n"
    });
    let warning = format!("node '{}' is not ready, and other nodes avoid it", cluster.name(2));
    wait_for("the status to warn", WAIT_TIMEOUT, || run(&cluster, &["status"]).1.contains(&warning));
    assert!(!run(&cluster, &["status"]).1.contains("is full"));
    assert_eq!(cluster.sum("flotilla_storage_disk_failed", &[]), 1.0);
    let image = Image::oci(1803, &[5000, 6000, 7000]);
    push::image(&healthy, APP, "v1", &image);
    pull(&push::root(&cluster, 1), APP, "v1", &image);

    fs::remove_file(&blobs).unwrap();
    fs::rename(&away, &blobs).unwrap();
    wait_for("the node to be ready again", WAIT_TIMEOUT, || failing.get("/readyz").status == 200);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
}
