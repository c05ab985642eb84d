//! Tests forced promotion after the region with the majority of voters is lost. The surviving region keeps serving, is
//! promoted as `docs/disaster-recovery.md` describes, and readmits the lost nodes when they return.

use std::{
    io,
    os::unix::net::UnixDatagram,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::Path,
    sync::{
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use cluster_tests::{
    Client, Cluster, Content, Image, Upstream,
    cluster::Builder,
    upstream::{Fault, On, Times},
    wait_for, wait_for_some,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{
    cluster::assert_served,
    common::{
        APP as CACHED, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, blob_path, create_rule, manifest_path, pull,
    },
    damage::{intact_copies, start_accepting_pushes, wait_for_copies},
    push,
    runbook::{command, promote_one_of, run_on_node},
};

const APP: &str = "own/app";
const HOME: &str = "us-east-1";
const REMOTE: &str = "eu-west-1";
/// Indexes of the nodes in the lost region and in the surviving region.
const LOST: [usize; 3] = [0, 1, 2];
const SURVIVORS: [usize; 2] = [3, 4];

/// Section headings in `docs/disaster-recovery.md`.
const PROMOTE_SECTION: &str = "Promote a surviving node";
const REPLAY_SECTION: &str = "Recover void changes";

/// The lost nodes are a majority of the old cluster, so they can elect a leader among themselves when they return. They
/// must still end up joining the promoted cluster (invariant 15).
#[test]
fn a_minority_region_is_promoted_and_the_lost_nodes_rejoin_it() {
    let mut cluster = Builder::new(crate::FLOTILLA, 5).regions(&[HOME, HOME, HOME, REMOTE, REMOTE]).start();
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    cluster.aws(0).ecr("CreateRepositoryCreationTemplate", &template);
    let destination = json!({"region": REMOTE, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    cluster.aws(0).ecr("PutReplicationConfiguration", &rules);
    let [early, late, void] = [810, 811, 812].map(|seed| Image::oci(seed, &[MIB]));
    push(&push::root(&cluster, 0), "early", &early);
    wait_for("the other region to have everything", WAIT_TIMEOUT, || {
        let status = cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}));
        let mut regions = status["regions"].as_array().into_iter().flatten();
        status["hasLeader"] == true && regions.any(|region| region["region"] == REMOTE && region["safe"] == true)
    });

    let status_command = command(PROMOTE_SECTION, "flotilla admin --data /var/lib/flotilla dr status");
    // Add `--yes`, because a test cannot answer the confirmation prompt.
    let promote = command(PROMOTE_SECTION, "flotilla dr promote") + " --yes";
    let near = SURVIVORS.map(|node| cluster.client(node));
    let first = while_pulling(&near, "early", &early, || {
        LOST.iter().for_each(|node| cluster.kill(*node));
        near.iter().for_each(|node| assert_served(node, APP, "early", &early));
        wait_for("nobody to have a majority", WAIT_TIMEOUT, || {
            run_on_node(&cluster, SURVIVORS[0], &status_command)
                .is_ok_and(|printed| printed.contains("none with a majority"))
        });
        // Only the node with the longest log can be promoted, so try both. Retry, because promotion is refused for a
        // few seconds after the other nodes die.
        let try_promote = || SURVIVORS.into_iter().find(|node| run_on_node(&cluster, *node, &promote).is_ok());
        let first = wait_for_some("one of them to go on", WAIT_TIMEOUT, try_promote);
        let warnings = cluster.aws(first).flotilla("GetStatus", &json!({}))["warnings"].to_string();
        assert!(warnings.contains("still rejoining") && !warnings.contains("node delete"), "{warnings}");
        let root = push::root(&cluster, first);
        assert_served(&root, APP, "early", &early);
        push(&root, "late", &late);
        assert_served(&root, APP, "late", &late);
        first
    });
    let again = run_on_node(&cluster, first, &promote).expect_err("a cluster with a leader must refuse a promotion");
    assert!(again.contains("no promotion is needed"), "{again}");

    push_on_the_lost_side(&mut cluster, &void);
    for node in LOST.into_iter().chain(SURVIVORS) {
        // The leader notifies lost nodes of the promotion every 15 s. They then rejoin under new ids.
        wait_for("all to be where the one went on", 2 * WAIT_TIMEOUT, || epoch(&cluster, node) == Some(2));
    }
    cluster.wait_until_healthy();
    let list = command(PROMOTE_SECTION, "flotilla admin --data /var/lib/flotilla node list");
    wait_for("the page's list of nodes", WAIT_TIMEOUT, || {
        run_on_node(&cluster, first, &list).is_ok_and(|printed| printed.matches(" active").count() == 5)
    });
    wait_for("a leader, on the page's way to see it", WAIT_TIMEOUT, || {
        let printed = run_on_node(&cluster, first, &status_command).unwrap_or_default();
        field_value(&printed, "epoch") == Some("2") && field_value(&printed, "leader") == Some("yes")
    });
    for node in 0..5 {
        let root = push::root(&cluster, node);
        assert_served(&root, APP, "early", &early);
        assert_served(&root, APP, "late", &late);
    }
    let divergence = command(REPLAY_SECTION, "flotilla dr divergence") + " --json";
    for node in LOST {
        let listed = run_on_node(&cluster, node, &divergence).expect("a log that was put aside");
        let listed: Value = serde_json::from_str(&listed).expect("JSON");
        let log = &listed["logs"][0];
        assert_eq!((&log["reason"], &log["promotion"]["clusterEpoch"]), (&json!("PROMOTION"), &json!(2)), "{listed}");
        let is_void = |change: &Value| change["resource"] == "repository/own/app:void" && change["digest"].is_string();
        assert!(log["changes"].as_array().is_some_and(|changes| changes.iter().any(is_void)), "{listed}");
    }
    // The image's layers are on two of the three returned nodes, but not necessarily on the node that runs the replay.
    let [first_back, .., last_back] = LOST;
    let replay = "flotilla dr divergence --data /var/lib/flotilla --replay";
    let replay = command(REPLAY_SECTION, replay).replace("team/app:v7", "own/app:void");
    wait_for("the void image to be pushed again", WAIT_TIMEOUT, || run_on_node(&cluster, last_back, &replay).is_ok());
    for node in [first_back, first] {
        assert_served(&push::root(&cluster, node), APP, "void", &void);
    }
}

/// After a promotion, the other surviving node restarts and rejoins under a new id. A layer that only this node has
/// must not be reported as lost in the meantime, nor fail with its upstream.
#[test]
fn right_after_a_promotion_a_pull_waits_for_the_node_that_has_the_layer() {
    let hub = Upstream::start();
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 4).upstream(DOCKER_HUB, &hub));
    let [image, cached] = [815, 816].map(|seed| Image::oci(seed, &[500; 40]));
    push(&push::root(&cluster, 0), "early", &image);
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    hub.put("library/app", "latest", &cached);
    pull(&cluster.client(0), CACHED, "latest", &cached);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    cached.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 2));
    hub.fault(On::blobs(), Times::Always, Fault::status(404));
    let seen = cluster.nodes_seen_by(0).unwrap();
    let votes =
        |node: &usize| seen.iter().any(|seen| seen["nodeName"] == cluster.name(*node) && seen["role"] != "LEARNER");
    // The two killed voters include the founder, which handled the push and is the only node with every layer.
    let lost: Vec<usize> = (0..4).filter(votes).take(2).collect();
    lost.iter().for_each(|node| cluster.kill(*node));
    let survivors = || (0..4).filter(|node| !lost.contains(node));
    let promoted = promote_one_of(&cluster, &Vec::from_iter(survivors()));

    let is_elsewhere = |layer: &&Content| {
        let holders = intact_copies(&cluster, layer);
        !holders.contains(&promoted) && survivors().any(|node| holders.contains(&node))
    };
    // The pulls run side by side, because the first would outlast the rejoin.
    thread::scope(|scope| {
        for (repository, image) in [(APP, &image), (CACHED, &cached)] {
            let layer = image.layers().iter().find(is_elsewhere).expect("a layer that only the other survivor has");
            let root = push::root(&cluster, promoted);
            scope.spawn(move || assert_complete(&root.fetch(&blob_path(repository, layer), &[]), layer));
        }
    });
}

