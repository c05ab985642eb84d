//! Tests cluster admission: which nodes are refused, and which must rejoin under a new id.

use std::{fs, net::UdpSocket, path::Path, process::Command, time::Duration};

use cluster_tests::{Image, Upstream, clients::run, cluster::Builder, wait_for, wait_for_some};
use serde_json::json;

use crate::support::{
    cluster::{cluster_with_hub, start_with_image, wait_until_all_recorded, wait_until_lost, with_image},
    common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, create_rule, pull},
    damage::{blob_file_in, is_intact},
    push,
};

#[test]
fn used_expired_mismatched_and_revoked_join_tokens_are_refused() {
    let image = Image::oci(640, &[1000]);
    let (_hub, mut cluster) = with_image(&image, 2);
    let token = cluster.token(&json!({}));
    let (_, newcomer) = cluster.newcomer(&token);
    let third = newcomer.try_start().unwrap_or_else(|why| panic!("{why}"));
    cluster.adopt(third);
    cluster.wait_until_healthy();

    let expect_refused = |cluster: &mut cluster_tests::Cluster, token: &str| {
        let (_, newcomer) = cluster.newcomer(token);
        match newcomer.try_start() {
            Ok(_) => panic!("a node got in"),
            Err(why) => why,
        }
    };
    let used = expect_refused(&mut cluster, &token);
    assert!(used.to_lowercase().contains("token"), "{used}");

    let short = cluster.token(&json!({"expiresInSeconds": 1}));
    // Expiry depends on the cluster's clock, so poll until the cluster lists the token as expired.
    wait_for("the token to expire", WAIT_TIMEOUT, || {
        let listed = cluster.aws(1).flotilla("ListJoinTokens", &json!({}));
        let tokens = listed["joinTokens"].as_array().cloned().unwrap_or_default();
        tokens.iter().any(|token| token["usesLeft"] == 1 && token["expired"] == true)
    });
    let expired = expect_refused(&mut cluster, &short);
    assert!(expired.to_lowercase().contains("token"), "{expired}");

    let named = cluster.token(&json!({"nodeName": "somebody-else"}));
    expect_refused(&mut cluster, &named);
    let elsewhere = cluster.token(&json!({"network": "192.0.2.0/24"}));
    expect_refused(&mut cluster, &elsewhere);
    let made_up = format!("{}{}", &token[..token.len() - 4], "AAAA");
    expect_refused(&mut cluster, &made_up);

    let revoked = cluster.aws(0).flotilla("CreateJoinToken", &json!({}));
    cluster.aws(1).flotilla("RevokeJoinToken", &json!({"tokenId": revoked["joinToken"]["tokenId"]}));
    expect_refused(&mut cluster, revoked["token"].as_str().expect("a token"));

    // None of these nodes was admitted, and the tokens do not appear in any log.
    let nodes = cluster.nodes_seen_by(0).expect("an answer");
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    for node in 0..3 {
        let log = cluster.node(node).log().join("\n");
        assert!(!log.contains(token.as_str()) && !log.contains(&short));
    }
}

/// With a token that requires approval, the node is not admitted until an operator approves its request.
#[test]
fn a_node_that_needs_approval_waits_for_it() {
    let image = Image::oci(641, &[1000]);
    let (_hub, mut cluster) = with_image(&image, 1);
    let token = cluster.token(&json!({"approve": true}));
    let (_, newcomer) = cluster.newcomer(&token);
    let second = std::thread::scope(|scope| {
        let starting = scope.spawn(|| newcomer.start());
        let request = wait_for_some("a request", WAIT_TIMEOUT, || {
            let listed = cluster.aws(0).flotilla("ListJoinRequests", &json!({}));
            listed["joinRequests"].as_array().and_then(|requests| requests.first().cloned())
        });
        assert_eq!(request["nodeName"], "n2");
        assert_eq!(
            cluster.nodes_seen_by(0).expect("an answer").len(),
            1,
            "the node must not be a member before its approval"
        );
        cluster.aws(0).flotilla("ApproveJoinRequest", &json!({"fingerprint": request["fingerprint"]}));
        starting.join().expect("the node starts")
    });
    cluster.adopt(second);
    cluster.wait_until_healthy();
    pull(&cluster.client(1), APP, "latest", &image);
}

#[test]
fn garbage_on_the_peer_port_is_harmless() {
    let image = Image::oci(642, &[1000]);
    let (_hub, cluster) = with_image(&image, 3);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let mut rng = cluster_tests::Rng::new(642);
    for round in 0..3000 {
        let len = 1 + rng.below(1400) as usize;
        let mut datagram: Vec<u8> = (0..len).map(|_| rng.draw() as u8).collect();
        // Make every second datagram look like a QUIC long-header packet, which starts a connection.
        if round % 2 == 0 {
            datagram[0] |= 0xc0;
        }
        let _ = socket.send_to(&datagram, cluster.peer_address(round % 3));
    }
    cluster.wait_until_healthy();
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
    for node in 0..3 {
        let log = cluster.node(node).log();
        assert!(!log.iter().any(|line| line.contains("panicked")), "n{}", node + 1);
        let warnings = log.iter().filter(|line| line.contains("WARN")).count();
        assert!(warnings < 50, "n{} warns {warnings} times", node + 1);
    }
}

