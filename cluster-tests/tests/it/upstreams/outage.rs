//! Runs docker, cosign and Helm against a four-node cluster in front of mocks of every built-in registry, first while
//! the mocks work and then while all of them are down.

use cluster_tests::{
    Cluster, Image,
    clients::{Cosign, Docker, Helm, Registry, required, run},
    upstream::{Mock, PROFILES},
};

use super::{cluster_in_front_of, wait_until_complete};
use crate::support::{cluster::wait_until_all_recorded, common::pull};

const NODES: usize = 4;
/// The repository of a multi-platform image that no Docker host has yet. Its signature is a referrer.
const APP: &str = "team/app";
/// The repository of an image whose layers the first Docker host already has. Its signature is a `.sig` tag.
const BASE: &str = "team/base";
const CHART: &str = "charts/web";
const VERSIONS: [&str; 3] = ["1.0.0", "1.2.0", "2.0.0"];
/// A version range whose newest match is the second of [`VERSIONS`].
const RANGE: &str = "^1.0.0";

/// The test images of one registry. Each registry has different content.
struct Images {
    prefix: &'static str,
    app: Image,
    base: Image,
}

#[test]
fn a_fresh_host_pulls_verifies_and_resolves_charts_while_all_upstreams_are_down() {
    let Some(cosign) = required(Cosign::with_new_key(), "cosign") else { return };
    let Some(helm) = required(Helm::find(), "helm") else { return };
    let Some(registry) = required(Registry::find(), "docker-registry") else { return };
    let Some(first_host) = required(Docker::start(), "docker with its dockerd, as root") else { return };

    // The mocks do not accept pushes, so cosign and Helm publish to a real registry, and the results are copied to the
    // mocks.
    let origin = Registry::start(&registry);
    let mut mocks: Vec<Mock> = PROFILES.iter().filter(|profile| profile.is_built_in()).map(Mock::start).collect();
    let images = publish_signed_images(&mocks, &origin, &cosign);
    let charts = publish_charts(&mocks, &origin, &helm);
    let cluster = cluster_in_front_of(&mocks, NODES);
    let use_registry = |docker: &Docker, node: usize, images: &Images| {
        let at = |repository: &str| format!("{}/{}/{repository}", cluster.node(node).host(), images.prefix);
        let outputs = [(APP, &images.app), (BASE, &images.base)].map(|(repository, image)| {
            let reference = format!("{}:v1", at(repository));
            let output = docker.run(&["pull", &reference]);
            assert!(output.contains(image.digest()), "{reference}: {output}");
            assert!(run(&mut cosign.verify(&reference)).contains(image.digest()), "{reference}");
            output
        });
        let (file, bytes) = helm.pull(&at(CHART), RANGE);
        assert_eq!(file, "web-1.2.0.tgz", "{}", images.prefix);
        assert!(bytes == charts[1].layers()[0].bytes(), "{}", images.prefix);
        outputs.map(|output| output.contains("Pull complete"))
    };

    for (index, images) in images.iter().enumerate() {
        let node = index % NODES;
        first_host.run(&["pull", &format!("{}/{}/{BASE}:v1", origin.host(), images.prefix)]);
        // A cache that lists only its own tags would resolve the range to this old chart.
        pull(&cluster.client(node), &format!("{}/{CHART}", images.prefix), VERSIONS[0], &charts[0]);
        assert_eq!(use_registry(&first_host, node, images), [true, false], "{}: layers downloaded", images.prefix);
    }
    for images in &images {
        wait_until_complete(&cluster, &format!("{}/{BASE}", images.prefix), &images.base);
    }
    wait_until_all_recorded(&cluster);
    drop((first_host, origin));
    mocks.iter_mut().for_each(Mock::off);

    let fresh_host = Docker::start().expect("a second dockerd");
    for (index, images) in images.iter().enumerate() {
        let another_node = (index + 1) % NODES;
        assert_eq!(
            use_registry(&fresh_host, another_node, images),
            [true, true],
            "{}: layers downloaded",
            images.prefix
        );
    }
    another_key_does_not_verify(&cluster, &images[0]);
}

/// Checks that verification fails with another key, which shows that the earlier successes depended on the signatures.
fn another_key_does_not_verify(cluster: &Cluster, images: &Images) {
    let stranger = Cosign::with_new_key().expect("cosign");
    for repository in [APP, BASE] {
        let reference = format!("{}/{}/{repository}:v1", cluster.node(0).host(), images.prefix);
        assert!(!stranger.verify(&reference).output().unwrap().status.success(), "{reference}");
    }
}

fn publish_signed_images(mocks: &[Mock], origin: &Registry, cosign: &Cosign) -> Vec<Images> {
    let images = mocks.iter().zip((17_000..).step_by(3)).map(|(mock, seed)| Images {
        prefix: mock.profile().name,
        app: Image::index(vec![Image::oci(seed, &[50_000, 1000]), Image::oci_for("arm64", seed + 1, &[1000])]),
        base: Image::docker(seed + 2, &[50_000]),
    });
    let images: Vec<Images> = images.collect();
    let push = |prefix: &str, repository: &str, image: &Image| {
        origin.push(&format!("{prefix}/{repository}"), "v1", image);
        format!("{}/{prefix}/{repository}@{}", origin.host(), image.digest())
    };
    cosign.sign_as_referrer(&images.iter().map(|one| push(one.prefix, APP, &one.app)).collect::<Vec<_>>());
    cosign.sign_as_tag(&images.iter().map(|one| push(one.prefix, BASE, &one.base)).collect::<Vec<_>>());
    for (mock, Images { prefix, app, base }) in mocks.iter().zip(&images) {
        mock.put(APP, "v1", app);
        let fallback_index = origin.read(&format!("{prefix}/{APP}"), &app.digest().replace(':', "-"));
        mock.put_referrer(APP, &fallback_index.children[0]);
        mock.put(BASE, "v1", base);
        let tag = format!("{}.sig", base.digest().replace(':', "-"));
        mock.put(BASE, &tag, &origin.read(&format!("{prefix}/{BASE}"), &tag));
    }
    images
}

/// Publishes the chart in all [`VERSIONS`] to every mock, and returns the charts in that order.
fn publish_charts(mocks: &[Mock], origin: &Registry, helm: &Helm) -> [Image; 3] {
    let charts = VERSIONS.map(|version| {
        helm.publish(&format!("{}/charts", origin.host()), "web", version);
        origin.read(CHART, version)
    });
    for mock in mocks {
        VERSIONS.iter().zip(&charts).for_each(|(version, chart)| mock.put(CHART, version, chart));
        // These extra tags keep the wanted version off the first page of 100 tags, in both ascending and descending
        // order.
        for patch in 0..100 {
            mock.put(CHART, &format!("0.1.{patch}"), &charts[0]);
            mock.put(CHART, &format!("3.0.{patch}"), &charts[2]);
        }
    }
    charts
}