/// A normal shutdown waits for load balancers and clients, here for an hour each. The restart during a promotion must
/// skip those waits, because the cluster accepts no writes until it is done.
#[test]
fn a_promoted_node_waits_for_no_client_and_refuses_no_connection() {
    let long_drain = "drain_delay_seconds = 3600\ndrain_timeout_seconds = 3600";
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&[HOME, REMOTE]).http(long_drain).start();
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": APP}));
    // The layer is larger than the socket buffers, so the response stalls when the client stops reading.
    let image = Image::oci(813, &[32 * MIB]);
    push(&push::root(&cluster, 0), "early", &image);
    let far = cluster.client(1);
    assert_served(&far, APP, "early", &image);
    let mut stalled = far.connect().unwrap();
    assert_eq!(stalled.send("GET", &blob_path(APP, &image.layers()[0]), &[], b"").unwrap().status, 200);
    cluster.kill(0);

    let promote = "flotilla dr promote --yes --data /var/lib/flotilla";
    thread::scope(|scope| {
        let promotion = scope.spawn(|| {
            // Also accept the new epoch as success, because on a busy machine the restart can cut off the command's
            // response.
            let is_promoted = || run_on_node(&cluster, 1, promote).is_ok() || epoch(&cluster, 1) == Some(2);
            wait_for("the node to be promoted", WAIT_TIMEOUT, is_promoted);
        });
        // Poll without sleeping, because replacing the process takes only milliseconds.
        while !promotion.is_finished() {
            // The restart may close an accepted connection before its request is read, but must never refuse a
            // connection.
            match far.try_request("GET", &manifest_path(APP, "early"), &[], b"") {
                Ok(answer) => assert_eq!(answer.status, 200, "{}", answer.text()),
                Err(error) => assert_ne!(error.kind(), io::ErrorKind::ConnectionRefused),
            }
        }
    });
    push(&push::root(&cluster, 1), "late", &Image::oci(814, &[1000]));
    assert_served(&far, APP, "early", &image);
}

