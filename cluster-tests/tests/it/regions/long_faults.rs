//! Tests faults that outlast `raft.lost_after_seconds` or overlap, and what the cluster says of itself meanwhile.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use cluster_tests::{Client, Cluster, Flotilla, Image, Upstream, cluster::Builder, ports, wait_for, wait_for_some};
use serde_json::{Value, json};

use crate::{
    console::sessions::{cookie, sign_in},
    support::{
        cluster::{assert_served, cluster_with_hub, wait_until_lost},
        common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, create_rule, pull},
        damage::{blob_file_in, is_intact, start_accepting_pushes, wait_for_copies},
        push,
        runbook::{promote_one_of, run_on_node},
    },
};

const OWN: &str = "own/app";
const SOON_LOST: &str = "[raft]\nlost_after_seconds = 3";

fn warnings(cluster: &Cluster) -> String {
    cluster.aws(0).flotilla("GetStatus", &json!({}))["warnings"].to_string()
}

/// Returns whether the node `asked` calls the recovery region safe, or `None` if it does not list that region.
fn is_recovery_safe(cluster: &Cluster, asked: usize) -> Option<bool> {
    let status = cluster.aws(asked).flotilla("GetRecoveryStatus", &json!({}));
    status["regions"].as_array()?.iter().find(|region| region["region"] == "dr")?["safe"].as_bool()
}

fn listed(cluster: &Cluster, name: &str) -> Value {
    listed_by(cluster, 0, name)
}

fn listed_by(cluster: &Cluster, asked: usize, name: &str) -> Value {
    let mut nodes = cluster.nodes_seen_by(asked).unwrap_or_default().into_iter();
    nodes.find(|node| node["nodeName"] == name && node["state"] != "REMOVED").unwrap_or_default()
}

fn is_ready(node: &Client) -> bool {
    node.try_request("GET", "/readyz", &[], b"").is_ok_and(|answer| answer.status == 200)
}

fn lost_nodes(cluster: &Cluster) -> Option<f64> {
    cluster.node(0).metrics().sum("flotilla_nodes_lost", &["region=\"dr\""])
}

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
fn a_replacement_serves_at_once_and_is_ready_when_the_blobs_have_their_copies() {
    let slow_repair = "[repair]\nbytes_per_second = 1048576";
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 3).config(slow_repair));
    let [kept, pulled] = [Image::oci(906, &[MIB; 5]), Image::oci(907, &[1000])];
    for (tag, image) in [("kept", &kept), ("pulled", &pulled)] {
        push::image(&push::root(&cluster, 0), OWN, tag, image);
        image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    }
    cluster.kill(2);
    wait_for("the removal", WAIT_TIMEOUT, || cluster.aws(0).try_flotilla("RemoveNode", &json!({"node": "n3"})).is_ok());
    let token = cluster.token(&json!({}));
    let new = cluster.replacement(2, &token).start();
    let client = new.client().with("Accept", cluster_tests::image::ACCEPT_ALL);
    pull(&client, OWN, "pulled", &pulled);
    wait_for("the replacement to be ready", WAIT_TIMEOUT, || is_ready(&client));
    for blob in &kept.blobs {
        assert_eq!(is_intact(&blob_file_in(new.folder(), blob), blob), Some(true), "a ready node lacks a pushed blob");
    }
    wait_for("the first node to know of the new voter", WAIT_TIMEOUT, || listed(&cluster, "n3")["role"] != "LEARNER");
}

/// Gives the last node a new blob disk while the home region is down, and then stops its only neighbour.
fn isolate_new_blob_disk(regions: &[&str], pushed: Option<&Image>) -> (Cluster, Client) {
    let (neighbour, last) = (regions.len() - 2, regions.len() - 1);
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, last).regions(regions));
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
    cluster.adopt(small);
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&cluster.client(last)));
    wait_for("settled nodes", WAIT_TIMEOUT, || {
        let status = cluster.aws(last).flotilla("GetStatus", &json!({}));
        status["cluster"]["unsettledEpochs"] == json!([]) && is_ready(&cluster.client(neighbour))
    });
    if let Some(image) = pushed {
        push::image(&push::root(&cluster, neighbour), OWN, "v1", image);
        let input = json!({"repositoryName": OWN, "imageIds": [{"imageTag": "v1"}]});
        wait_for("the last node to know the image", WAIT_TIMEOUT, || {
            cluster.aws(last).try_ecr("DescribeImages", &input).is_ok()
        });
    }
    (0..neighbour).chain([last]).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.node(last).folder().join("blobs")).unwrap();
    cluster.restart(last);
    let client = cluster.client(last);
    wait_for("an isolated node that is not ready", WAIT_TIMEOUT, || {
        let warnings = cluster.aws(last).flotilla("GetStatus", &json!({}))["warnings"].to_string();
        warnings.contains("isolated") && client.get("/readyz").text().contains("this node serves, but")
    });
    cluster.kill(neighbour);
    (cluster, client)
}

