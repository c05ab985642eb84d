//! The region with most votes is lost, for good as it seems: the other one serves what it has, goes on as the page about it says,
//! and whoever comes back joins it.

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

use cluster_tests::{Client, Cluster, Image, cluster::Builder, wait_for, wait_for_some};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{
    cluster::served,
    common::{MIB, SOON, blob_path, manifest_path, whole},
    damage::{intact_copies, taking_pushes, wait_for_copies},
    push,
    runbook::{command, typed},
};

const APP: &str = "own/app";
const HOME: &str = "us-east-1";
const FAR: &str = "eu-west-1";
/// The nodes of the two.
const LOST: [usize; 3] = [0, 1, 2];
const LEFT: [usize; 2] = [3, 4];

/// Parts of the page.
const GO_ON: &str = "Promote one that is left";
const BRING_BACK: &str = "Bring back what is void";

/// Those that were lost are a majority of those that were: they would agree on things again (invariant 15).
#[test]
fn a_region_goes_on_without_the_one_with_most_votes_and_all_others_join_it() {
    let mut cluster = Builder::new(crate::FLOTILLA, 5).regions(&[HOME, HOME, HOME, FAR, FAR]).start();
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    cluster.aws(0).ecr("CreateRepositoryCreationTemplate", &template);
    let destination = json!({"region": FAR, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    cluster.aws(0).ecr("PutReplicationConfiguration", &rules);
    let [early, late, void] = [810, 811, 812].map(|seed| Image::oci(seed, &[MIB]));
    push(&push::root(&cluster, 0), "early", &early);
    wait_for("the other region to have everything", SOON, || {
        let status = cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}));
        let mut regions = status["regions"].as_array().into_iter().flatten();
        status["hasLeader"] == true && regions.any(|region| region["region"] == FAR && region["safe"] == true)
    });

    let look = command(GO_ON, "flotilla admin --data /var/lib/flotilla dr status");
    // Nobody can be asked here.
    let promote = command(GO_ON, "flotilla dr promote") + " --yes";
    let near = LEFT.map(|node| cluster.client(node));
    let first = while_it_is_pulled(&near, "early", &early, || {
        LOST.iter().for_each(|node| cluster.kill(*node));
        near.iter().for_each(|node| served(node, APP, "early", &early));
        wait_for("nobody to have a majority", SOON, || {
            typed(&cluster, LEFT[0], &look).is_ok_and(|said| said.contains("none that has a majority"))
        });
        // Whoever has the longer log may; for some seconds the others count as away only.
        let goes_on = || LEFT.into_iter().find(|node| typed(&cluster, *node, &promote).is_ok());
        let first = wait_for_some("one of them to go on", SOON, goes_on);
        let root = push::root(&cluster, first);
        served(&root, APP, "early", &early);
        push(&root, "late", &late);
        served(&root, APP, "late", &late);
        first
    });
    let again = typed(&cluster, first, &promote).expect_err("it has a leader");
    assert!(again.contains("nothing has to be promoted"), "{again}");

    push_on_the_lost_side(&mut cluster, &void);
    for node in LOST.into_iter().chain(LEFT) {
        // They are told every 15 s, and begin anew.
        wait_for("all to be where the one went on", 2 * SOON, || epoch(&cluster, node) == Some(2));
    }
    cluster.wait_until_whole();
    let list = command(GO_ON, "flotilla admin --data /var/lib/flotilla node list");
    wait_for("the page's list of nodes", SOON, || {
        typed(&cluster, first, &list).is_ok_and(|said| said.matches(" active").count() == 5)
    });
    wait_for("a leader, on the page's way to see it", SOON, || {
        let said = typed(&cluster, first, &look).unwrap_or_default();
        fact(&said, "epoch") == Some("2") && fact(&said, "leader") == Some("yes")
    });
    for node in 0..5 {
        let root = push::root(&cluster, node);
        served(&root, APP, "early", &early);
        served(&root, APP, "late", &late);
    }
    let divergence = command(BRING_BACK, "flotilla dr divergence") + " --json";
    for node in LOST {
        let listed = typed(&cluster, node, &divergence).expect("a log that was put aside");
        let listed: Value = serde_json::from_str(&listed).expect("JSON");
        let log = &listed["logs"][0];
        assert_eq!((&log["reason"], &log["promotion"]["clusterEpoch"]), (&json!("PROMOTION"), &json!(2)), "{listed}");
        let is_void = |change: &Value| change["resource"] == "repository/own/app:void" && change["digest"].is_string();
        assert!(log["changes"].as_array().is_some_and(|changes| changes.iter().any(is_void)), "{listed}");
    }
    // Its layers lie on two of the three that came back, and maybe not on this one.
    let [first_back, .., last_back] = LOST;
    let replay = "flotilla dr divergence --data /var/lib/flotilla --replay";
    let replay = command(BRING_BACK, replay).replace("team/app:v7", "own/app:void");
    wait_for("the void image to be pushed again", SOON, || typed(&cluster, last_back, &replay).is_ok());
    for node in [first_back, first] {
        served(&push::root(&cluster, node), APP, "void", &void);
    }
}

