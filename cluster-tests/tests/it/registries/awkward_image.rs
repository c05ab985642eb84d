//! One awkward image takes every way into, through and out of the registry, and arrives with the same digests and tags.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use cluster_tests::{Client, Content, Image, Relay, wait_for};
use serde_json::json;

use super::sending::fixture::{FIRST, SECOND, Site, rule};
use crate::support::{
    common::{WAIT_TIMEOUT, blob_path, manifest_path},
    push,
};

const APP: &str = "team/app";

/// The image `v1` with all that belongs to it, in the order of its push.
#[derive(Default)]
struct Awkward {
    manifests: Vec<(Option<String>, Image)>,
}

fn with_sha512(mut image: Image) -> Image {
    image.manifest = image.manifest.with_sha512();
    image
}

impl Awkward {
    fn new() -> Self {
        let (mut all, small) = (Self::default(), Image::oci(1, &[10]));
        let foreign = Image::oci_for("arm64", 2, &[10]).with_layer_urls();
        let long = with_sha512(Image::of_layers(3, vec![Content::layer("long", 3, 10).with_sha512()]));
        let deep = (0..10).fold(foreign.clone(), |child, _| Image::index(vec![child]));
        let top = Image::index((0..260).map(|len| small.clone().padded(len)).chain([deep, long.clone()]).collect());
        all.add(Some("v1".to_owned()), &top);
        for subject in [&top, &foreign, &long] {
            let typed = |kind: &str| {
                Image::with_typed_layer(kind, Content::from_bytes(json!([kind, subject.digest()]).to_string()))
            };
            for (ending, kind) in [
                (".sig", "application/vnd.dev.cosign.simplesigning.v1+json"),
                (".att", "application/vnd.dsse.envelope.v1+json"),
                (".sbom", "text/spdx+json"),
                (".report", "text/plain"),
            ] {
                let attachment = if subject.digest() == long.digest() { with_sha512(typed(kind)) } else { typed(kind) };
                all.add(Some(subject.attachment_tag(ending)), &attachment);
            }
            let note = Image::referrer(4, subject);
            all.add(Some(subject.attachment_tag("")), &Image::index(vec![note.clone()]));
            for (kind, subject) in [
                ("application/vnd.dev.sigstore.bundle.v0.3+json", subject),
                ("application/jose+json", subject),
                ("application/openvex+json", subject),
                ("application/cose", &note),
            ] {
                all.add(None, &typed(kind).attached_to(subject));
            }
        }
        all
    }

    fn add(&mut self, tag: Option<String>, image: &Image) {
        image.children.iter().for_each(|child| self.add(None, child));
        self.manifests.push((tag, image.clone()));
    }

    /// Returns the image without its attachments.
    fn bare(&self) -> Self {
        Self { manifests: self.manifests.split_inclusive(|(tag, _)| tag.is_some()).next().unwrap().to_vec() }
    }

    fn blobs(&self) -> BTreeMap<&str, &Content> {
        self.manifests.iter().flat_map(|(_, image)| &image.blobs).map(|blob| (blob.digest(), blob)).collect()
    }

    fn push(&self, node: &Client) {
        self.blobs().values().for_each(|blob| push::blob(node, APP, blob));
        for (tag, image) in &self.manifests {
            let reference =
                format!("{}{}", image.digest(), tag.as_ref().map(|tag| format!("?tag={tag}")).unwrap_or_default());
            wait_for(&reference, WAIT_TIMEOUT, || push::manifest(node, APP, &reference, image).status == 201);
        }
    }

    #[track_caller]
    fn assert_served(&self, node: &Client, repository: &str) {
        for (tag, image) in &self.manifests {
            let answer = node.get(&manifest_path(repository, tag.as_deref().unwrap_or(image.digest())));
            assert_eq!(
                (answer.status, answer.header("docker-content-digest")),
                (200, Some(image.digest())),
                "{tag:?}: {}",
                answer.text()
            );
        }
        for (digest, blob) in self.blobs() {
            assert_eq!(
                node.get(&blob_path(repository, blob)).text().as_bytes(),
                String::from_utf8_lossy(&blob.bytes()).as_bytes(),
                "{digest}"
            );
        }
    }

