//! `bench regions`: two regions of two nodes with 200 Mbit/s and a round trip of 80 ms between them. All of it shares the
//! machine, the network too: what is measured is how much of the link is used, not how fast the machine is.

mod lag;
mod lossy;
mod promotion;
mod pulls;
mod replication;
mod writes;

use std::{path::Path, time::Duration};

use cluster_tests::{Cluster, Image, aws::Aws, cluster::Builder, shaper::Link, wait_for};
use serde_json::json;

use crate::{
    Case,
    access::basic,
    push::{REPOSITORY, Sender},
};

pub const CASES: &[(&str, Case)] = &[
    ("writes", writes::from_afar),
    ("once", pulls::once),
    ("pull", pulls::first),
    ("replication", replication::with_a_delay),
    ("kernel", replication::through_the_kernel),
    ("lossy", lossy::replication),
    ("lag", lag::under_load),
    ("promotion", promotion::after_a_loss),
];

const HOME: &str = "us-east-1";
const FAR: &str = "eu-west-1";
/// Nodes of these regions.
const AT_HOME: usize = 0;
const FAR_AWAY: usize = 1;

const BITS_PER_SECOND: u64 = 200_000_000;
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// As much as is under way in a round trip: a router with less would be what is measured.
const QUEUE_BYTES: u64 = 2 << 20;
const LAYER_BYTES: u64 = 256 << 20;

/// With nothing between them yet.
fn two_regions(flotilla: &Path) -> Builder {
    two_regions_of(flotilla, 4)
}

fn two_regions_of(flotilla: &Path, nodes: usize) -> Builder {
    let config = "[raft]\nprofile = \"wan\"\n[repair]\nbytes_per_second = 1073741824";
    Builder::new(flotilla, nodes).regions(&[HOME, FAR]).config(config)
}

fn shaped(flotilla: &Path) -> Builder {
    two_regions(flotilla).shaped(9)
}

/// Between the regions, from now on.
fn link(cluster: &Cluster, bits_per_second: u64) {
    let link = Link::delayed(ROUND_TRIP / 2).bits_per_second(bits_per_second);
    cluster.link_regions(Link { queue_bytes: QUEUE_BYTES, ..link });
}

/// With a link of that rate, and a repository for what is pushed.
fn linked(flotilla: &Path, bits_per_second: u64) -> Cluster {
    let cluster = shaped(flotilla).start();
    create_repository(&cluster);
    link(&cluster, bits_per_second);
    cluster
}

fn create_repository(cluster: &Cluster) {
    cluster.aws(AT_HOME).ecr("CreateRepository", &json!({"repositoryName": REPOSITORY}));
}

fn sender(root: &Aws) -> Sender {
    let sender = Sender::new(&root.client, Some(basic(&root.access_key_id, &root.secret)));
    sender.expect("a node that listens")
}

fn push(root: &Aws, tag: &str, image: &Image) {
    sender(root).image(tag, image).expect("a push that is taken");
}

/// Whatever is pushed from now on is to be in the far region, too.
fn replicate_all(cluster: &Cluster) {
    let destination = json!({"region": FAR, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    cluster.aws(AT_HOME).ecr("PutReplicationConfiguration", &rules);
}

fn wait_until_replicated(cluster: &Cluster, tag: &str) {
    let (home, asked) = (cluster.aws(AT_HOME), json!({"repositoryName": REPOSITORY, "imageId": {"imageTag": tag}}));
    wait_for("the image to be replicated", Duration::from_secs(600), || {
        home.ecr("DescribeImageReplicationStatus", &asked)["replicationStatuses"][0]["status"] == "COMPLETE"
    });
}