/// Runs `work` while a client pulls the image in a loop, starting before `work` and ending after it. The client
/// switches to the next node after an incomplete response or a 503. Every other response must be correct, and some node
/// must answer within `WAIT_TIMEOUT`.
#[track_caller]
fn while_pulling<T>(nodes: &[Client], tag: &str, image: &Image, work: impl FnOnce() -> T) -> T {
    let (pulls, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let pull = || {
        let mut nodes = nodes.iter().cloned().map(|node| node.with_timeout(Duration::from_secs(5))).cycle();
        let mut node = nodes.next().expect("there are nodes");
        let blobs = image.blobs.iter().map(|blob| (blob_path(APP, blob), blob));
        let contents: Vec<_> = [(manifest_path(APP, tag), &image.manifest)].into_iter().chain(blobs).collect();
        while !is_over.load(Ordering::Relaxed) {
            for (path, content) in &contents {
                let begun = Instant::now();
                loop {
                    let fetched = node.fetch(path, &[]);
                    if fetched.complete && fetched.status != 503 {
                        assert_complete(&fetched, content);
                        break;
                    }
                    assert!(begun.elapsed() < WAIT_TIMEOUT, "no node that is left serves {path}: {fetched:?}");
                    node = nodes.next().expect("the cycle of nodes never ends");
                    thread::sleep(Duration::from_millis(20));
                }
            }
            pulls.fetch_add(1, Ordering::Relaxed);
            // Leave some CPU time for the nodes on a small machine.
            thread::sleep(Duration::from_millis(50));
        }
    };
    thread::scope(|scope| {
        let pulling = scope.spawn(pull);
        let one_more = || {
            let before = pulls.load(Ordering::Relaxed);
            // Wait for two more pulls, because the first may have started before this call.
            wait_for("pulls", 2 * WAIT_TIMEOUT, || pulls.load(Ordering::Relaxed) > before + 1 || pulling.is_finished());
            assert!(!pulling.is_finished(), "the client must not fail; its panic is printed above");
        };
        // Catch a panic in `work`, so that the client thread is stopped. Otherwise the scope would wait for it forever.
        let worked = catch_unwind(AssertUnwindSafe(|| {
            one_more();
            let done = work();
            one_more();
            done
        }));
        is_over.store(true, Ordering::Relaxed);
        let pulled = pulling.join();
        let done = worked.unwrap_or_else(|why| resume_unwind(why));
        pulled.expect("every pull must succeed");
        done
    })
}

/// Freezes the surviving nodes and restarts the lost ones. Unaware of the promotion, these elect a leader and accept a
/// push that the promoted cluster never sees.
fn push_on_the_lost_side(cluster: &mut Cluster, image: &Image) {
    SURVIVORS.iter().for_each(|node| cluster.freeze(*node));
    for node in LOST {
        cluster.restart(node);
    }
    wait_for("a leader, and those that are left to count as away", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(LOST[0]).unwrap_or_default();
        let away = seen.iter().filter(|node| node["suspect"] == true).count();
        away == SURVIVORS.len() && cluster.leader_seen_by(LOST[0]).is_some()
    });
    let root = push::root(cluster, LOST[0]);
    // Retry as a real client would, because the leader may still change.
    wait_for("the push to be taken", WAIT_TIMEOUT, || push::try_image(&root, APP, "void", image));
    SURVIVORS.iter().for_each(|node| cluster.thaw(*node));
}

