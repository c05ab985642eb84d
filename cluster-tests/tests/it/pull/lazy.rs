//! Tests lazy pulling: the end of a layer is served while the fill of the whole layer has not got there.

use cluster_tests::{
    Client, Content, Upstream,
    aws::Aws,
    upstream::{Fault, On, Times},
};

use super::basics::parse_multipart;
use crate::support::{
    cluster::cluster_with_hub,
    common::{APP, DOCKER_HUB, MIB, assert_complete, blob_path, create_rule, server_with_hub},
};

/// A host that is not built in, so it must send a whole blob to prove that it has it.
const ADDED_HOST: &str = "registry.example.com";

/// Reads ranges of a cold layer through each client, while the upstream holds back the body of the whole layer.
fn read_lazily(hub: &Upstream, clients: &[Client], repository: &str, seed: u64) {
    let layer = Content::seeded(seed, 4 * MIB);
    let (len, path) = (layer.len(), blob_path(repository, &layer));
    hub.put_blob("library/app", &layer);
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Once, Fault::HoldBody);
    for client in clients {
        let get = |range: &str| client.request("GET", &path, &[("Range", range)], b"");
        for (range, start) in [("bytes=-51", len - 51), ("bytes=4000000-", 4_000_000)] {
            let part = get(range);
            assert!(part.status == 206 && part.body == layer.range(start, len), "{range}: {}", part.status);
        }
        let parts = get("bytes=2000000-2000009,3000000-3000009");
        let boundary = parts.header("content-type").unwrap().split_once("boundary=").unwrap().1;
        let bodies: Vec<_> = parse_multipart(&parts.body, boundary).into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies, [2_000_000, 3_000_000].map(|start| layer.range(start, start + 10)));
    }
    assert!(hub.blob_bytes_sent(layer.digest()) < len, "the ranges must not wait for the whole layer");
    let requests = hub.requests();
    let footers = requests.iter().filter(|request| {
        request.path.ends_with(layer.digest()) && request.header("range") == Some("bytes=4194253-4194303")
    });
    assert_eq!(footers.count(), 1, "the nodes share one request: {requests:?}");
    hub.heal();
    assert_complete(&clients[0].fetch(&path, &[]), &layer);
}

#[test]
fn one_node_serves_the_end_of_a_layer_whose_download_is_stalled() {
    let hub = Upstream::start();
    let flotilla = server_with_hub(&hub).upstream(ADDED_HOST, &hub).start();
    create_rule(&Aws::root(&flotilla), "added", ADDED_HOST);
    read_lazily(&hub, &[flotilla.client()], APP, 1);
    read_lazily(&hub, &[flotilla.client()], "added/library/app", 2);
}

/// A blob has two owners, so one of the three nodes does not own it.
#[test]
fn every_node_of_three_serves_the_end_of_a_layer_whose_download_is_stalled() {
    let hub = Upstream::start();
    let allowed = format!("[rules]\nallowed_upstreams = [\"{ADDED_HOST}\"]");
    let cluster = cluster_with_hub(&hub, 3).upstream(ADDED_HOST, &hub).config(&allowed).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    create_rule(&cluster.aws(0), "added", ADDED_HOST);
    let clients = [0, 1, 2].map(|node| cluster.client(node));
    read_lazily(&hub, &clients, APP, 3);
    read_lazily(&hub, &clients, "added/library/app", 4);
}