/// The other node that is left restarts and joins under a new id. The layers that only it holds are not lost meanwhile.
#[test]
fn right_after_a_promotion_a_pull_waits_for_the_node_that_has_the_layer() {
    let mut cluster = taking_pushes(Builder::new(crate::FLOTILLA, 4));
    let image = Image::oci(815, &[500; 40]);
    push(&push::root(&cluster, 0), "early", &image);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    let seen = cluster.nodes_seen_by(0).unwrap();
    let votes =
        |node: &usize| seen.iter().any(|seen| seen["nodeName"] == cluster.name(*node) && seen["role"] != "LEARNER");
    // The founder is among them. It took the push, so it alone has every layer.
    let lost: Vec<usize> = (0..4).filter(votes).take(2).collect();
    lost.iter().for_each(|node| cluster.kill(*node));
    let left = || (0..4).filter(|node| !lost.contains(node));
    let names: Vec<&str> = left().map(|node| cluster.name(node)).collect();
    let promote = format!("flotilla dr promote --yes --nodes {} --data /var/lib/flotilla", names.join(","));
    let promoted = wait_for_some("a promotion", SOON, || left().find(|node| typed(&cluster, *node, &promote).is_ok()));

    let elsewhere = image.layers().iter().find(|layer| !intact_copies(&cluster, layer).contains(&promoted));
    let layer = elsewhere.expect("a layer that the promoted node lacks");
    whole(&push::root(&cluster, promoted).fetch(&blob_path(APP, layer), &[]), layer);
}

/// A node that stops gives load balancers and clients time, here an hour each. Nobody can change anything meanwhile.
#[test]
fn a_promoted_node_waits_for_no_client_and_refuses_no_connection() {
    let patient = "drain_delay_seconds = 3600\ndrain_timeout_seconds = 3600";
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&[HOME, FAR]).http(patient).start();
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": APP}));
    // More than sockets hold.
    let image = Image::oci(813, &[32 * MIB]);
    push(&push::root(&cluster, 0), "early", &image);
    let far = cluster.client(1);
    served(&far, APP, "early", &image);
    let mut stalled = far.connect().unwrap();
    assert_eq!(stalled.send("GET", &blob_path(APP, &image.layers()[0]), &[], b"").unwrap().status, 200);
    cluster.kill(0);

    let promote = "flotilla dr promote --yes --data /var/lib/flotilla";
    thread::scope(|scope| {
        let promotion = scope.spawn(|| {
            // On a busy machine the command's own answer may be among what is cut.
            let is_promoted = || typed(&cluster, 1, promote).is_ok() || epoch(&cluster, 1) == Some(2);
            wait_for("the node to be promoted", SOON, is_promoted);
        });
        // Without a pause: the process is replaced within milliseconds.
        while !promotion.is_finished() {
            // One that was accepted may be closed before its request, as all that are idle are.
            match far.try_request("GET", &manifest_path(APP, "early"), &[], b"") {
                Ok(answer) => assert_eq!(answer.status, 200, "{}", answer.text()),
                Err(error) => assert_ne!(error.kind(), io::ErrorKind::ConnectionRefused),
            }
        }
    });
    push(&push::root(&cluster, 1), "late", &Image::oci(814, &[1000]));
    served(&far, APP, "early", &image);
}

