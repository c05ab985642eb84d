//! `bench cluster`: measures the overhead of several nodes compared with one. The nodes, the clients and the upstream
//! all run on this machine.

pub mod filling;
pub mod growth;
mod losses;
mod reads;
mod writes;

use std::path::Path;

use cluster_tests::{Cluster, Image, Upstream, cluster::Builder};
use serde_json::json;

use crate::Case;

/// The upstream host of the `docker-hub` rule.
pub const DOCKER_HUB: &str = "registry-1.docker.io";
const REPOSITORY: &str = "docker-hub/library/app";
/// Disables the rate limit for anonymous clients, because all the load comes from one address.
const UNLIMITED: &str = "[limits.anonymous]\nmisses_per_minute = \"unlimited\"";

pub const CASES: &[(&str, Case)] = &[
    ("blobs", reads::blobs),
    ("ethernet", reads::ethernet),
    ("manifests", reads::manifests),
    ("repositories", writes::repositories),
    ("leader", losses::leader),
    ("memory", reads::memory),
];

/// Starts a three-node cluster whose upstream has `image`.
fn start_three_nodes(flotilla: &Path, image: &Image) -> (Upstream, Cluster) {
    start_nodes(flotilla, image, 3)
}

/// Starts a cluster of `nodes` nodes whose upstream has `image`.
pub fn start_nodes(flotilla: &Path, image: &Image, nodes: usize) -> (Upstream, Cluster) {
    start_with_hub(Builder::new(flotilla, nodes), image)
}

/// Starts an upstream that has `image`, and the cluster of `builder` with a cache rule for that upstream.
pub fn start_with_hub(builder: Builder, image: &Image) -> (Upstream, Cluster) {
    let hub = Upstream::start();
    hub.put("library/app", "v1", image);
    let cluster = builder.upstream(DOCKER_HUB, &hub).config(UNLIMITED).start();
    let rule = json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": DOCKER_HUB});
    cluster.aws(0).ecr("CreatePullThroughCacheRule", &rule);
    (hub, cluster)
}
