//! `flotilla dev --nodes 3` as a newcomer has it: several processes, one registry, and the first of them may go as soon as
//! it says that all are ready. With two regions, all nodes of the first one may go.

use std::{fs, process::Command, time::Duration};

use cluster_tests::{
    Client, Flotilla, Image, Upstream, aws::Aws, image::ACCEPT_ALL, process::Builder, wait_for, wait_for_some,
};
use serde_json::json;

use crate::support::{
    cluster::{recorded, served},
    common::{APP, MIB, SOON, before, pull},
    push,
};

/// As somebody with another terminal.
fn kill(dev: &Flotilla, node: &str) {
    let pid = fs::read_to_string(dev.folder().join(node).join("pid")).unwrap();
    assert!(Command::new("kill").args(["-9", pid.trim()]).status().unwrap().success());
}

#[test]
fn what_is_ready_outlives_its_first_node_and_takes_it_back() {
    let (first, second) = (Image::oci(671, &[4 * MIB]), Image::oci(672, &[MIB]));
    let mut hub = Upstream::start();
    hub.put("library/app", "v1", &first);
    hub.put("library/app", "v2", &second);
    let mut dev = before(&hub).arg("--nodes").arg("3").start();
    let nodes: Vec<Client> =
        dev.endpoint().split_whitespace().map(|url| Client::new(url).with("Accept", ACCEPT_ALL)).collect();
    assert_eq!(nodes.len(), 3, "{}", dev.endpoint());

    // The way from one to another, as an operator looks at it: first with the papers of a node, then without any.
    let file = |node: &str| dev.folder().join(node).join("flotilla.toml").display().to_string();
    let of_second = fs::read_to_string(file("n2")).unwrap();
    let (_, listens) = of_second.split_once("[peer]\nlisten = [\"").expect("its peer port");
    let second_peer = listens.split('"').next().unwrap();
    for (more, found) in [(&["--config", &file("n1")][..], "of this cluster"), (&[], "a node answers over UDP")] {
        let check = [&["peer", "check", second_peer][..], more].concat();
        let told = wait_for_some("a look at the way to the second node", SOON, || {
            let output = dev.command(&check).output().unwrap();
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        });
        assert!(told.contains(found), "{told}");
    }

    pull(&nodes[1], APP, "v1", &first);
    recorded(&nodes);
    kill(&dev, "n1");
    hub.off();
    served(&nodes[2], APP, "v1", &first);

    // What is new needs a leader, and there is one again.
    hub.on();
    wait_for("a pull of something new without the first node", SOON, || {
        nodes[1].get(&format!("/v2/{APP}/manifests/v2")).status == 200
    });
    served(&nodes[2], APP, "v2", &second);

    let folder = dev.folder().display().to_string();
    dev.run(&["dev", "--restart", "n1", "--data", &folder]);
    let client = nodes[0].clone().patient(Duration::from_secs(5));
    wait_for("the first node serves what it missed", SOON, || {
        client.try_request("GET", &format!("/v2/{APP}/manifests/v2"), &[], b"").is_ok_and(|answer| answer.status == 200)
    });

    // A node without its folder is another one in the same cluster, be it the one that founded it.
    assert!(dev.terminate().success());
    fs::remove_dir_all(dev.folder().join("n1")).unwrap();
    dev.start_again();
    hub.off();
    served(&nodes[0], APP, "v1", &first);
}

/// What `docs/disaster-recovery.md` has a newcomer try, with two nodes less. Other than with `serve`, a node that begins anew is
/// still a child of the process that he started, and the first one is told to found a cluster at each start.
#[test]
fn a_region_is_lost_and_the_other_one_goes_on() {
    const HOME: &str = "us-east-1";
    const FAR: &str = "eu-west-1";
    const OWN: &str = "team/app";
    let regions = format!("{HOME},{FAR}");
    let dev = Builder::new(crate::FLOTILLA).arg("--nodes").arg("4").arg("--regions").arg(&regions).start();
    let root = Aws::root(&dev);
    let clients = dev.endpoint().split(' ').map(|url| Client::new(url).with("Accept", ACCEPT_ALL));
    let nodes: Vec<Client> = clients.map(|client| push::signed_in(client, &root)).collect();
    let [early, late] = [673, 674].map(|seed| Image::oci(seed, &[MIB]));

    root.ecr("CreateRepository", &json!({"repositoryName": OWN}));
    let destination = json!({"region": FAR, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    root.ecr("PutReplicationConfiguration", &rules);
    push::image(&nodes[0], OWN, "v1", &early);
    let told = |operation: &str, list: &str| {
        let told = root.try_flotilla(operation, &json!({})).unwrap_or_default();
        told[list].as_array().cloned().unwrap_or_default()
    };
    wait_for("the other region to have everything", SOON, || {
        let regions = told("GetRecoveryStatus", "regions");
        regions.iter().any(|region| region["region"] == FAR && region["safe"] == true)
    });
    // Else the other region would go on by itself.
    wait_for("two of three votes in the first region", SOON, || {
        let listed = told("ListNodes", "nodes");
        let votes = listed.iter().filter(|node| node["role"] == "LEADER" || node["role"] == "VOTER");
        votes.filter(|node| node["region"] == HOME).count() == 2
    });

    ["n1", "n3"].into_iter().for_each(|node| kill(&dev, node));
    served(&nodes[1], OWN, "v1", &early);
    // Whoever has the longer log may; for some seconds the others count as away only.
    let goes_on = |(name, _): &(&str, usize)| {
        let folder = dev.folder().join(name).display().to_string();
        let promoted = dev.command(&["dr", "promote", "--yes", "--data", &folder]).output();
        promoted.expect("the binary runs").status.success()
    };
    let left = [("n2", 1), ("n4", 3)];
    let (_, first) = wait_for_some("one of them to go on", SOON, || left.into_iter().find(goes_on));
    served(&nodes[first], OWN, "v1", &early);
    push::image(&nodes[first], OWN, "v2", &late);

    let folder = dev.folder().display().to_string();
    dev.run(&["dev", "--restart", "n1", "--data", &folder]);
    // The others tell it every 15 s, and it begins anew.
    wait_for("the first node to be where the other one went on", 2 * SOON, || {
        let status = root.try_flotilla("GetStatus", &json!({})).unwrap_or_default();
        status["ready"] == true && status["cluster"]["clusterEpoch"] == 2
    });
    served(&nodes[0], OWN, "v2", &late);
}
