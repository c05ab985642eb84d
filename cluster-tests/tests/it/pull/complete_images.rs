//! Tests prefetching: the node caches all blobs of an imported image, even if no client requests them.

use cluster_tests::{
    Content, Flotilla, Image, Upstream,
    aws::Aws,
    process::{Builder, files_below},
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::{Value, json};

use crate::support::{
    cluster::{cluster_with_hub, start_with_image},
    common::{
        APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, blob_path, client, create_rule, manifest_path, pull,
        with_image,
    },
};

fn ask_for_manifest(flotilla: &Flotilla, reference: &str) {
    assert_eq!(client(flotilla).get(&manifest_path(APP, reference)).status, 200);
}

/// Returns whether `image list` shows the image as complete, or `None` if the image is not listed.
fn is_complete(flotilla: &Flotilla, image: &Image) -> Option<bool> {
    let listed: Value = serde_json::from_str(&flotilla.run(&["image", "list", APP, "--json"])).unwrap();
    let images = listed["imageDetails"].as_array().unwrap();
    images.iter().find(|listed| listed["imageDigest"] == image.digest()).map(|listed| listed["complete"] == true)
}

fn wait_until_complete(flotilla: &Flotilla, image: &Image) {
    wait_for("the image to be complete", WAIT_TIMEOUT, || is_complete(flotilla, image) == Some(true));
}

fn metric(flotilla: &Flotilla, name: &str, labels: &[&str]) -> f64 {
    flotilla.metrics().sum(name, labels).unwrap_or(0.0)
}

fn two_platforms(seed: u64) -> Image {
    let (own, other) = if cfg!(target_arch = "aarch64") { ("arm64", "amd64") } else { ("amd64", "arm64") };
    Image::index(vec![Image::oci_for(own, seed, &[1000]), Image::oci_for(other, seed + 1, &[1000])])
}

#[test]
fn a_manifest_request_is_enough_to_survive_an_outage() {
    let image = Image::oci(3100, &[50_000; 12]);
    let (mut hub, flotilla) = with_image(&image);
    hub.fault(On::blobs(), Times::Always, Fault::HoldHead);
    ask_for_manifest(&flotilla, "latest");
    wait_for("several layers to be asked for at once", WAIT_TIMEOUT, || {
        image.blobs.iter().filter(|blob| hub.count("GET", blob.digest()) > 0).count() > 3
    });
    assert_eq!(is_complete(&flotilla, &image), Some(false));
    assert!(flotilla.run(&["explain", APP]).contains("the image is incomplete"));
    hub.heal();
    wait_until_complete(&flotilla, &image);
    assert!(flotilla.run(&["explain", APP]).contains("the image is complete"));
    wait_for("the image to be counted", WAIT_TIMEOUT, || {
        metric(&flotilla, "flotilla_cached_images", &["state=\"complete\""]) == 1.0
    });
    assert_eq!(metric(&flotilla, "flotilla_pulls_total", &["kind=\"blob\""]), 0.0, "a prefetch is not a pull");
    hub.off();
    pull(&client(&flotilla), APP, "latest", &image);
}

/// Makes the requests of docker's containerd image store for one of an attested index's two platforms.
fn pull_with_attestation(flotilla: &Flotilla, index: &Image, platform: usize) {
    let (image, attestation) = (&index.children[platform], &index.children[platform + 2]);
    ask_for_manifest(flotilla, "latest");
    for part in [image, attestation] {
        pull(&client(flotilla), APP, part.digest(), part);
    }
    let referrers = client(flotilla).get(&format!("/v2/{APP}/referrers/{}", attestation.digest()));
    assert_eq!(referrers.status, 200, "{}", referrers.text());
}

#[test]
fn a_complete_index_serves_the_attestations_of_its_stored_platforms_in_an_outage() {
    let index = Image::attested_index(&two_platforms(3102).children);
    let (mut hub, flotilla) = with_image(&index);
    ask_for_manifest(&flotilla, "latest");
    wait_until_complete(&flotilla, &index);
    assert_eq!([2, 3].map(|child| hub.count("GET", index.children[child].digest())), [1, 0]);
    ask_for_manifest(&flotilla, index.children[1].digest());
    wait_until_complete(&flotilla, &index.children[1]);
    wait_until_complete(&flotilla, &index);
    hub.off();
    pull_with_attestation(&flotilla, &index, 0);
    pull_with_attestation(&flotilla, &index, 1);
}

#[test]
fn warming_a_platform_adds_the_attestation_that_its_index_lacks() {
    let index = Image::attested_index(&[Image::oci(3104, &[1000]), Image::oci_for("arm64", 3105, &[1000])]);
    let (mut hub, flotilla) = with_image(&index);
    flotilla.run(&["rule", "update", "docker-hub", "--prefetch", "none"]);
    ask_for_manifest(&flotilla, "latest");
    pull(&client(&flotilla), APP, index.children[0].digest(), &index.children[0]);
    wait_until_complete(&flotilla, &index.children[0]);
    assert_eq!(is_complete(&flotilla, &index), Some(false));
    for part in [On::manifests(), On::blobs()] {
        hub.fault(part, Times::Always, Fault::status(500));
        let report = flotilla.run(&["cache", "warm", APP, "--platform", "linux/amd64"]);
        assert!(report.contains("held without an attestation"), "{report}");
        hub.heal();
    }
    for (mode, result) in
        [("--offline", "held without an attestation: the cache rule is offline"), ("--offline=false", "held")]
    {
        flotilla.run(&["rule", "update", "docker-hub", mode]);
        let report = flotilla.run(&["cache", "warm", APP, "--platform", "linux/amd64"]);
        assert!(report.trim_end().ends_with(result), "{report}");
    }
    assert_eq!(hub.count("GET", index.children[3].digest()), 0);
    hub.off();
    pull_with_attestation(&flotilla, &index, 0);
}

#[test]
fn a_prefetch_is_retried_and_is_resumed_after_a_kill() {
    let image = Image::oci(3110, &[50_000, 60_000]);
    let (mut hub, mut flotilla) = with_image(&image);
    let [flaky, stuck] = image.layers() else { panic!("two layers") };
    hub.fault(On::blob(flaky.digest()), Times::Once, Fault::too_many(1));
    hub.fault(On::blob(stuck.digest()), Times::Always, Fault::status(403));
    ask_for_manifest(&flotilla, "latest");
    wait_for("the second attempt", WAIT_TIMEOUT, || hub.blob_bytes_sent(flaky.digest()) >= flaky.len());
    wait_for("the image to be counted", WAIT_TIMEOUT, || {
        metric(&flotilla, "flotilla_cached_images", &["state=\"incomplete\""]) == 1.0
    });
    flotilla.kill();
    hub.heal();
    flotilla.start_again();
    wait_until_complete(&flotilla, &image);
    hub.off();
    pull(&client(&flotilla), APP, "latest", &image);
}

#[test]
fn warming_fetches_a_layer_of_an_added_host_that_a_kill_has_interrupted() {
    let (host, image) = (Upstream::start(), Image::oci(3115, &[4 * MIB]));
    let layer = image.layers()[0].digest();
    host.put("app", "latest", &image);
    host.fault(On::blob(layer).by("GET"), Times::Always, Fault::Pause { after_bytes: 3 * MIB });
    let builder = cluster_with_hub(&host, 1).upstream("added.example", &host);
    let mut cluster = builder.config("[rules]\nallowed_upstreams = ['added.example']").start();
    create_rule(&cluster.aws(0), "added", "added.example");
    cluster.node(0).run(&["cache", "warm", "--background", "added/app"]);
    let partial = cluster.node(0).folder().join("blobs/partial");
    wait_for("two pieces on the disk", WAIT_TIMEOUT, || {
        files_below(&partial)
            .iter()
            .any(|file| file.extension().is_some() && file.metadata().is_ok_and(|it| it.len() >= 64))
    });
    cluster.kill(0);
    host.heal();
    cluster.restart(0);
    cluster.node(0).run(&["cache", "warm", "added/app", "--patience", "20s"]);
}

#[test]
fn an_index_prefetches_the_platforms_that_the_rule_selects() {
    let first = two_platforms(3120);
    let (hub, mut flotilla) = with_image(&first);
    let imported = |flotilla: &Flotilla, tag: &str, index: &Image| {
        hub.put("library/app", tag, index);
        ask_for_manifest(flotilla, tag);
        wait_until_complete(flotilla, index);
        [0, 1].map(|child| is_complete(flotilla, &index.children[child]).is_some())
    };
    assert_eq!(
        imported(&flotilla, "latest", &first),
        [true, false],
        "by default only the node's own platform must be prefetched"
    );

    ask_for_manifest(&flotilla, first.children[1].digest());
    let mut seed = 3130;
    wait_for("the pulled platform to replace it", WAIT_TIMEOUT, || {
        seed += 2;
        imported(&flotilla, &format!("v{seed}"), &two_platforms(seed)) == [false, true]
    });
    flotilla.kill();
    flotilla.start_again();
    assert_eq!(imported(&flotilla, "restarted", &two_platforms(3122)), [false, true]);

    assert!(flotilla.run(&["rule", "set", "docker-hub", "--prefetch", "all"]).contains("all"));
    assert_eq!(imported(&flotilla, "all", &two_platforms(3124)), [true, true]);
}

#[test]
fn a_rule_without_prefetch_fetches_only_what_clients_ask_for() {
    let (image, later) = (Image::oci(3140, &[1000]), Image::oci(3141, &[1000]));
    let (hub, flotilla) = with_image(&image);
    flotilla.run(&["rule", "add", "eager", "registry-1.docker.io"]);
    flotilla.run(&["rule", "set", "docker-hub", "--prefetch", "none"]);
    ask_for_manifest(&flotilla, "latest");
    // Imports are handled in order. Once the second image has been prefetched, the first must have been skipped.
    hub.put("library/later", "latest", &later);
    assert_eq!(client(&flotilla).get(&manifest_path("eager/library/later", "latest")).status, 200);
    wait_for("the other rule's prefetch", WAIT_TIMEOUT, || metric(&flotilla, "flotilla_prefetches_total", &[]) == 1.0);
    assert!(image.blobs.iter().all(|blob| hub.blob_gets(blob.digest()) == 0), "{:?}", hub.requests());
    assert_eq!(is_complete(&flotilla, &image), Some(false));
}

#[test]
fn a_prefetch_leaves_half_of_the_callers_limits_to_its_pulls() {
    for limit in ["misses_per_minute = 10", "upstream_bytes_per_minute = 800000"] {
        let (image, next) = (Image::oci(3150, &[100_000; 20]), Image::oci(3151, &[1000]));
        let (hub, cluster) =
            start_with_image(&image, |hub| cluster_with_hub(hub, 1).config(&format!("[limits.anonymous]\n{limit}")));
        hub.put("library/app", "next", &next);
        ask_for_manifest(cluster.node(0), "latest");
        let fetched = || image.blobs.iter().map(|blob| hub.blob_gets(blob.digest())).sum::<usize>();
        wait_for("the prefetch to fetch some blobs", WAIT_TIMEOUT, || fetched() >= 3);
        pull(&cluster.client(0), APP, "next", &next);
        assert!(fetched() < image.blobs.len(), "{limit}: {:?}", hub.requests());
        assert_eq!(cluster.sum("flotilla_limited_total", &[]), 0.0, "{limit}");
    }
}

#[test]
fn a_prefetch_is_resumed_where_anonymous_callers_may_cause_no_misses() {
    let image = Image::oci(3155, &[1000]);
    let config = "[limits.anonymous]\nmisses_per_minute = 0";
    let (hub, mut cluster) = start_with_image(&image, |hub| cluster_with_hub(hub, 1).config(config));
    hub.fault(On::blobs(), Times::Always, Fault::HoldHead);
    let request = json!({ "repositoryName": APP, "imageIds": [{ "imageTag": "latest" }] });
    cluster.aws(0).ecr("BatchGetImage", &request);
    assert_eq!(is_complete(cluster.node(0), &image), Some(false));
    cluster.kill(0);
    hub.heal();
    cluster.restart(0);
    wait_until_complete(cluster.node(0), &image);
}

#[test]
fn a_client_does_not_wait_behind_a_prefetch_on_any_node() {
    let image = Image::oci(3160, &[1000; 24]);
    let config = "[upstream]\nconcurrency = 8\nhead_timeout_seconds = 120";
    let (hub, cluster) = start_with_image(&image, |hub| cluster_with_hub(hub, 3).config(config));
    // Each node runs at most three prefetches at a time, so most layers stay queued while the upstream hangs.
    hub.fault(On::blobs(), Times::Always, Fault::HoldHead);
    ask_for_manifest(cluster.node(0), "latest");
    let was_requested = |blob: &Content| hub.count("GET", blob.digest()) > 0;
    wait_for("the prefetch to take places", WAIT_TIMEOUT, || {
        image.blobs.iter().filter(|blob| was_requested(blob)).count() >= 6
    });
    std::thread::scope(|scope| {
        for blob in image.blobs.iter().rev().filter(|blob| !was_requested(blob)).take(2) {
            let client = cluster.client(0);
            scope.spawn(move || assert_complete(&client.fetch(&blob_path(APP, blob), &[]), blob));
            wait_for("the client's layer to pass the queue", WAIT_TIMEOUT, || was_requested(blob));
        }
        hub.heal();
    });
}

/// A layer that waited for an earlier one to be stored would leave its upstream slot idle meanwhile.
#[test]
fn all_layers_of_a_long_image_queue_for_the_upstream_at_once() {
    let image = Image::oci(3170, &[1000; 40]);
    let config = "[upstream]\nhead_timeout_seconds = 120";
    let (hub, cluster) = start_with_image(&image, |hub| cluster_with_hub(hub, 1).config(config));
    hub.fault(On::blobs(), Times::Always, Fault::HoldHead);
    ask_for_manifest(cluster.node(0), "latest");
    let requested = || image.blobs.iter().filter(|blob| hub.count("GET", blob.digest()) > 0).count();
    wait_for("every layer to have a fill", WAIT_TIMEOUT, || {
        metric(cluster.node(0), "flotilla_fills_in_flight", &[]) == image.blobs.len() as f64 && requested() >= 12
    });
    assert_eq!(requested(), 12, "the prefetch must stay within its share of the slots");
    hub.heal();
    wait_until_complete(cluster.node(0), &image);
}

#[test]
fn a_prefetch_evicts_nothing() {
    let (small, large) = (Image::oci(3170, &[4 * MIB]), Image::oci(3171, &[15 * MIB, 1000]));
    let hub = Upstream::start();
    hub.put("library/app", "small", &small);
    hub.put("library/app", "large", &large);
    let folder = tempfile::tempdir().unwrap();
    let (data, config) = (folder.path().join("data"), folder.path().join("flotilla.toml"));
    let text = format!(
        "[node]\ndata_dir = {data:?}\n[upstream.hosts.\"{DOCKER_HUB}\"]\nbase_url = \"{}\"\n\
         [http]\nlisten = [\"127.0.0.1:0\"]\n[access.anonymous]\npull = true\n\
         [storage]\nmax_bytes = \"20 MiB\"\nreserve = \"1 MiB\"\n",
        hub.url()
    );
    std::fs::write(&config, text).unwrap();
    let flotilla = Builder::new(crate::FLOTILLA).data(&data).serve(&config).arg("--init").start();
    create_rule(&Aws::root(&flotilla), "docker-hub", DOCKER_HUB);
    pull(&client(&flotilla), APP, "small", &small);
    wait_until_complete(&flotilla, &small);
    ask_for_manifest(&flotilla, "large");
    let last = &large.layers()[1];
    wait_for("the layer that fits", WAIT_TIMEOUT, || hub.blob_bytes_sent(last.digest()) == last.len());
    assert_eq!(hub.blob_gets(large.layers()[0].digest()), 0);
    assert_eq!([&small, &large].map(|image| is_complete(&flotilla, image)), [Some(true), Some(false)]);
}
