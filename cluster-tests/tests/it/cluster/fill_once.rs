//! Tests that a cluster fetches each blob and tag only once, whichever nodes the clients use, and that it serves cached
//! content when the upstream is down.

use std::time::Duration;

use cluster_tests::{
    Cluster, Image, Upstream,
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::support::{
    cluster::{
        allowed_refetches, assert_sent_once, cluster_with_hub, start_with_image, wait_until_all_recorded, with_image,
    },
    common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, blob_path, create_rule, manifest_path, pull},
    signatures::wait_for_signature_fetch,
};

fn sixty_clients_over_all_nodes(nodes: usize, image: &Image) -> (Upstream, Cluster) {
    let (hub, cluster) = with_image(image, nodes);
    let layer = &image.layers()[0];
    std::thread::scope(|scope| {
        let fetches: Vec<_> = (0..60)
            .map(|number| {
                let client = cluster.client(number % nodes);
                scope.spawn(move || client.fetch(&blob_path(APP, layer), &[]))
            })
            .collect();
        for fetch in fetches {
            assert_complete(&fetch.join().expect("a client"), layer);
        }
    });
    assert_sent_once(&hub, &cluster, layer);
    (hub, cluster)
}

#[test]
fn sixty_clients_on_three_nodes_cost_one_download() {
    let image = Image::oci(610, &[256 * MIB]);
    let (mut hub, cluster) = sixty_clients_over_all_nodes(3, &image);
    // Pull the rest of the image through the first node. Every node must then serve all of it without the upstream.
    pull(&cluster.client(0), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    hub.off();
    for index in 0..3 {
        pull(&cluster.client(index), APP, "latest", &image);
    }
}

#[test]
fn sixty_clients_on_five_nodes_cost_one_download() {
    sixty_clients_over_all_nodes(5, &Image::oci(611, &[256 * MIB]));
}

/// Creates a rule through the first node and pulls through the second. The third node must then serve the image with
/// the upstream down and the first node killed.
#[test]
fn an_image_pulled_through_one_node_is_served_after_the_upstream_and_another_node_fail() {
    let image = Image::index(vec![Image::oci(612, &[8 * MIB, 70_000]), Image::oci_for("arm64", 613, &[5 * MIB])]);
    let (mut hub, mut cluster) = with_image(&image, 3);
    pull(&cluster.client(1), APP, "latest", &image);
    let request_count = hub.requests_besides_signatures().iter().filter(|request| request.method == "GET").count();
    assert!(request_count <= 12, "each manifest and blob must be requested once: {:?}", hub.requests());
    wait_until_all_recorded(&cluster);
    hub.off();
    pull(&cluster.client(2), APP, "latest", &image);
    cluster.kill(0);
    pull(&cluster.client(2), APP, "latest", &image);
    pull(&cluster.client(1), APP, "latest", &image);
}

#[test]
fn a_tag_is_imported_once() {
    let image = Image::oci(614, &[1000]);
    let (hub, cluster) = with_image(&image, 3);
    std::thread::scope(|scope| {
        let pulls: Vec<_> = (0..30)
            .map(|number| {
                let (client, image) = (cluster.client(number % 3), &image);
                scope.spawn(move || pull(&client, APP, "latest", image))
            })
            .collect();
        pulls.into_iter().for_each(|pull| pull.join().expect("a client"));
    });
    let manifests = hub.count("GET", "/manifests/latest") + hub.count("GET", &format!("/manifests/{}", image.digest()));
    assert!((1..=1 + allowed_refetches(&cluster)).contains(&manifests), "{:?}", hub.requests());
    image.blobs.iter().for_each(|blob| assert_sent_once(&hub, &cluster, blob));
}

/// When a revalidation finds a tag unchanged, the result does not reach the Raft log for up to a minute, so other nodes
/// must get it from the node that checked. To avoid depending on timing, clients wait for the revalidation, and the
/// upstream responds only once all three nodes are involved.
#[test]
fn a_tag_that_is_due_is_validated_once_by_all_nodes() {
    let image = Image::oci(615, &[1000]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let long_timeouts =
        "[pull]\nrevalidate_after_seconds = 0\nrevalidate_wait_seconds = 60\n[upstream]\nhead_timeout_seconds = 60";
    let cluster = cluster_with_hub(&hub, 3).config(long_timeouts).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    pull(&cluster.client(0), APP, "latest", &image);
    hub.fault(On::manifests(), Times::Always, Fault::HoldHead);
    hub.forget_requests();
    // Counts how often a node found the lease held by another node.
    let lease_conflicts = |node: usize| {
        cluster.node(node).metrics().sum("flotilla_lease_claims_total", &["result=\"held\""]).unwrap_or(0.0)
    };
    std::thread::scope(|scope| {
        let ask = |node| {
            let (client, image) = (cluster.client(node), &image);
            scope.spawn(move || {
                let answer = client.get(&manifest_path(APP, "latest"));
                assert!(answer.status == 200 && answer.body == image.manifest.bytes(), "{}", answer.text());
            });
        };
        ask(0);
        wait_for("one node to ask upstream", WAIT_TIMEOUT, || hub.count("HEAD", "/manifests/latest") > 0);
        let others = [1, 2].map(|node| (node, lease_conflicts(node)));
        others.iter().for_each(|(node, _)| ask(*node));
        wait_for("the other two to hear of it", WAIT_TIMEOUT, || {
            others.iter().all(|(node, before)| lease_conflicts(*node) > *before)
        });
        hub.heal();
    });
    let request_count = hub.count("HEAD", "/manifests/latest");
    assert!((1..=1 + allowed_refetches(&cluster)).contains(&request_count), "{:?}", hub.requests());
}

/// Here the other nodes get their requests only after the revalidation has finished and released its lease.
#[test]
fn a_tag_that_one_node_has_validated_is_fresh_on_the_others() {
    let image = Image::oci(617, &[1000]);
    let config = "[pull]\nrevalidate_after_seconds = 10\nrevalidate_wait_seconds = 60";
    let (hub, cluster) = start_with_image(&image, |hub| cluster_with_hub(hub, 3).config(config));
    pull(&cluster.client(0), APP, "latest", &image);
    hub.forget_requests();
    let checks_after_asking = |node| {
        assert_eq!(cluster.client(node).get(&manifest_path(APP, "latest")).status, 200);
        hub.count("HEAD", "/manifests/latest")
    };
    wait_for("the tag to fall due", WAIT_TIMEOUT, || checks_after_asking(0) > 0);
    for node in [1, 2] {
        assert!(checks_after_asking(node) <= 1 + allowed_refetches(&cluster), "{:?}", hub.requests());
    }
}

/// An upstream's rate limit applies to an account, and all nodes use the same account.
#[test]
fn an_upstream_rate_limit_seen_by_one_node_is_respected_by_another() {
    let image = Image::oci(616, &[1000]);
    let (hub, cluster) = with_image(&image, 3);
    pull(&cluster.client(0), APP, "latest", &image);
    wait_for_signature_fetch(cluster.node(0));
    (0..200).for_each(|number| hub.put("library/app", &format!("v{number}"), &image));
    hub.fault(On::manifests(), Times::Always, Fault::too_many(120));
    let tag = |node: usize, number: u32| cluster.client(node).get(&manifest_path(APP, &format!("v{number}")));
    assert_eq!(tag(0, 0).status, 429);
    hub.heal();
    let mut number = 0;
    wait_for("the second node to hear of it", WAIT_TIMEOUT, || {
        number += 1;
        // Each attempt uses a new tag, because a cached tag would be served despite the limit.
        hub.forget_requests();
        let answer = tag(1, number);
        std::thread::sleep(Duration::from_millis(500));
        answer.status == 429 && hub.requests().is_empty()
    });
    pull(&cluster.client(1), APP, "latest", &image);
}