/// The fourth node has no vote, and waits for the silent voters.
#[test]
fn an_isolated_node_with_a_new_blob_disk_is_ready_only_while_no_neighbour_serves() {
    let (_cluster, last) = isolate_new_blob_disk(&["home", "home", "far", "far"], None);
    wait_for("the region's last node to be ready", WAIT_TIMEOUT, || is_ready(&last));
}

/// The layer is too large for the node. Its silent neighbour may merely be cut off, and would be replaced next.
#[test]
fn an_isolated_node_is_not_ready_while_a_silent_neighbour_has_the_blobs_that_it_lacks() {
    let (_cluster, last) = isolate_new_blob_disk(&["home", "dr", "dr"], Some(&Image::oci(914, &[3 * MIB])));
    wait_for("the node to miss its neighbour", WAIT_TIMEOUT, || {
        let answer = last.get("/readyz");
        assert_eq!(answer.status, 503, "a ready node lacks a pushed blob");
        answer.text().contains("a silent node may have")
    });
}

#[test]
fn an_isolated_node_that_is_alone_in_its_region_is_not_ready_without_its_blobs() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]));
    push::image(&push::root(&cluster, 0), OWN, "v1", &Image::oci(915, &[1000]));
    wait_for("a safe recovery region", WAIT_TIMEOUT, || is_recovery_safe(&cluster, 0) == Some(true));
    assert!(cluster.node_mut(1).terminate().success());
    cluster.kill(0);
    fs::remove_dir_all(cluster.node(1).folder().join("blobs")).unwrap();
    cluster.restart(1);
    wait_for("the node to miss its blobs", WAIT_TIMEOUT, || {
        let answer = cluster.client(1).get("/readyz");
        assert_eq!(answer.status, 503, "a ready node lacks a pushed blob");
        answer.text().contains("a silent node may have")
    });
}

#[test]
fn a_new_node_is_ready_beside_one_that_has_reached_its_storage_limit() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1));
    push::image(&push::root(&cluster, 0), OWN, "v1", &Image::oci(909, &[MIB; 4]));
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
    cluster.adopt(small);
    wait_for("a full node", WAIT_TIMEOUT, || warnings(&cluster).contains("node 'n2' has no room"));
    let token = cluster.token(&json!({}));
    let larger = cluster.newcomer(&token).1.start();
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&larger.client()));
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

#[test]
fn a_replacement_under_a_new_name_is_not_ready_while_a_dead_node_keeps_its_vote() {
    check_replacement_of_a_voter(start_accepting_pushes(Builder::new(crate::FLOTILLA, 3)), 2);
}

/// Recovery nodes vote after a promotion, as they do after the drain of all other nodes.
#[test]
fn a_replacement_is_not_ready_while_a_dead_recovery_node_keeps_its_vote() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr", "dr", "dr"]).start();
    for _ in 0..3 {
        let token = cluster.token(&json!({}));
        let recovery = cluster.newcomer(&token).1.start();
        cluster.adopt(recovery);
    }
    wait_for("active nodes", WAIT_TIMEOUT, || (1..4).all(|at| listed(&cluster, cluster.name(at))["state"] == "ACTIVE"));
    cluster.aws(0).flotilla("DrainNode", &json!({"node": "n1"}));
    let voter = wait_for_some("the recovery nodes to vote", WAIT_TIMEOUT, || {
        let followers = Vec::from_iter((1..4).filter(|at| listed(&cluster, cluster.name(*at))["role"] == "VOTER"));
        (followers.len() == 2 && listed(&cluster, "n1")["role"] == "LEARNER").then(|| followers[0])
    });
    check_replacement_of_a_voter(cluster, voter);
}

fn check_replacement_of_a_voter(mut cluster: Cluster, voter: usize) {
    cluster.kill(voter);
    let token = cluster.token(&json!({}));
    let (index, new) = cluster.newcomer(&token);
    let new = new.start();
    let client = new.client();
    wait_for("the new node to have its blobs", WAIT_TIMEOUT, || {
        listed(&cluster, cluster.name(index))["placedEpoch"].as_u64().is_some_and(|epoch| epoch > 0)
    });
    assert!(!is_ready(&client), "the loss of the next machine would end the majority");
    let removal = json!({"node": cluster.name(voter)});
    wait_for("the removal", WAIT_TIMEOUT, || cluster.aws(0).try_flotilla("RemoveNode", &removal).is_ok());
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&client));
}

#[test]
fn a_new_node_beside_a_dead_region_is_ready_only_when_another_voter_can_be_spared() {
    let builder = Builder::new(crate::FLOTILLA, 5).regions(&["home", "home", "home", "far", "far", "home"]);
    let mut cluster = builder.config("[raft]\nlost_after_seconds = 10").start();
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": OWN}));
    let token = cluster.token(&json!({}));
    [3, 4].into_iter().for_each(|node| cluster.kill(node));
    let new = cluster.newcomer(&token).1.start();
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&new.client()));
    cluster.kill(2);
    let policy = json!({"repositoryName": OWN, "imageTagMutability": "IMMUTABLE"});
    wait_for("a change", WAIT_TIMEOUT, || cluster.aws(0).try_ecr("PutImageTagMutability", &policy).is_ok());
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
