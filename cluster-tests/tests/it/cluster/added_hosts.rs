//! Tests operator-added hosts. Each blob needs one proof for the whole cluster.

use cluster_tests::{
    Cluster, Content, Image, Upstream,
    http::Connection,
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::support::{
    cluster::{allowed_refetches, assert_sent_once, cluster_with_hub, wait_until_all_recorded},
    common::{
        APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, assert_incomplete, blob_path, create_rule, manifest_path,
        pull,
    },
};

const ADDED: &str = "registry.example";

fn cluster_of(hub: &Upstream, added: &Upstream) -> Cluster {
    let config = format!("[rules]\nallowed_upstreams = [\"{ADDED}\"]\n[upstream]\nhead_timeout_seconds = 120");
    let cluster = cluster_with_hub(hub, 3).upstream(ADDED, added).config(&config).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    create_rule(&cluster.aws(0), "added", ADDED);
    cluster
}

/// Fetches the blob with nine clients on three nodes. The upstream holds back its response until two nodes are waiting
/// for the third node's fetch.
fn fetch_from_all_nodes(cluster: &Cluster, upstream: &Upstream, repository: &str, blob: &Content) {
    let refused = |node: usize| cluster.node(node).metrics().sum("flotilla_lease_claims_total", &["result=\"held\""]);
    let before = [0, 1, 2].map(refused);
    upstream.fault(On::blob(blob.digest()).by("GET"), Times::Always, Fault::HoldHead);
    std::thread::scope(|scope| {
        for number in 0..9 {
            let client = cluster.client(number % 3);
            scope.spawn(move || assert_complete(&client.fetch(&blob_path(repository, blob), &[]), blob));
        }
        wait_for("two nodes to wait for the third", WAIT_TIMEOUT, || {
            (0..3).filter(|node| refused(*node) > before[*node]).count() >= 2
        });
        upstream.heal();
    });
    wait_until_all_recorded(cluster);
}

/// Requests a blob and returns the connection as soon as the headers of a 200 response arrive.
fn begin(cluster: &Cluster, node: usize, repository: &str, blob: &Content) -> Connection {
    let mut connection = cluster.client(node).connect().unwrap();
    assert_eq!(connection.send("GET", &blob_path(repository, blob), &[], b"").unwrap().status, 200);
    connection
}

/// Reads all response bodies concurrently. Returns for each whether it matched the blob.
fn finish(connections: Vec<Connection>, blob: &Content) -> Vec<bool> {
    let read = |mut connection: Connection| {
        let (mut body, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
        while let Ok(len @ 1..) = connection.read_body(&mut buffer) {
            body.extend_from_slice(&buffer[..len]);
        }
        body == blob.bytes()
    };
    std::thread::scope(|scope| {
        let readers: Vec<_> = connections.into_iter().map(|connection| scope.spawn(move || read(connection))).collect();
        readers.into_iter().map(|reader| reader.join().unwrap()).collect()
    })
}

#[test]
fn an_added_host_sends_each_blob_once() {
    let (hub, added) = (Upstream::start(), Upstream::start());
    let (cold, shared) = (Image::oci(6100, &[4 * MIB]), Image::oci(6101, &[MIB]));
    added.put("team/app", "v1", &cold);
    added.put("team/tool", "v1", &cold);
    added.put("team/base", "v1", &shared);
    hub.put("library/app", "latest", &shared);
    let cluster = cluster_of(&hub, &added);

    fetch_from_all_nodes(&cluster, &added, "added/team/app", &cold.layers()[0]);
    assert_sent_once(&added, &cluster, &cold.layers()[0]);

    // For another repository on the same host, the host only has to confirm the blob, without sending it again.
    (0..3).for_each(|node| pull(&cluster.client(node), "added/team/tool", "v1", &cold));
    assert_sent_once(&added, &cluster, &cold.layers()[0]);

    // The added host must send a layer even if every node already has it from Docker Hub, but only once.
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &shared));
    wait_until_all_recorded(&cluster);
    fetch_from_all_nodes(&cluster, &added, "added/team/base", &shared.layers()[0]);
    assert_sent_once(&added, &cluster, &shared.layers()[0]);
}

#[test]
fn a_cached_blob_is_not_served_for_an_added_host_that_cannot_send_it() {
    let (hub, added) = (Upstream::start(), Upstream::start());
    let (image, own) = (Image::oci(6110, &[MIB]), Image::oci(6111, &[1000]));
    let layer = &image.layers()[0];
    hub.put("library/app", "latest", &image);
    added.put("team/app", "v1", &image);
    added.put("team/own", "v1", &own);
    added.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::WrongBytes);
    let cluster = cluster_of(&hub, &added);
    let assert_not_served = |repository: &str, blob: &Content| {
        std::thread::scope(|scope| {
            for client in (0..3).map(|node| cluster.client(node)) {
                scope.spawn(move || assert_incomplete(&client.fetch(&blob_path(repository, blob), &[]), blob));
            }
        });
    };
    pull(&cluster.client(0), APP, "latest", &image);
    assert_not_served("added/team/app", layer);

    // The host has sent this layer for `team/own`, but denies that `team/app` has it.
    pull(&cluster.client(0), "added/team/own", "v1", &own);
    wait_until_all_recorded(&cluster);
    assert_not_served("added/team/app", &own.layers()[0]);
}