/// A node restored from an old copy of its disk lacks log entries that it had acknowledged. It must rejoin under a new
/// id, keeping its name and blobs, and be ready only when it has the blobs that were pushed since.
#[test]
fn a_node_with_a_rolled_back_disk_rejoins_under_a_new_id() {
    let image = Image::oci(643, &[100_000]);
    let (slow_repair, pushed) = ("[repair]\nbytes_per_second = 1048576", Image::oci(642, &[MIB; 5]));
    let (mut hub, mut cluster) = start_with_image(&image, |hub| cluster_with_hub(hub, 3).config(slow_repair));
    pull(&cluster.client(2), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    let old = node_id(&cluster, "n3");
    assert!(cluster.node_mut(2).terminate().success());
    let (today, yesterday) = (cluster.node(2).folder().to_owned(), tempfile::tempdir().expect("a folder"));
    copy(&today, &yesterday.path().join("data"));
    cluster.restart(2);
    cluster.wait_until_healthy();
    for number in 0..30 {
        cluster.aws(number % 3).ecr("CreateRepository", &json!({"repositoryName": format!("own/r{number}")}));
    }
    push::image(&push::root(&cluster, 0), "own/r0", "v1", &pushed);
    // The other nodes learn what a node has acknowledged within a ping or two.
    wait_for("the third node to have applied all", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().any(|node| node["nodeName"] == "n3" && node["appliedLag"] == 0)
    });
    // Rollback detection uses an acknowledgement only after two later ones, each more than ten seconds after the
    // previous. The node does not expose this state, so the test has to sleep.
    for late in ["own/late", "own/later"] {
        std::thread::sleep(Duration::from_millis(10_500));
        cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": late}));
    }
    cluster.kill(2);
    fs::remove_dir_all(&today).expect("the folder of the node");
    copy(&yesterday.path().join("data"), &today);
    hub.off();
    cluster.restart(2);
    wait_for("it to be ready", WAIT_TIMEOUT, || {
        cluster.client(2).try_request("GET", "/readyz", &[], b"").is_ok_and(|answer| answer.status == 200)
    });
    for blob in &pushed.blobs {
        assert_eq!(is_intact(&blob_file_in(&today, blob), blob), Some(true), "a ready node lacks a pushed blob");
    }
    wait_for("it to come back under another id", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        let is_new = |node: &serde_json::Value| node["nodeName"] == "n3" && node["nodeId"] != old.as_str();
        seen.iter().any(|node| is_new(node) && node["state"] == "ACTIVE")
    });
    cluster.wait_until_healthy();
    for number in 0..30 {
        let input = json!({"repositoryNames": [format!("own/r{number}")]});
        assert_eq!(
            cluster.aws(2).ecr("DescribeRepositories", &input)["repositories"].as_array().map(Vec::len),
            Some(1)
        );
    }
    pull(&cluster.client(2), APP, "latest", &image);
    let [audit, pulls] = ["ListAuditRecords", "ListPulls"].map(|it| cluster.aws(0).flotilla(it, &json!({})));
    let dropped = pulls["gaps"].as_array().unwrap().iter().find(|gap| gap["reason"] == "DROPPED");
    assert_eq!([&audit["nodesWithLostRecords"], &dropped.unwrap()["nodeNames"]], [&json!(["n3"]); 2]);
}

/// A copy of a node's folder resumes while the original is off. The original must still get back in.
#[test]
fn a_copy_of_a_folder_that_has_resumed_does_not_lock_out_the_original() {
    let mut cluster = cluster_with_hub(&Upstream::start(), 3).config("[raft]\nlost_after_seconds = 3").start();
    cluster.kill(2);
    let (folder, aside) = (cluster.node(2).folder().to_owned(), tempfile::tempdir().expect("a folder"));
    copy(&folder, &aside.path().join("original"));
    wait_until_lost(&cluster, 0, 2);
    cluster.restart(2);
    cluster.wait_until_healthy();
    cluster.kill(2);
    fs::remove_dir_all(&folder).expect("the folder of the node");
    copy(&aside.path().join("original"), &folder);
    cluster.restart(2);
    wait_for("the original to accept a change", WAIT_TIMEOUT, || {
        let setting = json!({"name": "BLOB_MOUNTING", "value": "ENABLED"});
        cluster.aws(2).try_ecr("PutAccountSetting", &setting).is_ok()
    });
    cluster.wait_until_healthy();
}

