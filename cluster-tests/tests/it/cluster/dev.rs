//! Tests `flotilla dev --nodes N`, which runs a cluster of several processes. Once it reports ready, the cluster must
//! survive the loss of its first node. With two regions, it must survive the loss of the whole first region.

use std::{fs, process::Command, time::Duration};

use cluster_tests::{
    Client, Flotilla, Image, Upstream, aws::Aws, image::ACCEPT_ALL, process::Builder, wait_for, wait_for_some,
};
use serde_json::json;

use crate::support::{
    cluster::{assert_served, wait_until_recorded},
    common::{APP, MIB, WAIT_TIMEOUT, pull, server_with_hub},
    push,
};

/// Kills a node by the process id in its `pid` file, as a user would from another terminal.
fn kill(dev: &Flotilla, node: &str) {
    let pid = fs::read_to_string(dev.folder().join(node).join("pid")).unwrap();
    assert!(Command::new("kill").args(["-9", pid.trim()]).status().unwrap().success());
}

#[test]
fn a_dev_cluster_survives_losing_its_first_node_and_readmits_it() {
    let (first, second) = (Image::oci(671, &[4 * MIB]), Image::oci(672, &[MIB]));
    let mut hub = Upstream::start();
    hub.put("library/app", "v1", &first);
    hub.put("library/app", "v2", &second);
    let mut dev = server_with_hub(&hub).arg("--nodes").arg("3").start();
    let nodes: Vec<Client> =
        dev.endpoint().split_whitespace().map(|url| Client::new(url).with("Accept", ACCEPT_ALL)).collect();
    assert_eq!(nodes.len(), 3, "{}", dev.endpoint());

    // Run `peer check` against the second node, first with the first node's credentials and then without any.
    let file = |node: &str| dev.folder().join(node).join("flotilla.toml").display().to_string();
    let of_second = fs::read_to_string(file("n2")).unwrap();
    let (_, listens) = of_second.split_once("[peer]\nlisten = [\"").expect("its peer port");
    let second_peer = listens.split('"').next().unwrap();
    for (more, found) in [(&["--config", &file("n1")][..], "of this cluster"), (&[], "a node answers over UDP")] {
        let check = [&["peer", "check", second_peer][..], more].concat();
        let response = wait_for_some("a look at the way to the second node", WAIT_TIMEOUT, || {
            let output = dev.command(&check).output().unwrap();
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        });
        assert!(response.contains(found), "{response}");
    }

    pull(&nodes[1], APP, "v1", &first);
    wait_until_recorded(&nodes);
    kill(&dev, "n1");
    hub.off();
    assert_served(&nodes[2], APP, "v1", &first);

    // Importing a new tag needs a leader, so this shows that the remaining nodes have one.
    hub.on();
    wait_for("a pull of something new without the first node", WAIT_TIMEOUT, || {
        nodes[1].get(&format!("/v2/{APP}/manifests/v2")).status == 200
    });
    assert_served(&nodes[2], APP, "v2", &second);

    let folder = dev.folder().display().to_string();
    let restart = dev.command(&["dev", "--restart", "n1", "--data", &folder, "--max-bytes", "1GiB"]).output().unwrap();
    let says = String::from_utf8_lossy(&restart.stderr);
    assert!(restart.status.success() && says.contains("--restart ignores --max-bytes"), "{restart:?}");
    let client = nodes[0].clone().with_timeout(Duration::from_secs(5));
    wait_for("the first node serves what it missed", WAIT_TIMEOUT, || {
        client.try_request("GET", &format!("/v2/{APP}/manifests/v2"), &[], b"").is_ok_and(|answer| answer.status == 200)
    });

    // A node whose folder was deleted joins the same cluster as a new node, even if it was the founder.
    assert!(dev.terminate().success());
    fs::remove_dir_all(dev.folder().join("n1")).unwrap();
    dev.start_again();
    hub.off();
    assert_served(&nodes[0], APP, "v1", &first);
}

/// Follows the tutorial in `docs/disaster-recovery.md`, with two fewer nodes. `dev` differs from `serve` in two ways
/// that matter here: a node that restarts itself remains a child of the `dev` process, and the first node is told to
/// create a cluster at every start.
#[test]
fn a_dev_cluster_recovers_from_a_lost_region_by_promotion() {
    const HOME: &str = "us-east-1";
    const REMOTE: &str = "eu-west-1";
    const OWN: &str = "team/app";
    let regions = format!("{HOME},{REMOTE}");
    let dev = Builder::new(crate::FLOTILLA).arg("--nodes").arg("4").arg("--regions").arg(&regions).start();
    let root = Aws::root(&dev);
    let clients = dev.endpoint().split(' ').map(|url| Client::new(url).with("Accept", ACCEPT_ALL));
    let nodes: Vec<Client> = clients.map(|client| push::signed_in(client, &root)).collect();
    let [early, late] = [673, 674].map(|seed| Image::oci(seed, &[MIB]));

    root.ecr("CreateRepository", &json!({"repositoryName": OWN}));
    let destination = json!({"region": REMOTE, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    root.ecr("PutReplicationConfiguration", &rules);
    push::image(&nodes[0], OWN, "v1", &early);
    let response = |operation: &str, list: &str| {
        let response = root.try_flotilla(operation, &json!({})).unwrap_or_default();
        response[list].as_array().cloned().unwrap_or_default()
    };
    wait_for("the other region to have everything", WAIT_TIMEOUT, || {
        let regions = response("GetRecoveryStatus", "regions");
        regions.iter().any(|region| region["region"] == REMOTE && region["safe"] == true)
    });
    // The first region must have the majority. Otherwise the second region would continue without a promotion.
    wait_for("two of three votes in the first region", WAIT_TIMEOUT, || {
        let listed = response("ListNodes", "nodes");
        let votes = listed.iter().filter(|node| node["role"] == "LEADER" || node["role"] == "VOTER");
        votes.filter(|node| node["region"] == HOME).count() == 2
    });

    ["n1", "n3"].into_iter().for_each(|node| kill(&dev, node));
    assert_served(&nodes[1], OWN, "v1", &early);
    // Only the node with the longest log can be promoted, so try both. Retry, because promotion is refused for a few
    // seconds after the other nodes die.
    let try_promote = |(name, _): &(&str, usize)| {
        let folder = dev.folder().join(name).display().to_string();
        let promoted = dev.command(&["dr", "promote", "--yes", "--data", &folder]).output();
        promoted.expect("the binary runs").status.success()
    };
    let survivors = [("n2", 1), ("n4", 3)];
    let (_, first) = wait_for_some("one of them to go on", WAIT_TIMEOUT, || survivors.into_iter().find(try_promote));
    assert_served(&nodes[first], OWN, "v1", &early);
    push::image(&nodes[first], OWN, "v2", &late);

    let folder = dev.folder().display().to_string();
    dev.run(&["dev", "--restart", "n1", "--data", &folder]);
    // The leader notifies lost nodes of the promotion every 15 s. The node then rejoins under a new id.
    wait_for("the first node to be where the other one went on", 2 * WAIT_TIMEOUT, || {
        let status = root.try_flotilla("GetStatus", &json!({})).unwrap_or_default();
        status["ready"] == true && status["cluster"]["clusterEpoch"] == 2
    });
    assert_served(&nodes[0], OWN, "v2", &late);
}