/// Listens on `socket` as systemd would, and returns a channel with the notifications that nodes send.
fn service_manager(socket: &Path) -> mpsc::Receiver<String> {
    let socket = UnixDatagram::bind(socket).unwrap();
    let (sender, notifications) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = [0; 1024];
        while let Ok(len) = socket.recv(&mut bytes) {
            if sender.send(String::from_utf8_lossy(&bytes[..len]).into_owned()).is_err() {
                return;
            }
        }
    });
    notifications
}

/// With a lease, the operator does not have to confirm that the old leader is off. Here the leader is only frozen, and
/// it is the only voter, so without the lease it would commit writes on its own after thawing (invariant 15).
#[test]
fn a_frozen_leader_acknowledges_nothing_after_a_lease_based_promotion() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr"]).start();
    let folder = TempDir::new().unwrap();
    let socket = folder.path().join("notify");
    let notifications = service_manager(&socket);
    for _ in 0..2 {
        let token = cluster.token(&json!({}));
        let node = cluster.newcomer(&token).1.env("NOTIFY_SOCKET", &socket.display().to_string()).start();
        cluster.adopt(node);
    }
    wait_for("both to take part", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().filter(|node| node["state"] == "ACTIVE" && node["suspect"] != true).count() == 3
    });
    cluster.aws(0).flotilla("PutRecoverySettings", &json!({"fence": "LEASE", "leaseSeconds": 10}));
    wait_for("a lease", WAIT_TIMEOUT, || {
        let status = cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}));
        status["leaseLeftSeconds"].as_u64().is_some_and(|survivors| survivors > 0)
    });

    cluster.freeze(0);
    // Allow extra time, because each attempt waits for the lease to expire and for the frozen node to time out.
    wait_for("one of them to go on", 3 * WAIT_TIMEOUT, || {
        [1, 2]
            .into_iter()
            .any(|node| run_on_node(&cluster, node, "flotilla dr promote --region dr --data /var/lib/flotilla").is_ok())
    });
    // Expect three `READY=1` messages: one for each node's start and one for a restart. A restarting node must not send
    // `STOPPING=1`, or systemd would kill it a minute later.
    let mut starts = 0;
    while starts < 3 {
        let printed = notifications.recv_timeout(WAIT_TIMEOUT).expect("a node that is ready again");
        assert!(!printed.contains("STOPPING=1"), "{printed}");
        starts += usize::from(printed.contains("READY=1"));
    }
    let (aws, void) = (cluster.aws(0), json!({"repositoryName": "own/void"}));
    thread::scope(|scope| {
        let late = scope.spawn(|| aws.try_ecr("CreateRepository", &void));
        cluster.thaw(0);
        let late = late.join().expect("an answer, or none");
        assert!(late.is_err(), "the former leader must not acknowledge the write: {late:?}");
    });
}

/// Returns the rest of the first line of `printed` that starts with `name`.
fn field_value<'a>(printed: &'a str, name: &str) -> Option<&'a str> {
    printed.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn epoch(cluster: &Cluster, node: usize) -> Option<u64> {
    cluster.aws(node).try_flotilla("GetStatus", &json!({})).ok()?["cluster"]["clusterEpoch"].as_u64()
}

#[track_caller]
fn push(node: &Client, tag: &str, image: &Image) {
    push::image(node, APP, tag, image);
}
