//! Upstream sends each byte once, whoever asks where; and what is held is served when the upstream is gone.

use std::time::Duration;

use cluster_tests::{
    Cluster, Image, Upstream,
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::support::{
    cluster::{all_recorded, excused, in_front_of, sent_once, started, with_image},
    common::{APP, DOCKER_HUB, MIB, SOON, blob_path, create_rule, manifest_path, pull, whole},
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
            whole(&fetch.join().expect("a client"), layer);
        }
    });
    sent_once(&hub, &cluster, layer);
    (hub, cluster)
}

#[test]
fn sixty_clients_on_three_nodes_cost_one_upstream_get() {
    let image = Image::oci(610, &[256 * MIB]);
    let (mut hub, cluster) = sixty_clients_over_all_nodes(3, &image);
    // The rest of the image comes through the first node, and all of it then from each without an upstream.
    pull(&cluster.client(0), APP, "latest", &image);
    all_recorded(&cluster);
    hub.off();
    for index in 0..3 {
        pull(&cluster.client(index), APP, "latest", &image);
    }
}

#[test]
fn sixty_clients_on_five_nodes_cost_one_upstream_get() {
    sixty_clients_over_all_nodes(5, &Image::oci(611, &[256 * MIB]));
}

/// The main story: a rule through the first node, a pull through the second, the same through the third with the upstream
/// gone and the first node killed.
#[test]
fn what_the_second_pulled_the_third_serves_without_the_first() {
    let image = Image::index(vec![Image::oci(612, &[8 * MIB, 70_000]), Image::oci_for("arm64", 613, &[5 * MIB])]);
    let (mut hub, mut cluster) = with_image(&image, 3);
    pull(&cluster.client(1), APP, "latest", &image);
    let asked = hub.requests().iter().filter(|request| request.method == "GET").count();
    assert!(asked <= 12, "each manifest and blob once: {:?}", hub.requests());
    all_recorded(&cluster);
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
    let manifests = hub.count("GET", "/manifests/latest") + hub.count("GET", image.digest());
    assert!((1..=1 + excused(&cluster)).contains(&manifests), "{:?}", hub.requests());
    image.blobs.iter().for_each(|blob| sent_once(&hub, &cluster, blob));
}

/// What one node was told about a tag that has not moved is nowhere in the log for a minute: the others have to ask it. Here
/// clients wait for the check, and upstream answers it when all three nodes are in it: no clock decides who meets whom.
#[test]
fn a_tag_that_is_due_is_validated_once_by_all_nodes() {
    let image = Image::oci(615, &[1000]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let patient =
        "[pull]\nrevalidate_after_seconds = 0\nrevalidate_wait_seconds = 60\n[upstream]\nhead_timeout_seconds = 60";
    let cluster = in_front_of(&hub, 3).config(patient).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    pull(&cluster.client(0), APP, "latest", &image);
    hub.fault(On::manifests(), Times::Always, Fault::HoldHead);
    hub.forget_requests();
    // How often a node was told that another one has the lease.
    let told = |node: usize| {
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
        wait_for("one node to ask upstream", SOON, || hub.count("HEAD", "/manifests/latest") > 0);
        let others = [1, 2].map(|node| (node, told(node)));
        others.iter().for_each(|(node, _)| ask(*node));
        wait_for("the other two to hear of it", SOON, || others.iter().all(|(node, before)| told(*node) > *before));
        hub.heal();
    });
    let asked = hub.count("HEAD", "/manifests/latest");
    assert!((1..=1 + excused(&cluster)).contains(&asked), "{:?}", hub.requests());
}

/// They come when the check is over and its lease is free.
#[test]
fn a_tag_that_one_node_has_validated_is_fresh_on_the_others() {
    let image = Image::oci(617, &[1000]);
    let config = "[pull]\nrevalidate_after_seconds = 10\nrevalidate_wait_seconds = 60";
    let (hub, cluster) = started(&image, |hub| in_front_of(hub, 3).config(config));
    pull(&cluster.client(0), APP, "latest", &image);
    hub.forget_requests();
    let checks_after_asking = |node| {
        assert_eq!(cluster.client(node).get(&manifest_path(APP, "latest")).status, 200);
        hub.count("HEAD", "/manifests/latest")
    };
    wait_for("the tag to fall due", SOON, || checks_after_asking(0) > 0);
    for node in [1, 2] {
        assert!(checks_after_asking(node) <= 1 + excused(&cluster), "{:?}", hub.requests());
    }
}

/// A limit is of an account, and all nodes have the same.
#[test]
fn what_an_upstream_told_one_node_to_wait_for_all_wait_for() {
    let image = Image::oci(616, &[1000]);
    let (hub, cluster) = with_image(&image, 3);
    pull(&cluster.client(0), APP, "latest", &image);
    (0..200).for_each(|number| hub.put("library/app", &format!("v{number}"), &image));
    hub.fault(On::manifests(), Times::Always, Fault::too_many(120));
    let tag = |node: usize, number: u32| cluster.client(node).get(&manifest_path(APP, &format!("v{number}")));
    assert_eq!(tag(0, 0).status, 429);
    hub.heal();
    let mut number = 0;
    wait_for("the second node to hear of it", SOON, || {
        number += 1;
        // One that has not been asked for yet: what is held is served.
        hub.forget_requests();
        let answer = tag(1, number);
        std::thread::sleep(Duration::from_millis(500));
        answer.status == 429 && hub.requests().is_empty()
    });
    pull(&cluster.client(1), APP, "latest", &image);
}