    #[track_caller]
    fn assert_stored(&self, site: &Site, repository: &str) {
        let expected = self.manifests.iter().map(|(tag, image)| (tag.clone(), image.digest().to_owned())).collect();
        let differing = Vec::from_iter(stored(site, repository).symmetric_difference(&expected).cloned());
        assert!(differing.is_empty(), "{differing:?}");
        self.assert_served(&site.client(), repository);
    }
}

fn stored(site: &Site, repository: &str) -> BTreeSet<(Option<String>, String)> {
    let listed = site.aws().ecr("ListImages", &json!({"repositoryName": repository, "maxResults": 1000}));
    let ids = listed["imageIds"].as_array().unwrap().iter();
    ids.map(|id| (id["imageTag"].as_str().map(str::to_owned), id["imageDigest"].as_str().unwrap().to_owned())).collect()
}

/// Runs a command, and returns its warnings.
#[track_caller]
fn run(site: &Site, line: &str) -> String {
    let output = site.cluster.node(0).command(&Vec::from_iter(line.split_whitespace())).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn an_awkward_image_arrives_whole_by_every_way() {
    let (relay, image, folder) = (Relay::start(), Awkward::new(), tempfile::tempdir().unwrap());
    let [archive, secret, backup] =
        ["app.tar", "secret", "backup"].map(|name| folder.path().join(name).display().to_string());
    let mut first =
        Site::start_with(FIRST, 2, &[("second", relay.url())], |it| it.regions(&["us-east-1", "eu-west-1"]));
    let mut second = Site::start(SECOND, 1, &[("first", first.cluster.node(0).endpoint().to_owned())]);
    relay.open(second.host());
    first.add_remote("second", SECOND, &second.admit(FIRST, &[]));
    first.set_rules(&[rule(SECOND, false), json!({"destinations": [{"region": "eu-west-1", "registryId": FIRST}]})]);
    image.push(&first.client());
    image.assert_stored(&first, APP);

    run(&first, &format!("image export {APP}:v1 -o {archive}"));
    run(&second, &format!("image import {archive} --to imported"));
    image.assert_stored(&second, "imported");
    let warnings = run(&first, &format!("image export {APP}:v1 --platform linux/arm64/v8 -o {archive}"));
    assert!(warnings.contains("with its signatures"), "{warnings}");

    let (keys, v1) = (first.aws(), json!({"repositoryName": APP, "imageId": {"imageTag": "v1"}}));
    fs::write(&secret, &keys.secret).unwrap();
    let login = format!("--username {} --password-file {secret}", keys.access_key_id);
    run(&second, &format!("migrate first.example.com --prefix moved {login}"));
    image.assert_stored(&second, "moved/team/app");

    run(&second, &format!("secret put first {login}"));
    for prefix in ["cached", "warmed"] {
        run(&second, &format!("rule add {prefix} first.example.com --secret first"));
    }
    run(&second, "cache warm warmed/team/app:v1");
    image.assert_served(&second.client(), "cached/team/app");

    wait_for("the region and the remote", WAIT_TIMEOUT, || {
        let statuses = keys.ecr("DescribeImageReplicationStatus", &v1)["replicationStatuses"].take();
        [0, 1].iter().all(|at| statuses[at]["status"] == "COMPLETE")
    });
    image.assert_stored(&second, APP);
    let far = push::root(&first.cluster, 1);
    first.cluster.kill(0);
    image.assert_served(&far, APP);
    drop(first);
    image.assert_stored(&second, "cached/team/app");
    image.bare().assert_served(&second.client(), "warmed/team/app");

    // One signature of the index lets all parts pass. The other repositories are backed up although they are refused.
    second.aws().sign_pushes(&second.aws().create_signing_profile("release"), &["team/*"]);
    run(&second, "repository gate ROOT --signed-by-profile release");
    assert_eq!(second.client().get(&manifest_path(APP, "v1")).status, 403);
    push::image(&second.client(), APP, "v1", &image.bare().manifests.last().unwrap().1);
    image.assert_served(&second.client(), APP);
    run(&second, &format!("backup --to {backup} --passphrase-file {secret}"));
    run(&second, &format!("dr drill --from {backup} --passphrase-file {secret}"));
    let data = second.cluster.node(0).folder().display().to_string();
    second.cluster.kill(0);
    let credentials = fs::read(second.cluster.node(0).credentials()).unwrap();
    fs::remove_dir_all(&data).unwrap();
    run(&second, &format!("restore --from {backup} --data {data} --passphrase-file {secret}"));
    fs::write(second.cluster.node(0).credentials(), credentials).unwrap();
    second.cluster.restart(0);
    run(&second, "repository gate ROOT --off");
    image.assert_stored(&second, "imported");

    assert_expires_as_one(&second, &image, "imported");
    assert_deletion_names_the_rest(&second, &image, "moved/team/app");
}

fn assert_expires_as_one(site: &Site, image: &Awkward, repository: &str) {
    let selection = json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 1});
    let policy = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
    site.aws()
        .ecr("PutLifecyclePolicy", &json!({"repositoryName": repository, "lifecyclePolicyText": policy.to_string()}));
    run(site, &format!("lifecycle run {repository}"));
    image.assert_stored(site, repository);
    site.push(repository, "v2", &Image::oci(9, &[10]));
    run(site, &format!("lifecycle run {repository}"));
    assert_eq!(stored(site, repository).len(), 1);
}

