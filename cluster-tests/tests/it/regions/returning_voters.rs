//! Tests that two intact voters of three are a majority, whatever has changed while one of them was away.

use std::{fs, thread, time::Duration};

use cluster_tests::{Cluster, clients::required, cluster::Builder, ports, shaper::Link, wait_for};
use serde_json::{Value, json};

use crate::{
    cluster::admission::copy,
    support::{
        common::{WAIT_TIMEOUT, find_faketime},
        runbook::run_on_node,
    },
};

/// Runs a command through the node's admin socket, which needs no signature and so no right clock.
fn admin(cluster: &Cluster, node: usize, line: &str) -> Option<Value> {
    let output = run_on_node(cluster, node, &format!("flotilla admin --data /var/lib/flotilla {line} --json")).ok()?;
    serde_json::from_str(&output).ok()
}

fn wait_for_majority(cluster: &Cluster, node: usize) {
    wait_for("a change to be committed", WAIT_TIMEOUT, || admin(cluster, node, "token create").is_some());
}

fn nodes(cluster: &Cluster, asked: usize) -> Vec<Value> {
    admin(cluster, asked, "status").and_then(|status| status["nodes"].as_array().cloned()).unwrap_or_default()
}

#[test]
fn a_voter_that_missed_a_rotation_votes_with_one_that_joined_meanwhile() {
    let mut cluster = Builder::new(crate::FLOTILLA, 3).start();
    cluster.kill(2);
    wait_for_majority(&cluster, 0);
    cluster.node(0).run(&["ca", "rotate"]);
    let token = cluster.token(&json!({}));
    let (new, newcomer) = cluster.newcomer(&token);
    cluster.adopt(newcomer.start());
    let has = |name: &str, key: &str, values: &[&str]| {
        nodes(&cluster, 0).iter().any(|node| node["nodeName"] == name && values.iter().any(|value| node[key] == *value))
    };
    wait_for("the new node to be active", WAIT_TIMEOUT, || has("n4", "state", &["ACTIVE"]));
    wait_for("a drain", WAIT_TIMEOUT, || admin(&cluster, 0, "node drain n2").is_some());
    wait_for("the vote to move", WAIT_TIMEOUT, || {
        has("n4", "role", &["VOTER", "LEADER"]) && has("n2", "role", &["LEARNER"])
    });
    wait_for_majority(&cluster, new);

    [0, 1].into_iter().for_each(|node| cluster.kill(node));
    cluster.restart(2);
    wait_for_majority(&cluster, new);
    wait_for_majority(&cluster, 2);
}

#[test]
fn voters_with_expired_certificates_elect_a_leader_although_one_has_moved() {
    let Some(faketime) = required(find_faketime(), "libfaketime") else { return };
    let mut cluster = Builder::new(crate::FLOTILLA, 3).start();
    let expiry = |cluster: &Cluster, name: &str| {
        nodes(cluster, 0).iter().find(|node| node["nodeName"] == name)?["certificateExpiresAt"].as_f64()
    };
    let before = ["n1", "n3"].map(|name| (name, expiry(&cluster, name).unwrap()));
    cluster.kill(2);
    // With its shorter log, the node that moves cannot win an election.
    wait_for_majority(&cluster, 0);
    [0, 1].into_iter().for_each(|node| cluster.kill(node));

    let moved = ports::free().to_string();
    for name in ["FLOTILLA_PEER_LISTEN", "FLOTILLA_PEER_ADVERTISE"] {
        cluster.node_mut(2).set_env(name, &moved);
    }
    for node in [0, 2] {
        let clock = [("LD_PRELOAD", faketime.to_str().unwrap()), ("FAKETIME", "+100d")];
        let options = ["NO_FAKE_STAT", "FAKETIME_DONT_FAKE_MONOTONIC", "FAKETIME_DISABLE_SHM"].map(|name| (name, "1"));
        clock.iter().chain(&options).for_each(|(name, value)| cluster.node_mut(node).set_env(name, value));
        cluster.restart(node);
    }
    wait_for_majority(&cluster, 0);
    for (name, before) in before {
        wait_for("the new certificate to be recorded", WAIT_TIMEOUT, || expiry(&cluster, name) > Some(before));
    }
}

/// While a machine is suspended, its clock goes on, but its timers do not.
#[test]
fn a_node_renews_a_certificate_that_expired_while_it_was_suspended() {
    let Some(faketime) = required(find_faketime(), "libfaketime") else { return };
    let (mut cluster, clock) = (Builder::new(crate::FLOTILLA, 1).start(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&clock, "+0").unwrap();
    let flags = ["NO_FAKE_STAT", "FAKETIME_CACHE_DURATION", "FAKETIME_DONT_FAKE_MONOTONIC", "FAKETIME_DISABLE_SHM"];
    flags.iter().for_each(|name| cluster.node_mut(0).set_env(name, "1"));
    cluster.node_mut(0).set_env("LD_PRELOAD", faketime.to_str().unwrap());
    cluster.node_mut(0).set_env("FAKETIME_TIMESTAMP_FILE", clock.path().to_str().unwrap());
    cluster.kill(0);
    cluster.restart(0);
    wait_for_majority(&cluster, 0);
    let expiry = || nodes(&cluster, 0).first()?["certificateExpiresAt"].as_f64();
    let before = expiry().unwrap();
    fs::write(&clock, "+100d").unwrap();
    wait_for("a new certificate", WAIT_TIMEOUT, || expiry() > Some(before));
}

#[test]
fn a_rolled_back_voter_votes_again_if_the_leader_dies_before_it_has_given_it_a_new_id() {
    let (mut cluster, earlier) = (Builder::new(crate::FLOTILLA, 3).shaped(931).start(), tempfile::tempdir().unwrap());
    let leader = cluster.leader(0);
    let (intact, rolled_back) = ((leader + 1) % 3, (leader + 2) % 3);
    let (folder, earlier) = (cluster.node(rolled_back).folder().to_owned(), earlier.path().join("data"));
    cluster.freeze(rolled_back);
    copy(&folder, &earlier);
    cluster.thaw(rolled_back);
    wait_for_majority(&cluster, rolled_back);
    // A position counts once it is 20 s old, which no node exposes.
    thread::sleep(Duration::from_secs(23));
    cluster.kill(rolled_back);
    fs::remove_dir_all(&folder).unwrap();
    copy(&earlier, &folder);
    // The request for a new id takes several round trips, which leaves time to kill the leader.
    for other in [leader, intact] {
        cluster.shaper().set(cluster.link(rolled_back), cluster.link(other), Link::delayed(Duration::from_millis(200)));
    }
    let mut node = Killed(cluster.spawn_again(rolled_back));
    let is_refusal = |line: &String| line.contains("shorter log than it had acknowledged");
    wait_for("the refusal", WAIT_TIMEOUT, || cluster.node(intact).log().iter().any(is_refusal));
    cluster.kill(leader);
    cluster.shaper().set_all(Link::PERFECT);
    wait_for_majority(&cluster, intact);
    assert!(node.0.try_wait().unwrap().is_none());
}

pub(super) struct Killed(pub(super) std::process::Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
