//! Tests how lost and left-behind nodes find their way back, and that they serve meanwhile.

use std::{fs, path::PathBuf};

use cluster_tests::{Cluster, Flotilla, Image, Upstream, cluster::Builder, ports, wait_for};
use serde_json::{Value, json};

use super::{OWN, SOON_LOST, is_ready, is_recovery_safe, listed, listed_by, lost_nodes, warnings};
use crate::{
    console::sessions::{cookie, sign_in},
    support::{
        cluster::{assert_served, cluster_with_hub, wait_until_lost},
        common::{APP, DOCKER_HUB, WAIT_TIMEOUT, create_rule, pull},
        damage::{blob_file, start_accepting_pushes, wait_for_copies},
        push,
        runbook::run_on_node,
    },
};

#[test]
fn a_lost_region_is_reported_serves_throughout_and_resumes_with_what_it_has_cached() {
    let (mut hub, [cached, pushed]) = (Upstream::start(), [900, 901].map(|seed| Image::oci(seed, &[1000])));
    hub.put("library/app", "latest", &cached);
    let builder = cluster_with_hub(&hub, 2).regions(&["home", "dr"]).config(SOON_LOST).shaped(900);
    let mut cluster = start_accepting_pushes(builder);
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    push::image(&push::root(&cluster, 0), OWN, "v1", &pushed);
    wait_for("a safe recovery region", WAIT_TIMEOUT, || is_recovery_safe(&cluster, 1) == Some(true));
    let id = listed(&cluster, "n2")["nodeId"].clone();

    cluster.shaper().isolate(0);
    wait_until_lost(&cluster, 0, 1);
    assert!(warnings(&cluster).contains("node 'n2' in 'dr' is lost"), "{}", warnings(&cluster));
    assert_eq!((is_recovery_safe(&cluster, 0), lost_nodes(&cluster)), (Some(false), Some(1.0)));
    assert_eq!(is_recovery_safe(&cluster, 1), Some(false), "a node without a leader cannot know what it lacks");
    pull(&cluster.client(1), APP, "latest", &cached);
    wait_for("the pull to be saved", WAIT_TIMEOUT, || {
        let saved = fs::read(cluster.node(1).folder().join("provisional")).unwrap_or_default();
        let links = saved.windows(APP.len()).filter(|window| *window == APP.as_bytes()).count();
        links > cached.blobs.len()
    });
    hub.off();
    cluster.kill(1);
    cluster.restart(1);
    pull(&cluster.client(1), APP, "latest", &cached);

    cluster.shaper().heal();
    let far = cluster.client(1);
    wait_for("the node to resume", WAIT_TIMEOUT, || {
        pull(&far, APP, "latest", &cached);
        pull(&far, OWN, "v1", &pushed);
        listed(&cluster, "n2")["state"] == "ACTIVE"
    });
    assert_eq!((&listed(&cluster, "n2")["nodeId"], lost_nodes(&cluster)), (&id, Some(0.0)));
    assert_served(&cluster.client(0), APP, "latest", &cached);

    cluster.kill(1);
    wait_until_lost(&cluster, 0, 1);
    let unsearched = || {
        let [pulls, audit] = ["ListPulls", "ListAuditRecords"].map(|it| cluster.aws(0).flotilla(it, &json!({})));
        [pulls["gaps"][0]["nodeNames"][0].clone(), audit["nodesNotHeard"][0].clone()]
    };
    assert_eq!(unsearched(), ["n2", "n2"], "both logs must say that they lack the lost node's lines");
    cluster.aws(0).flotilla("RemoveNode", &json!({"node": "n2"}));
    assert!(!warnings(&cluster).contains("n2") && is_recovery_safe(&cluster, 0).is_none());
    assert_eq!(unsearched(), [json!("n2"), Value::Null]);
    let search = |period| ["ListPulls", "ListAuditRecords"].map(|it| cluster.aws(0).flotilla(it, period));
    let (always, before) = (json!({}), json!({"until": 1000}));
    let [pulls, audit] = search(&always);
    assert_eq!([&pulls["gaps"][0]["reason"], &audit["removedNodes"][0]], ["REMOVED", "n2"]);
    let notes = cluster.node(0).command(&["audit"]).output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&notes).contains("took their lines along: n2"));
    let session = cookie(&sign_in(&cluster.client(0), &cluster.aws(0)));
    let page = cluster.client(0).with("Cookie", &session).get("/console/audit").text();
    assert!(page.contains("took their records along: n2."), "{page}");
    let after = json!({"since": pulls["gaps"][0]["until"].as_f64().unwrap() + 1.0});
    for [pulls, audit] in [&before, &after].map(search) {
        assert!(pulls["gaps"][0].is_null() && audit["removedNodes"][0].is_null(), "{pulls} {audit}");
    }
}