fn assert_deletion_names_the_rest(site: &Site, image: &Awkward, repository: &str) {
    let layer = blob_path(repository, &image.manifests[0].1.layers()[0]);
    // A replication rule makes deleted images restorable.
    site.set_rules(&[json!({"destinations": [{"region": "eu-west-1", "registryId": SECOND}]})]);
    let advice = run(site, &format!("image delete {repository}:v1"));
    assert_eq!(site.client().request("DELETE", &layer, &[], b"").status, 409);
    let (images, attachments) = advice.split_once('\n').expect(&advice);
    assert!(attachments.contains("the attachments of a deleted image stay"), "{advice}");
    run(site, images.split_once("run: flotilla ").expect(&advice).1);
    assert_eq!(stored(site, repository).len(), image.manifests.len() - image.bare().manifests.len());
    // Other repositories share the layer.
    assert_eq!(["DELETE", "GET"].map(|method| site.client().request(method, &layer, &[], b"").status), [202, 404]);
    image.assert_served(&site.client(), APP);
    run(site, &format!("image restore {repository}@{}", image.bare().manifests.last().unwrap().1.digest()));
    image.assert_stored(site, repository);
}

#[test]
fn the_advice_after_a_deletion_removes_every_attachment() {
    let (site, image) = (Site::start(FIRST, 1, &[]), Image::oci(20, &[10]));
    let mut all = Awkward::default();
    all.add(Some("v1".to_owned()), &image);
    all.add(Some(image.attachment_tag(".sig")), &Image::oci(21, &[10]));
    all.add(Some(image.attachment_tag("")), &Image::index(vec![Image::referrer(22, &image)]));
    // One page lists at most 50 referrers.
    (1..=50).for_each(|len| all.add(None, &Image::referrer(23, &image).padded(len)));
    all.push(&site.client());
    let advice = run(&site, &format!("image delete {APP}:v1"));
    assert_eq!(run(&site, advice.split_once("run: flotilla ").expect(&advice).1), "");
    assert_eq!(stored(&site, APP), BTreeSet::new());
}
