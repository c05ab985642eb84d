//! `bench regions`: two regions of two nodes each, joined by a 200 Mbit/s link with an 80 ms round trip. The nodes and
//! the emulated link all run on this machine. The results show how well the link is used, not how fast the machine is.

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
    push::{Pusher, REPOSITORY},
};

pub const CASES: &[(&str, Case)] = &[
    ("writes", writes::from_far_region),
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
/// The index of a node in the home region. `FAR_NODE` is one in the far region.
const HOME_NODE: usize = 0;
const FAR_NODE: usize = 1;

const BITS_PER_SECOND: u64 = 200_000_000;
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The link's queue size, about one bandwidth-delay product. A smaller queue would itself limit the throughput.
const QUEUE_BYTES: u64 = 2 << 20;
const LAYER_BYTES: u64 = 256 << 20;

/// Returns a builder for four nodes in two regions, without link emulation.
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

/// Sets the rate and the delay of the link between the regions.
fn link(cluster: &Cluster, bits_per_second: u64) {
    let link = Link::delayed(ROUND_TRIP / 2).bits_per_second(bits_per_second);
    cluster.link_regions(Link { queue_bytes: QUEUE_BYTES, ..link });
}

/// Starts a two-region cluster with a link of the given rate, and creates the repository for pushes.
fn start_with_link(flotilla: &Path, bits_per_second: u64) -> Cluster {
    let cluster = shaped(flotilla).start();
    create_repository(&cluster);
    link(&cluster, bits_per_second);
    cluster
}

fn create_repository(cluster: &Cluster) {
    cluster.aws(HOME_NODE).ecr("CreateRepository", &json!({"repositoryName": REPOSITORY}));
}

fn sender(root: &Aws) -> Pusher {
    let sender = Pusher::new(&root.client, Some(basic(&root.access_key_id, &root.secret)));
    sender.expect("a node that listens")
}

fn push(root: &Aws, tag: &str, image: &Image) {
    sender(root).image(tag, image).expect("a push that is taken");
}

/// Adds a rule that replicates all later pushes to the far region.
fn replicate_all(cluster: &Cluster) {
    let destination = json!({"region": FAR, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    cluster.aws(HOME_NODE).ecr("PutReplicationConfiguration", &rules);
}

fn wait_until_replicated(cluster: &Cluster, tag: &str) {
    let (home, asked) = (cluster.aws(HOME_NODE), json!({"repositoryName": REPOSITORY, "imageId": {"imageTag": tag}}));
    wait_for("the image to be replicated", Duration::from_secs(600), || {
        home.ecr("DescribeImageReplicationStatus", &asked)["replicationStatuses"][0]["status"] == "COMPLETE"
    });
}