#[test]
fn a_lost_voter_and_one_other_are_a_majority() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 3).config(SOON_LOST));
    cluster.kill(2);
    wait_until_lost(&cluster, 0, 2);
    assert!(warnings(&cluster).contains("1 of 3 voters are unreachable"), "{}", warnings(&cluster));
    cluster.kill(1);
    cluster.restart(2);
    let image = Image::oci(902, &[1000]);
    wait_for("a push", WAIT_TIMEOUT, || push::try_image(&push::root(&cluster, 0), OWN, "v1", &image));
    assert_served(&push::root(&cluster, 2), OWN, "v1", &image);
    cluster.restart(1);
    cluster.wait_until_healthy();
}

#[test]
fn a_node_that_is_lost_before_it_has_any_state_still_joins() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).config(SOON_LOST).shaped(903).start();
    let token = cluster.token(&json!({}));
    let (index, newcomer) = cluster.newcomer(&token);
    // The join request comes from a temporary port, which this cut does not affect.
    cluster.shaper().cut(0, index);
    let second = std::thread::scope(|scope| {
        let starting = scope.spawn(|| newcomer.start());
        wait_until_lost(&cluster, 0, index);
        cluster.shaper().heal();
        starting.join().expect("the node joins")
    });
    cluster.adopt(second);
    cluster.wait_until_healthy();
}

/// The left-behind node lists the promoted one as lost. Its first attempts to rejoin fail, and one ends with a kill.
#[test]
fn a_node_that_is_left_behind_serves_until_it_has_rejoined() {
    let builder = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).config(SOON_LOST).shaped(904);
    let mut cluster = start_accepting_pushes(builder);
    let [early, void] = [904, 905].map(|seed| Image::oci(seed, &[1000]));
    push::image(&push::root(&cluster, 0), OWN, "early", &early);
    cluster.shaper().isolate(0);
    wait_until_lost(&cluster, 0, 1);
    push::image(&push::root(&cluster, 0), OWN, "void", &void);
    let is_promoted = |cluster: &Cluster, node| {
        cluster.aws(node).try_flotilla("GetStatus", &json!({})).is_ok_and(|it| it["cluster"]["clusterEpoch"] == 2)
    };
    wait_for("a promotion", WAIT_TIMEOUT, || {
        let _ = run_on_node(&cluster, 1, "flotilla dr promote --yes --data /var/lib/flotilla");
        is_promoted(&cluster, 1)
    });

    // The notice reaches the first node, which cannot answer it with a request.
    cluster.shaper().heal();
    cluster.shaper().isolate(1);
    let home = push::root(&cluster, 0);
    let is_fenced = |node: &Flotilla| node.log().iter().any(|line| line.contains("has continued without this node"));
    wait_for("the notice", WAIT_TIMEOUT, || is_fenced(cluster.node(0)));
    pull(&home, OWN, "void", &void);
    assert!(is_ready(&home) && !push::try_image(&home, OWN, "refused", &early));
    cluster.kill(0);
    cluster.restart(0);
    pull(&home, OWN, "early", &early);

    cluster.shaper().heal();
    wait_for("the node to rejoin", WAIT_TIMEOUT, || {
        // The restart may close a connection, but refuses none, and the node is never without a state.
        match home.try_request("GET", &format!("/v2/{OWN}/manifests/early"), &[], b"") {
            Ok(answer) => assert_eq!(answer.status, 200, "{}", answer.text()),
            Err(error) => assert_ne!(error.kind(), std::io::ErrorKind::ConnectionRefused),
        }
        is_promoted(&cluster, 0)
    });
    cluster.wait_until_healthy();
    assert!(!cluster.node(0).folder().join("rejoin").exists());
    let replay = "flotilla dr divergence --data /var/lib/flotilla --replay own/app:void";
    wait_for("the replay", WAIT_TIMEOUT, || run_on_node(&cluster, 0, replay).is_ok());
    assert_served(&push::root(&cluster, 1), OWN, "void", &void);
}

