//! Tests pushes that rely on blobs of another region (`docs/protocols.md#skipped-blobs`).

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{Client, Cluster, Content, Image, Upstream, aws::Aws, cluster::Builder, wait_for, wait_for_some};
use serde_json::{Value, json};

use super::replication::{
    HOME, REMOTE, replicate_all, two_shaped_regions, wait_until_home_has_most_votes, wait_until_remote_is_suspect,
};
use crate::support::{
    cluster::{assert_served, change_and_wait, cluster_with_hub, holders},
    common::{DOCKER_HUB, WAIT_TIMEOUT, blob_path, create_rule, manifest_path, pull},
    damage::start_accepting_pushes,
    push,
};

const APP: &str = "own/app";

/// Returns `node` as a client whose HEAD of a blob is certain to prepare a push.
fn pusher(node: &Client) -> Client {
    node.clone().with("User-Agent", "skopeo/1.16.0")
}

/// Returns the status of the request with which containerd decides whether to push `image`.
fn containerd_lookup(cluster: &Cluster, node: usize, tag: &str, image: &Image) -> u16 {
    let client = push::signed_in(cluster.node(node).client(), &cluster.aws(node));
    client.with("Accept", &format!("{}, */*", image.media_type)).head(&manifest_path(APP, tag)).status
}

fn on_top_of(base: &Image, seed: u64) -> Image {
    Image::of_layers(seed, base.layers().to_vec())
}

/// Uploads the blobs that the node does not claim to have, and returns how many those were.
#[track_caller]
fn upload_missing(node: &Client, image: &Image) -> usize {
    let is_missing = |blob: &&Content| node.head(&blob_path(APP, blob)).status != 200;
    let missing = Vec::from_iter(image.blobs.iter().filter(is_missing));
    missing.iter().for_each(|blob| push::blob(node, APP, blob));
    missing.len()
}

/// Returns the status and text of the first answer to the manifest that is not caused by an election.
#[track_caller]
fn put(node: &Client, tag: &str, image: &Image) -> (u16, String) {
    wait_for_some("an answer other than 503", WAIT_TIMEOUT, || {
        let answer = push::manifest(node, APP, tag, image);
        (answer.status != 503).then(|| (answer.status, answer.text()))
    })
}

#[track_caller]
fn assert_refused(node: &Client, tag: &str, image: &Image, layer: &Content) {
    let (status, text) = put(node, tag, image);
    assert!(
        status == 404 && text.contains("MANIFEST_BLOB_UNKNOWN") && text.contains(layer.digest()),
        "{status} {text}"
    );
    assert_eq!(node.get(&manifest_path(APP, tag)).status, 404, "a refused push must leave no tag");
}

/// Returns `input` with the name of the repository.
fn in_app(mut input: Value) -> Value {
    input["repositoryName"] = APP.into();
    input
}

