//! Tests a disk that is too full for the Raft log for a while.

use std::fs;

use cluster_tests::{Upstream, wait_for};
use serde_json::json;

use crate::{
    node::full_disk::Tmpfs,
    support::{cluster::cluster_with_hub, common::WAIT_TIMEOUT},
};

#[test]
fn a_node_whose_disk_was_full_catches_up_by_itself() {
    let Some(disk) = Tmpfs::mount("64m") else { return };
    let cluster = cluster_with_hub(&Upstream::start(), 3).data(2, &disk.path().join("data")).start();
    // A new node answers 503 at first, too.
    wait_for("the node to settle in", WAIT_TIMEOUT, || cluster.client(2).get("/readyz").status == 200);
    let ballast = disk.path().join("ballast");
    fs::write(&ballast, vec![0; 64 << 20]).expect_err("the disk must become full");
    let mut count = 0;
    wait_for("the node to say that it is not ready", WAIT_TIMEOUT, || {
        count += 1;
        cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": format!("own/r{count}")}));
        cluster.client(2).get("/readyz").status == 503
    });
    fs::remove_file(&ballast).expect("the ballast");
    let restarted = || cluster.node(2).log().iter().filter(|line| line.contains("serving")).count() > 1;
    wait_for("the node to restart", WAIT_TIMEOUT, restarted);
    wait_for("the node to be ready", WAIT_TIMEOUT, || cluster.client(2).get("/readyz").status == 200);
    cluster.aws(2).ecr("DeleteRepository", &json!({"repositoryName": format!("own/r{count}")}));
}