fn epoch(cluster: &Cluster, node: usize) -> Option<u64> {
    cluster.aws(node).try_flotilla("GetStatus", &json!({})).ok()?["cluster"]["clusterEpoch"].as_u64()
}

/// Promotes the second node, and returns once the first has a new id. Its rejoin stalls until the file is removed.
fn stall_rejoin() -> (Cluster, PathBuf) {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]));
    cluster.kill(0);
    wait_for("a promotion", WAIT_TIMEOUT, || {
        let _ = run_on_node(&cluster, 1, "flotilla dr promote --yes --data /var/lib/flotilla");
        epoch(&cluster, 1) == Some(2)
    });
    cluster.kill(1);
    // At another address, the node gets no notice of the promotion, and learns of it only by being refused.
    let moved = ports::free().to_string();
    for name in ["FLOTILLA_PEER_LISTEN", "FLOTILLA_PEER_ADVERTISE"] {
        cluster.node_mut(0).set_env(name, &moved);
    }
    cluster.restart(0);
    let obstacle = cluster.node(0).folder().join("rejoin.partial");
    fs::write(&obstacle, "A file in this place makes each download fail.").unwrap();
    cluster.restart(1);
    wait_for("a new id", WAIT_TIMEOUT, || cluster.node(0).log().iter().any(|line| line.contains("under a new id")));
    (cluster, obstacle)
}

#[test]
fn a_node_that_is_restarted_during_its_rejoin_acknowledges_nothing() {
    let (mut cluster, obstacle) = stall_rejoin();
    [0, 1].into_iter().for_each(|node| cluster.kill(node));
    fs::remove_file(obstacle).unwrap();
    cluster.restart(0);
    let created = cluster.aws(0).try_ecr("CreateRepository", &json!({"repositoryName": "void"}));
    assert!(created.is_err(), "the node has acknowledged a change that the cluster will not keep");
    cluster.restart(1);
    wait_for("the node to rejoin", WAIT_TIMEOUT, || epoch(&cluster, 0) == Some(2));
}

#[test]
fn neighbours_share_their_blobs_while_only_one_of_them_has_rejoined() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "home"]));
    let token = cluster.token(&json!({}));
    let neighbour = cluster.newcomer(&token).1.start();
    cluster.adopt(neighbour);
    let image = Image::oci(912, &[1000, 2000]);
    push::image(&push::root(&cluster, 0), OWN, "v1", &image);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    wait_for("the manifest", WAIT_TIMEOUT, || is_recovery_safe(&cluster, 1) == Some(true));
    [0, 2].into_iter().for_each(|node| cluster.kill(node));
    wait_for("a promotion", WAIT_TIMEOUT, || {
        let _ = run_on_node(&cluster, 1, "flotilla dr promote --yes --data /var/lib/flotilla");
        epoch(&cluster, 1) == Some(2)
    });
    cluster.restart(0);
    wait_for("the first node to rejoin", WAIT_TIMEOUT, || listed_by(&cluster, 1, "n1")["state"] == "ACTIVE");
    [0, 1].into_iter().for_each(|node| cluster.kill(node));

    // Each node lacks one layer, as in a region with more nodes than copies.
    for (node, blob) in [0, 2].into_iter().zip(image.blobs.iter().rev()) {
        fs::remove_file(blob_file(&cluster, node, blob)).unwrap();
    }
    [0, 2].into_iter().for_each(|node| cluster.restart(node));
    for node in [0, 2] {
        let client = push::root(&cluster, node);
        wait_for("all layers", WAIT_TIMEOUT, || {
            image.blobs.iter().all(|blob| client.get(&format!("/v2/{OWN}/blobs/{}", blob.digest())).status == 200)
        });
        assert_served(&client, OWN, "v1", &image);
    }
    assert_eq!([0, 2].map(|node| epoch(&cluster, node)), [Some(2), Some(1)]);
}