/// While the node is lost, the cluster gets a new authority and a leader that the node has never seen. The node resumes
/// automatically, keeping its id and its blobs.
#[test]
fn a_lost_node_resumes_in_a_cluster_that_has_changed() {
    let image = Image::oci(645, &[100_000]);
    let mut hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let mut cluster = cluster_with_hub(&hub, 2).config("[raft]\nlost_after_seconds = 3").start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    pull(&cluster.client(1), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    let id = node_id(&cluster, "n2");
    assert!(cluster.node_mut(1).terminate().success());
    // A clean stop puts the node into maintenance. End the maintenance, so that the node can be declared lost.
    cluster.aws(0).flotilla("SetMaintenance", &json!({"node": "n2"}));
    wait_until_lost(&cluster, 0, 1);
    cluster.aws(0).flotilla("RotateAuthority", &json!({}));
    let token = cluster.token(&json!({}));
    let third = cluster.newcomer(&token).1.start();
    cluster.adopt(third);
    wait_for("the first node to drain", WAIT_TIMEOUT, || {
        cluster.aws(0).try_flotilla("DrainNode", &json!({"node": "n1"})).is_ok()
    });
    wait_for("the new node to lead", WAIT_TIMEOUT, || cluster.leader_seen_by(0) == Some(2));
    hub.off();
    cluster.restart(1);
    wait_for("the node to be back", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(2).unwrap_or_default();
        seen.iter().any(|node| node["nodeId"] == id.as_str() && node["state"] == "ACTIVE")
    });
    pull(&cluster.client(1), APP, "latest", &image);
}

/// The returning node does not trust the other nodes' new certificates, and they have not declared it lost. It must
/// still become a working member again.
#[test]
fn a_node_that_missed_a_certificate_authority_rotation_rejoins() {
    let image = Image::oci(646, &[1000]);
    let (_hub, mut cluster) = with_image(&image, 3);
    pull(&cluster.client(2), APP, "latest", &image);
    cluster.kill(2);
    cluster.aws(0).flotilla("RotateAuthority", &json!({}));
    wait_for("the others to have new papers", WAIT_TIMEOUT, || {
        let rotated = cluster.aws(0).flotilla("RotateAuthority", &json!({}));
        rotated["nodesToRenew"] == json!(["n3"])
    });
    cluster.restart(2);
    cluster.wait_until_healthy();
    pull(&cluster.client(2), APP, "latest", &image);
}

/// When a removed node starts again, the other nodes refuse its connections and do not list it as a member.
#[test]
fn a_removed_node_is_refused() {
    let image = Image::oci(644, &[1000]);
    let (_hub, mut cluster) = with_image(&image, 4);
    cluster.kill(3);
    wait_for("the node to be missed", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().any(|node| node["nodeName"] == "n4" && node["suspect"] == true)
    });
    cluster.aws(0).flotilla("RemoveNode", &json!({"node": "n4"}));
    let refused = |cluster: &cluster_tests::Cluster| {
        let by = |node: usize| cluster.node(node).metrics().sum("flotilla_peer_refused_total", &[]).unwrap_or(0.0);
        (0..3).map(by).sum::<f64>()
    };
    let before = refused(&cluster);
    let place = cluster.node(3).folder().to_owned();
    let mut child = cluster.spawn_again(3);
    wait_for("somebody to refuse it", WAIT_TIMEOUT, || refused(&cluster) > before);
    let _ = child.kill();
    let _ = child.wait();
    assert!(place.is_dir(), "a removed node's folder must be kept");
    let nodes = cluster.nodes_seen_by(1).expect("an answer");
    assert!(nodes.iter().all(|node| node["nodeName"] != "n4"), "{nodes:?}");
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
}

/// Raft tells no follower how far its leader's log reaches.
#[test]
fn a_leader_with_a_rolled_back_disk_rejoins_too() {
    let (mut cluster, earlier) = (Builder::new(crate::FLOTILLA, 3).start(), tempfile::tempdir().unwrap());
    let leader = cluster.leader(0);
    let (folder, name) = (cluster.node(leader).folder().to_owned(), cluster.name(leader).to_owned());
    let old = node_id(&cluster, &name);
    cluster.freeze(leader);
    copy(&folder, &earlier.path().join("data"));
    cluster.thaw(leader);
    wait_for("a change", WAIT_TIMEOUT, || {
        let _ = cluster.aws(leader).try_ecr("CreateRepository", &json!({"repositoryName": "own/late"}));
        cluster.aws(leader).try_ecr("DescribeRepositories", &json!({"repositoryNames": ["own/late"]})).is_ok()
    });
    // A position counts once it is 20 s old, which no node exposes.
    std::thread::sleep(Duration::from_secs(25));
    assert!(cluster.node_mut(leader).terminate().success());
    let other = (leader + 1) % 3;
    wait_for("another leader", WAIT_TIMEOUT, || {
        (0..3).filter(|node| *node != leader).all(|node| cluster.leader_seen_by(node).is_some_and(|it| it != leader))
    });
    fs::remove_dir_all(&folder).unwrap();
    copy(&earlier.path().join("data"), &folder);
    cluster.restart(leader);
    wait_for("its return under another id", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(other).unwrap_or_default();
        seen.iter().any(|node| node["nodeName"] == name.as_str() && node["nodeId"] != old.as_str())
    });
}

fn node_id(cluster: &cluster_tests::Cluster, name: &str) -> String {
    let nodes = cluster.nodes_seen_by(0).expect("an answer");
    let node = nodes.iter().find(|node| node["nodeName"] == name).expect("a node of that name");
    node["nodeId"].as_str().expect("an id").to_owned()
}

pub(crate) fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg(from).arg(to));
}