/// One client pulls the image again and again, from before `work` until after it. It goes to the next node where one does not
/// answer to the end, or says that it begins anew. All else that it gets must be right, and it never waits for long.
#[track_caller]
fn while_it_is_pulled<T>(nodes: &[Client], tag: &str, image: &Image, work: impl FnOnce() -> T) -> T {
    let (pulls, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let pull = || {
        let mut nodes = nodes.iter().cloned().map(|node| node.patient(Duration::from_secs(5))).cycle();
        let mut node = nodes.next().expect("there are nodes");
        let blobs = image.blobs.iter().map(|blob| (blob_path(APP, blob), blob));
        let contents: Vec<_> = [(manifest_path(APP, tag), &image.manifest)].into_iter().chain(blobs).collect();
        while !is_over.load(Ordering::Relaxed) {
            for (path, content) in &contents {
                let begun = Instant::now();
                loop {
                    let fetched = node.fetch(path, &[]);
                    if fetched.complete && fetched.status != 503 {
                        whole(&fetched, content);
                        break;
                    }
                    assert!(begun.elapsed() < SOON, "no node that is left serves {path}: {fetched:?}");
                    node = nodes.next().expect("they are asked in turn");
                    thread::sleep(Duration::from_millis(20));
                }
            }
            pulls.fetch_add(1, Ordering::Relaxed);
            // The nodes have other things to do on a small machine.
            thread::sleep(Duration::from_millis(50));
        }
    };
    thread::scope(|scope| {
        let pulling = scope.spawn(pull);
        let one_more = || {
            let before = pulls.load(Ordering::Relaxed);
            // One that was begun before may be among them.
            wait_for("pulls", 2 * SOON, || pulls.load(Ordering::Relaxed) > before + 1 || pulling.is_finished());
            assert!(!pulling.is_finished(), "the client says above what it got");
        };
        // The scope waits for the client also when the work failed.
        let worked = catch_unwind(AssertUnwindSafe(|| {
            one_more();
            let done = work();
            one_more();
            done
        }));
        is_over.store(true, Ordering::Relaxed);
        let pulled = pulling.join();
        let done = worked.unwrap_or_else(|why| resume_unwind(why));
        pulled.expect("every pull is right");
        done
    })
}

/// While nobody hears the one that went on, the lost ones agree with each other, and take what is void.
fn push_on_the_lost_side(cluster: &mut Cluster, image: &Image) {
    LEFT.iter().for_each(|node| cluster.freeze(*node));
    for node in LOST {
        cluster.restart(node);
    }
    wait_for("a leader, and those that are left to count as away", SOON, || {
        let seen = cluster.nodes_seen_by(LOST[0]).unwrap_or_default();
        let away = seen.iter().filter(|node| node["suspect"] == true).count();
        away == LEFT.len() && cluster.leader_seen_by(LOST[0]).is_some()
    });
    let root = push::root(cluster, LOST[0]);
    // As a client that tries again, whoever leads meanwhile.
    wait_for("the push to be taken", SOON, || push::try_image(&root, APP, "void", image));
    LEFT.iter().for_each(|node| cluster.thaw(*node));
}

/// What nodes tell the service manager of their machines.
fn service_manager(socket: &Path) -> mpsc::Receiver<String> {
    let socket = UnixDatagram::bind(socket).unwrap();
    let (tell, told) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = [0; 1024];
        while let Ok(len) = socket.recv(&mut bytes) {
            if tell.send(String::from_utf8_lossy(&bytes[..len]).into_owned()).is_err() {
                return;
            }
        }
    });
    told
}

/// Whoever promotes says nothing of the leader, and it is not off: its process stands still. The only one that votes, it would
/// agree with itself on whatever a client sends it (invariant 15).
#[test]
fn a_region_goes_on_by_its_lease_and_a_frozen_leader_acknowledges_nothing() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr"]).start();
    let folder = TempDir::new().unwrap();
    let socket = folder.path().join("notify");
    let told = service_manager(&socket);
    for _ in 0..2 {
        let token = cluster.token(&json!({}));
        let node = cluster.newcomer(&token).1.env("NOTIFY_SOCKET", &socket.display().to_string()).start();
        cluster.adopt(node);
    }
    wait_for("both to take part", SOON, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().filter(|node| node["state"] == "ACTIVE" && node["suspect"] != true).count() == 3
    });
    cluster.aws(0).flotilla("PutRecoverySettings", &json!({"fence": "LEASE", "leaseSeconds": 10}));
    wait_for("a lease", SOON, || {
        let status = cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}));
        status["leaseLeftSeconds"].as_u64().is_some_and(|left| left > 0)
    });

    cluster.freeze(0);
    // Each attempt waits for the end of the lease, and for who does not answer.
    wait_for("one of them to go on", 3 * SOON, || {
        [1, 2]
            .into_iter()
            .any(|node| typed(&cluster, node, "flotilla dr promote --region dr --data /var/lib/flotilla").is_ok())
    });
    // Both began, and one of them anew: told of a stop, a service manager would kill it a minute later.
    let mut starts = 0;
    while starts < 3 {
        let said = told.recv_timeout(SOON).expect("a node that is ready again");
        assert!(!said.contains("STOPPING=1"), "{said}");
        starts += usize::from(said.contains("READY=1"));
    }
    let (aws, void) = (cluster.aws(0), json!({"repositoryName": "own/void"}));
    thread::scope(|scope| {
        let late = scope.spawn(|| aws.try_ecr("CreateRepository", &void));
        cluster.thaw(0);
        let late = late.join().expect("an answer, or none");
        assert!(late.is_err(), "it was acknowledged: {late:?}");
    });
}

/// What stands behind `name` in a line of its own.
fn fact<'a>(said: &'a str, name: &str) -> Option<&'a str> {
    said.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn epoch(cluster: &Cluster, node: usize) -> Option<u64> {
    cluster.aws(node).try_flotilla("GetStatus", &json!({})).ok()?["cluster"]["clusterEpoch"].as_u64()
}

#[track_caller]
fn push(node: &Client, tag: &str, image: &Image) {
    push::image(node, APP, tag, image);
}