/// Runs all scenarios on one cluster, because starting it takes longer than any of them.
#[test]
fn a_push_relies_only_on_blobs_that_can_be_read_and_brings_them_to_its_region() {
    let cluster = start_accepting_pushes(two_shaped_regions(Builder::new(crate::FLOTILLA, 4), 5900));
    wait_until_home_has_most_votes(&cluster);
    let [home, remote, other_home] = push::nodes(&cluster);
    let [shared, base, for_ecr, deleted, at_home] = [5901, 5902, 5903, 5904, 5905].map(|seed| Image::oci(seed, &[900]));
    for (tag, image) in [("shared", &shared), ("base", &base), ("ecr", &for_ecr), ("deleted", &deleted)] {
        push::image(&remote, APP, tag, image);
    }
    push::image(&home, APP, "home", &at_home);
    push::image(&remote, APP, "archived", &Image::oci(5908, &[900]));
    let move_to = |class| in_app(json!({"imageId": {"imageTag": "archived"}, "targetStorageClass": class}));
    change_and_wait(&cluster, 0, |aws| aws.ecr("UpdateImageStorageClass", &move_to("ARCHIVE")));
    // A rule makes deleted images restorable. This one copies nothing to the home region.
    replicate_all(&cluster);
    let delete = in_app(json!({"imageIds": [{"imageTag": "deleted"}]}));
    change_and_wait(&cluster, 0, |aws| aws.ecr("BatchDeleteImage", &delete));

    let skips = |node| containerd_lookup(&cluster, node, "shared", &shared);
    assert_eq!([1, 0].map(skips), [200, 404], "containerd would skip its push to the second region");

    let [early, late] = [on_top_of(&shared, 5906), on_top_of(&base, 5907)];
    for image in [&early, &late] {
        assert_eq!(upload_missing(&pusher(&home), image), 1, "a client need not upload the layer of a live region");
    }
    assert_eq!(put(&home, "early", &early).0, 201);
    let copies = holders(&cluster, &shared.layers()[0]);
    assert!(cluster.in_region(HOME).iter().any(|node| copies.contains(node)), "only {copies:?} have the layer");

    // The region falls silent between the HEAD and the manifest, and is not suspected at first.
    cluster.shaper().partition(&cluster.in_region(REMOTE));
    assert_refused(&home, "late", &late, &base.layers()[0]);
    wait_until_remote_is_suspect(&cluster);
    [&home, &other_home].into_iter().for_each(|node| assert_served(node, APP, "early", &early));
    assert_nothing_vouches_for(&cluster, &base);
    let restore = in_app(json!({"imageDigest": deleted.digest()}));
    assert_eq!(cluster.aws(0).try_flotilla("RestoreImage", &restore).unwrap_err().code(), "LayersNotFoundException");
    let unarchived = cluster.aws(0).try_ecr("UpdateImageStorageClass", &move_to("STANDARD"));
    assert_eq!(unarchived.unwrap_err().code(), "LayersNotFoundException");
    for path in [blob_path(APP, &at_home.layers()[0]), manifest_path(APP, "home")] {
        assert_eq!(remote.head(&path).status, 200, "an isolated node must answer a possible puller as before");
    }

    assert_eq!(upload_missing(&home, &late), 1);
    assert_eq!(put(&home, "late", &late).0, 201);
    push_through_ecr(&cluster.aws(0), &for_ecr);
    for node in [&home, &other_home] {
        assert_served(node, APP, "late", &late);
        assert_served(node, APP, "again", &for_ecr);
    }

    cluster.shaper().heal();
    wait_for("the restore", WAIT_TIMEOUT, || cluster.aws(0).try_flotilla("RestoreImage", &restore).is_ok());
    assert_served(&home, APP, "deleted", &deleted);
}

/// Checks every way to skip the layer of the image `base`, which only the unreachable region has.
fn assert_nothing_vouches_for(cluster: &Cluster, base: &Image) {
    let (node, layer) = (push::root(cluster, 0), &base.layers()[0]);
    let (blob, manifest) = (blob_path(APP, layer), manifest_path(APP, "base"));
    let crane = node.clone().with("User-Agent", "crane/0.20.2 go-containerregistry/0.20.2");
    for path in [&blob, &manifest] {
        assert_eq!([crane.head(path).status, pusher(&node).head(&blob).status], [404; 2], "{path}");
        assert_eq!(cluster.client(0).head(path).status, 200, "a puller must not be told that {path} is absent");
    }
    // These ask in order to sign or delete the image. oras would report an absent one as deleted.
    for agent in ["cosign/v2.4.0 go-containerregistry/v0.20.2", "oras/1.2.0", "unknown"] {
        assert_eq!(node.clone().with("User-Agent", agent).head(&manifest).status, 200, "{agent}");
    }
    // `helm push` skips the layers of a chart that it finds, so its next attempt must not find it.
    let helm = node.clone().with("User-Agent", "Helm/3.18.0");
    assert_refused(&helm, "copied", base, layer);
    assert_eq!([helm, node.clone().with("User-Agent", "unknown")].map(|it| it.head(&manifest).status), [404, 200]);
    cluster.aws(0).ecr("PutAccountSetting", &json!({"name": "BLOB_MOUNTING", "value": "ENABLED"}));
    for repository in [APP, "own/other"] {
        let mount = format!("/v2/{repository}/blobs/uploads/?mount={}&from={APP}", layer.digest());
        assert_eq!(node.request("POST", &mount, &[], b"").status, 202, "{repository}");
    }
    assert_refused(&node, "new-tag", base, layer);
    assert_refused(&node, "index", &Image::index(vec![base.clone()]), layer);
}