#[test]
fn a_rejoin_outlasts_a_new_authority() {
    let (cluster, obstacle) = stall_rejoin();
    let id = listed_by(&cluster, 1, "n1")["nodeId"].clone();
    let logged = cluster.node(1).log().len();
    run_on_node(&cluster, 1, "flotilla admin --data /var/lib/flotilla ca rotate").unwrap();
    wait_for("a new certificate", WAIT_TIMEOUT, || {
        cluster.node(1).log()[logged..].iter().any(|line| line.contains("installed a new certificate"))
    });
    fs::remove_file(obstacle).unwrap();
    wait_for("the node to rejoin", WAIT_TIMEOUT, || listed_by(&cluster, 1, "n1")["state"] == "ACTIVE");
    assert_eq!(listed_by(&cluster, 1, "n1")["nodeId"], id, "a failed download must not cost another id");
}

#[test]
fn a_majority_that_the_promoted_node_has_never_heard_of_rejoins_it() {
    let regions = ["home", "dr", "home", "home"];
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&regions));
    cluster.kill(1);
    for _ in 0..2 {
        let token = cluster.token(&json!({}));
        let newcomer = cluster.newcomer(&token).1.start();
        cluster.adopt(newcomer);
    }
    wait_for("three voters", WAIT_TIMEOUT, || {
        ["n3", "n4"].iter().all(|name| listed(&cluster, name)["role"] == "VOTER")
    });
    let void = Image::oci(910, &[1000]);
    wait_for("a push", WAIT_TIMEOUT, || push::try_image(&push::root(&cluster, 2), OWN, "void", &void));
    [0, 2, 3].into_iter().for_each(|node| cluster.kill(node));
    cluster.restart(1);
    let is_promoted = |cluster: &Cluster, node| {
        cluster.aws(node).try_flotilla("GetStatus", &json!({})).is_ok_and(|it| it["cluster"]["clusterEpoch"] == 2)
    };
    wait_for("a promotion", WAIT_TIMEOUT, || {
        let _ = run_on_node(&cluster, 1, "flotilla dr promote --yes --data /var/lib/flotilla");
        is_promoted(&cluster, 1)
    });

    [2, 3].into_iter().for_each(|node| cluster.restart(node));
    wait_for("both nodes to rejoin", WAIT_TIMEOUT, || is_promoted(&cluster, 2) && is_promoted(&cluster, 3));
    let replay = "flotilla dr divergence --data /var/lib/flotilla --replay own/app:void";
    wait_for("a repository", WAIT_TIMEOUT, || {
        push::try_image(&push::root(&cluster, 3), OWN, "v1", &Image::oci(911, &[9]))
    });
    wait_for("the replay", WAIT_TIMEOUT, || run_on_node(&cluster, 2, replay).is_ok());
    assert_served(&push::root(&cluster, 1), OWN, "void", &void);
}

#[test]
fn a_lost_node_that_runs_again_takes_part_in_a_promotion() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "dr"]).config(SOON_LOST).start();
    let token = cluster.token(&json!({}));
    let third = cluster.newcomer(&token).1.start();
    cluster.adopt(third);
    cluster.kill(2);
    wait_until_lost(&cluster, 1, 2);
    cluster.kill(0);
    cluster.restart(2);
    wait_for("a promotion", WAIT_TIMEOUT, || {
        let _ = run_on_node(&cluster, 1, "flotilla dr promote --yes --nodes n2,n3 --data /var/lib/flotilla");
        cluster.aws(1).try_flotilla("GetStatus", &json!({})).is_ok_and(|it| it["cluster"]["clusterEpoch"] == 2)
    });
}
