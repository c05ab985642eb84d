//! Tests that blobs do not leak between repositories (invariant 6). A repository serves a blob only if it has a link to
//! it. A manifest that references the blob does not create a link, and neither does caching the blob for another
//! repository.

use cluster_tests::{
    Client, Content, Flotilla, Image, Upstream,
    aws::Aws,
    process::Builder,
    upstream::{Fault, On, Times},
};
use serde_json::json;

use crate::support::common::{DOCKER_HUB, assert_complete, blob_path, client, manifest_path, pull, server_with_hub};

const PRIVATE: &str = "docker-hub/team/private";
const OTHER: &str = "quay/mallory/app";

struct TwoUpstreams {
    hub: Upstream,
    quay: Upstream,
    flotilla: Flotilla,
    /// An image on `hub` that the node has already cached.
    private: Image,
    /// An image on `quay` whose manifest references a layer of `private`.
    referencing: Image,
}

impl TwoUpstreams {
    fn start() -> Self {
        let (hub, quay) = (Upstream::start(), Upstream::start());
        let private = Image::oci(50, &[100_000]);
        let referencing = Image::with_foreign_layer(51, &private.layers()[0]);
        hub.put("team/private", "v1", &private);
        quay.put("mallory/app", "v1", &referencing);
        let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).start();
        pull(&client(&flotilla), PRIVATE, "v1", &private);
        Self { hub, quay, flotilla, private, referencing }
    }

    fn client(&self) -> Client {
        client(&self.flotilla)
    }
}

/// Asserts that no GET, HEAD or range request to `repository` reveals the content or the existence of the blob.
fn assert_no_leak(client: &Client, repository: &str, content: &Content) {
    let path = blob_path(repository, content);
    for method in ["GET", "HEAD"] {
        for range in [None, Some("bytes=0-99"), Some("bytes=-5"), Some("bytes=0-1,5-9")] {
            let headers: Vec<_> = range.map(|range| ("Range", range)).into_iter().collect();
            let answer = client.request(method, &path, &headers, b"");
            assert_eq!(answer.status, 404, "{method} {range:?} of {repository}");
            if method == "GET" {
                assert_eq!(answer.error_code(), "BLOB_UNKNOWN");
            }
        }
    }
}

#[test]
fn a_manifest_that_names_a_layer_of_another_repository_leaks_nothing() {
    let fixture = TwoUpstreams::start();
    let client = fixture.client();
    let foreign = &fixture.private.layers()[0];
    assert_no_leak(&client, OTHER, foreign);
    // Check again, now that the manifest that references the layer is cached.
    pull(&client, OTHER, "v1", &fixture.referencing);
    assert_no_leak(&client, OTHER, foreign);
    assert_no_leak(&client, "docker-hub/team/other", foreign);
    assert_complete(&client.fetch(&blob_path(PRIVATE, foreign), &[]), foreign);
}

#[test]
fn manifests_of_another_repository_are_unknown_too() {
    let fixture = TwoUpstreams::start();
    let client = fixture.client();
    let digest = fixture.private.digest();
    pull(&client, OTHER, "v1", &fixture.referencing);
    for repository in [OTHER, "docker-hub/team/other"] {
        assert_eq!(client.get(&manifest_path(repository, digest)).status, 404);
        assert_eq!(client.head(&manifest_path(repository, digest)).status, 404);
    }
    let aws = Aws::root(&fixture.flotilla);
    let got = aws.ecr("BatchGetImage", &json!({"repositoryName": OTHER, "imageIds": [{"imageDigest": digest}]}));
    assert_eq!(got["images"], json!([]));
    assert_eq!(got["failures"][0]["failureCode"], "ImageNotFound");
    let held = aws.ecr("BatchGetImage", &json!({"repositoryName": PRIVATE, "imageIds": [{"imageDigest": digest}]}));
    assert_eq!(held["images"][0]["imageManifest"], String::from_utf8_lossy(&fixture.private.manifest.bytes()).as_ref());
}