/// Pushes an image again whose blobs only the unreachable region has.
fn push_through_ecr(aws: &Aws, image: &Image) {
    let manifest = String::from_utf8(image.manifest.bytes().to_vec()).unwrap();
    let put = in_app(json!({"imageManifest": manifest, "imageTag": "again"}));
    assert_eq!(aws.try_ecr("PutImage", &put).unwrap_err().code(), "LayersNotFoundException");
    for blob in &image.blobs {
        let check = in_app(json!({"layerDigests": [blob.digest()]}));
        let availability = || aws.ecr("BatchCheckLayerAvailability", &check)["layers"][0]["layerAvailability"].take();
        assert_eq!(availability(), "UNAVAILABLE");
        let id = aws.ecr("InitiateLayerUpload", &in_app(json!({})))["uploadId"].take();
        let bytes = BASE64_STANDARD.encode(blob.bytes());
        let part = json!({"uploadId": id, "partFirstByte": 0, "partLastByte": blob.len() - 1, "layerPartBlob": bytes});
        aws.ecr("UploadLayerPart", &in_app(part));
        aws.ecr("CompleteLayerUpload", &in_app(json!({"uploadId": id, "layerDigests": [blob.digest()]})));
        assert_eq!(availability(), "AVAILABLE");
    }
    aws.ecr("PutImage", &put);
}

#[test]
fn an_index_over_cached_images_is_acknowledged_only_with_their_layers_and_keeps_them() {
    let (mut hub, [kept, evicted]) = (Upstream::start(), [5920, 5921].map(|seed| Image::oci(seed, &[1000])));
    let (cluster, cached) = (cluster_with_hub(&hub, 1).start(), "docker-hub/library/app");
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    cluster.node(0).run(&["rule", "set", "docker-hub", "--allow-push"]);
    let node = push::root(&cluster, 0);
    for (tag, image) in [("kept", &kept), ("evicted", &evicted)] {
        hub.put("library/app", tag, image);
        pull(&node, cached, tag, image);
    }
    let [kept, evicted] = [kept, evicted].map(|image| Image::index(vec![image]));
    wait_for("the push of an index", WAIT_TIMEOUT, || push::manifest(&node, cached, "own", &kept).status == 201);

    // One call of an SDK makes three changes here, and none may pass for a retry of another.
    let index = Image::index(Vec::from([5922, 5923].map(|seed| Image::oci(seed, &[1000]))));
    for child in &index.children {
        hub.put("library/app", "part", child);
        pull(&node, cached, child.digest(), child);
    }
    let text = String::from_utf8(index.manifest.bytes().to_vec()).unwrap();
    cluster.aws(0).ecr("PutImage", &json!({"repositoryName": cached, "imageManifest": text, "imageTag": "pinned"}));
    assert_eq!(node.get(&manifest_path(cached, "pinned")).text(), text);

    hub.off();
    wait_for("the eviction", WAIT_TIMEOUT, || {
        cluster.node(0).run(&["cache", "evict", "--to", "0%"]);
        holders(&cluster, &evicted.children[0].layers()[0]).is_empty()
    });
    assert_eq!(node.get(&blob_path(cached, &kept.children[0].layers()[0])).status, 200);
    assert_ne!(push::manifest(&node, cached, "other", &evicted).status, 201);
}

#[test]
fn a_node_without_a_majority_lets_no_push_be_skipped() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2));
    let image = Image::oci(5920, &[900]);
    push::image(&push::root(&cluster, 1), APP, "latest", &image);
    assert_eq!(containerd_lookup(&cluster, 1, "latest", &image), 200);
    cluster.kill(0);
    assert_eq!(containerd_lookup(&cluster, 1, "latest", &image), 503, "the majority may have moved the tag");
    pull(&push::root(&cluster, 1), APP, "latest", &image);
}