#[test]
fn repositories_that_share_a_new_layer_follow_one_download() {
    let (hub, added) = (Upstream::start(), Upstream::start());
    let image = Image::oci(6120, &[2 * MIB]);
    let (layer, names) = (&image.layers()[0], ["team/a", "team/b", "team/c"]);
    names.iter().for_each(|name| added.put(name, "v1", &image));
    added.put("team/other", "v1", &Image::oci(6121, &[1000]));
    added.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::HoldBody);
    let cluster = cluster_of(&hub, &added);

    let ask = |number: usize| begin(&cluster, number % 3, &format!("added/{}", names[number / 3]), layer);
    let connections: Vec<_> = (0..9).map(ask).collect();
    let denied = cluster.client(1).fetch(&blob_path("added/team/other", layer), &[]);
    assert_eq!(denied.status, 404, "the host says that this repository does not have the layer");
    added.heal();
    assert_eq!(finish(connections, layer), [true; 9]);
    let downloads = added.requests().into_iter().filter(|request| request.sent_bytes > 1000).count();
    assert!(downloads <= 1 + allowed_refetches(&cluster), "{:?}", added.requests());
    assert_eq!(
        cluster.sum("flotilla_pulls_total", &["result=\"passthrough\""]),
        0.0,
        "every pull must follow the fill"
    );
}

/// Returns an added host that offers `image`, and a cluster in which every node has already cached that image from
/// Docker Hub.
fn cluster_with_image_from_docker_hub(image: &Image) -> (Upstream, Cluster) {
    let (hub, added) = (Upstream::start(), Upstream::start());
    hub.put("library/app", "latest", image);
    added.put("team/app", "v1", image);
    let cluster = cluster_of(&hub, &added);
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", image));
    wait_until_all_recorded(&cluster);
    (added, cluster)
}

#[test]
fn clients_get_response_headers_while_the_host_proves_a_stored_layer() {
    let image = Image::oci(6130, &[2 * MIB]);
    let (layer, (added, cluster)) = (&image.layers()[0], cluster_with_image_from_docker_hub(&image));
    added.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::HoldBody);
    let connections = std::thread::scope(|scope| {
        let cluster = &cluster;
        let ask = |number: usize| scope.spawn(move || begin(cluster, number % 3, "added/team/app", layer));
        let clients: Vec<_> = (0..9).map(ask).collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    added.heal();
    assert_eq!(finish(connections, layer), [true; 9]);
    assert_sent_once(&added, &cluster, layer);
}

#[test]
fn a_waiting_client_gets_no_stored_layer_after_a_false_proof() {
    let image = Image::oci(6140, &[2 * MIB]);
    let (layer, (added, cluster)) = (&image.layers()[0], cluster_with_image_from_docker_hub(&image));
    added.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::WrongBytesLater);
    let connections = [0, 1].map(|node| begin(&cluster, node, "added/team/app", layer));
    added.heal();
    added.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::WrongBytes);
    assert_eq!(finish(connections.into(), layer), [false; 2]);
}

#[test]
fn the_owners_share_the_downloads_of_an_image() {
    let (hub, added) = (Upstream::start(), Upstream::start());
    let image = Image::oci(6150, &[1000; 24]);
    added.put("team/app", "v1", &image);
    added.fault(On::blobs(), Times::Always, Fault::HoldHead);
    let cluster = cluster_of(&hub, &added);
    assert_eq!(cluster.client(0).get(&manifest_path("added/team/app", "v1")).status, 200);
    // A single node runs at most five prefetches at a time, so a sixth download shows that several nodes take part.
    wait_for("more downloads than one node may make", WAIT_TIMEOUT, || {
        image.blobs.iter().filter(|blob| added.blob_gets(blob.digest()) > 0).count() > 5
    });
    added.heal();
    pull(&cluster.client(0), "added/team/app", "v1", &image);
    image.blobs.iter().for_each(|blob| assert_sent_once(&added, &cluster, blob));
}

#[test]
fn another_repository_takes_over_the_fill_of_a_node_that_died() {
    let (hub, added) = (Upstream::start(), Upstream::start());
    let image = Image::oci(6160, &[2 * MIB]);
    let layer = &image.layers()[0];
    ["team/a", "team/b"].iter().for_each(|name| added.put(name, "v1", &image));
    added.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::HoldBody);
    let mut cluster = cluster_of(&hub, &added);
    let _first = begin(&cluster, 2, "added/team/a", layer);
    let mut connections = vec![begin(&cluster, 1, "added/team/b", layer)];
    cluster.kill(2);
    // The dead node's lease expires at some point. New clients must get response headers both before and after that.
    let granted = || cluster.node(1).metrics().sum("flotilla_lease_claims_total", &["result=\"granted\""]);
    let before = granted().unwrap_or(0.0);
    wait_for("the lease to pass to this node", WAIT_TIMEOUT, || {
        drop(begin(&cluster, 1, "added/team/b", layer));
        granted().unwrap_or(0.0) > before
    });
    connections.push(begin(&cluster, 1, "added/team/b", layer));
    added.heal();
    assert_eq!(finish(connections, layer), [true; 2]);
}