#[test]
fn a_client_cannot_join_the_fill_of_another_repository() {
    use cluster_tests::upstream::{Fault, On, Times};
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let private = Image::oci(52, &[8 << 20]);
    hub.put("team/private", "v1", &private);
    quay.put("mallory/app", "v1", &Image::with_foreign_layer(53, &private.layers()[0]));
    let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).start();
    let layer = &private.layers()[0];
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, Fault::Stall { after_bytes: 4 << 20 });
    let mut connection = flotilla.client().connect().unwrap();
    assert_eq!(connection.send("GET", &blob_path(PRIVATE, layer), &[], b"").unwrap().status, 200);
    assert!(connection.read_body(&mut [0; 1000]).unwrap() > 0, "the fill must have started");
    assert_no_leak(&client(&flotilla), OTHER, layer);
}

#[test]
fn a_second_upstream_must_prove_that_it_has_a_cached_blob() {
    let fixture = TwoUpstreams::start();
    let client = fixture.client();
    let layer = &fixture.private.layers()[0];
    assert_no_leak(&client, OTHER, layer);
    fixture.quay.put_blob("mallory/app", layer);
    fixture.quay.forget_requests();
    fixture.hub.forget_requests();
    cluster_tests::wait_for("the refusal to be forgotten within seconds", crate::support::common::WAIT_TIMEOUT, || {
        client.head(&blob_path(OTHER, layer)).status == 200
    });
    assert_complete(&client.fetch(&blob_path(OTHER, layer), &[]), layer);
    assert!(
        fixture.quay.requests().iter().any(|request| request.path.ends_with(layer.digest())),
        "the second upstream must be asked for a proof"
    );
    assert!(fixture.hub.requests_besides_signatures().is_empty(), "the first upstream must not be asked for the proof");
}

#[test]
fn two_names_of_one_upstream_repository_share_bytes_and_not_links() {
    let hub = Upstream::start();
    let image = Image::oci(54, &[100_000]);
    hub.put("library/app", "latest", &image);
    let flotilla = server_with_hub(&hub).start();
    let client = client(&flotilla);
    pull(&client, "docker-hub/library/app", "latest", &image);
    let layer = &image.layers()[0];
    assert_eq!(hub.blob_gets(layer.digest()), 1);
    // On Docker Hub, a single-component name such as `app` is short for `library/app`.
    pull(&client, "docker-hub/app", "latest", &image);
    assert_eq!(hub.blob_gets(layer.digest()), 1, "the layer must be downloaded only once");
    let names = Aws::root(&flotilla).ecr("DescribeRepositories", &json!({}));
    let names: Vec<_> =
        names["repositories"].as_array().unwrap().iter().map(|one| one["repositoryName"].clone()).collect();
    assert_eq!(names, ["docker-hub/app", "docker-hub/library/app"]);
}

/// A link does not record how it was proven, so links created before level 6 are not trusted on their own. Here, an
/// upstream that later denies having the blob simulates one that only redirected to it.
#[test]
fn links_from_below_level_6_count_only_where_an_image_names_the_blob() {
    let (mut hub, quay) = (Upstream::start(), Upstream::start());
    let image = Image::oci(58, &[100_000]);
    let layer = &image.layers()[0];
    hub.put("team/private", "v1", &image);
    quay.put_blob("mallory/app", layer);
    let older = Builder::new(crate::FLOTILLA_PREVIOUS);
    let mut flotilla = older.upstream(DOCKER_HUB, &hub).upstream("quay.io", &quay).start();
    pull(&client(&flotilla), PRIVATE, "v1", &image);
    assert_complete(&client(&flotilla).fetch(&blob_path(OTHER, layer), &[]), layer);
    quay.fault(On::blobs(), Times::Always, Fault::status(404));
    hub.off();
    // The first restart keeps the cluster at level 5, as during a rolling upgrade.
    for program in [crate::FLOTILLA_PREVIOUS, crate::FLOTILLA] {
        assert!(flotilla.terminate().success());
        flotilla.replace_program(program);
        flotilla.start_again();
        assert_no_leak(&client(&flotilla), OTHER, layer);
        pull(&client(&flotilla), PRIVATE, "v1", &image);
    }
}
