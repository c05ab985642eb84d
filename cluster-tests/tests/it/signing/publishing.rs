//! Real tools publish, copy and verify behind a gate, while refused images stay refused.

use std::{fs, process::Command};

use cluster_tests::{
    Content, Image,
    clients::{Cosign, Tool, installed, required, run},
    process::files_below,
    wait_for,
};
use serde_json::json;

use crate::{
    registries::sending::fixture::{FIRST, Site},
    support::common::{WAIT_TIMEOUT, blob_path, manifest_path},
};

const APP: &str = "team/app";

fn gated_site() -> Option<(Site, Cosign)> {
    let (cosign, site) = (required(Cosign::with_new_key(), "cosign")?, Site::start(FIRST, 1, &[]));
    site.cluster.node(0).run(&["repository", "gate", "ROOT", "--signed-by-key", cosign.public_key().to_str().unwrap()]);
    cosign.log_in(site.host(), &site.aws().access_key_id, &site.aws().secret);
    Some((site, cosign))
}

#[track_caller]
fn assert_refused(mut command: Command) {
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("it has no signature"), "{command:?}: {said}");
}

#[test]
fn helm_oras_crane_and_buildx_publish_what_they_cannot_pull_until_it_is_signed() {
    let tools = ["helm", "oras", "crane", "docker-buildx"].map(|name| required(installed(name), name));
    let ([Some(helm), Some(oras), Some(crane), Some(buildx)], Some((site, cosign))) = (&tools, gated_site()) else {
        return;
    };
    let line = |tool: &Tool, line: &str| {
        let mut command = cosign.beside(tool);
        command.args(line.replace("HOST", site.host()).split(' '));
        command
    };
    let image = Image::oci(1, &[100]);
    site.push(APP, "v1", &image);
    for (tool, arguments) in [
        (helm, "create shop"),
        (helm, "package shop"),
        (helm, "push --plain-http shop-0.1.0.tgz oci://HOST/team"),
        (oras, "tag --plain-http HOST/team/app:v1 by-oras"),
        (oras, "attach --plain-http --artifact-type application/spdx+json HOST/team/app:v1 root.json shop"),
        (oras, "manifest fetch-config --plain-http -o config.json HOST/team/shop:0.1.0"),
        (oras, "attach --plain-http --artifact-type a/b HOST/team/shop:0.1.0 shop-0.1.0.tgz config.json"),
        (crane, "tag HOST/team/app:v1 by-crane"),
        (crane, "index append -m HOST/team/app:v1 -t HOST/team/app:crane-index"),
        (buildx, "imagetools create -t HOST/team/app:buildx-index HOST/team/app:v1"),
    ] {
        run(&mut line(tool, arguments));
    }
    let pulls = [
        (helm, "pull --plain-http oci://HOST/team/shop --version 0.1.0"),
        (crane, "pull HOST/team/app:by-oras app.tar"),
        (oras, "cp -r --from-plain-http --to-oci-layout HOST/team/app:by-crane copy:v1"),
    ];
    pulls.iter().for_each(|(tool, arguments)| assert_refused(line(tool, arguments)));
    for path in
        [manifest_path(APP, "crane-index"), manifest_path(APP, "buildx-index"), blob_path(APP, &image.layers()[0])]
    {
        assert_eq!(site.client().get(&path).status, 403, "{path}");
    }
    let mut embedding = Image::with_typed_layer("application/vnd.oci.image.layer.v1.tar", Content::from_bytes("abc"));
    let mut manifest: serde_json::Value = serde_json::from_slice(&embedding.manifest.bytes()).unwrap();
    manifest["layers"][0]["data"] = "YWJj".into();
    embedding.manifest = Content::from_bytes(manifest.to_string());
    site.push(APP, "embedding", &embedding);
    assert_refused(line(crane, "manifest HOST/team/app:embedding"));

    cosign.sign_as_referrer(&["team/shop:0.1.0", "team/app:v1"].map(|name| format!("{}/{name}", site.host())));
    // A newer refused image must not hold back the layer that it shares with a signed one.
    site.push(APP, "v2", &Image::of_layers(2, image.layers().to_vec()));
    pulls.iter().for_each(|(tool, arguments)| drop(run(&mut line(tool, arguments))));
    assert_refused(line(crane, "pull HOST/team/app:v2 other-config.tar"));
    // Nor must an unsigned artifact hold back the file that it shares with an attachment.
    run(&mut line(oras, "push --plain-http HOST/team/app:v1-sbom root.json"));
    let file = Content::from_bytes(fs::read(cosign.public_key().with_file_name("root.json")).unwrap());
    run(&mut line(crane, &format!("blob HOST/team/app@{}", file.digest())));
    site.aws().ecr("PutAccountSetting", &json!({"name": "BLOB_MOUNTING", "value": "ENABLED"}));
    assert_refused(line(crane, "copy HOST/team/app:v2 HOST/other/app:v2"));
}

#[test]
fn cosign_reports_no_unreadable_signature_as_made_and_signs_again_once_it_is_lost() {
    let Some(cosign) = required(Cosign::with_new_key(), "cosign") else { return };
    let mut site = Site::start(FIRST, 2, &[]);
    cosign.log_in(site.host(), &site.aws().access_key_id, &site.aws().secret);
    let (image, names) = (Image::oci(1, &[100]), [format!("{}/{APP}:v1", site.host())]);
    site.push(APP, "v1", &image);
    cosign.sign_as_tag(&names);
    let signatures = site.client().get(&manifest_path(APP, &image.attachment_tag(".sig"))).json();
    let lost = [&signatures["config"], &signatures["layers"][0]].map(|it| it["digest"].as_str().unwrap());
    (0..2).for_each(|node| site.cluster.kill(node));
    for file in (0..2).flat_map(|node| files_below(&site.cluster.node(node).folder().join("blobs/sealed"))) {
        if lost.iter().any(|digest| file.ends_with(digest.replace(':', "-"))) {
            fs::remove_file(file).unwrap();
        }
    }
    site.cluster.restart(0);
    let refused = cosign.tag_signing(&names).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("no reachable node"), "the absent node may have them: {said}");

    site.cluster.restart(1);
    wait_for("a new signature", WAIT_TIMEOUT, || cosign.tag_signing(&names).output().unwrap().status.success());
    run(&mut cosign.verify(&names[0]));
}

#[test]
fn the_bytes_of_its_layers_decide_whether_a_manifest_passes_as_an_attachment() {
    let Some((site, _)) = gated_site() else { return };
    let (subject, statement) = (Image::oci(1, &[100]), "application/vnd.in-toto+json");
    let status = |repository: &str, reference: &str, image: &Image| {
        site.push(repository, reference, image);
        site.client().get(&manifest_path(repository, reference)).status
    };
    assert_eq!(status("flotilla-scanning/trivy-db", "2", &Image::artifact(1)), 200);
    assert_eq!(status("flotilla-scanning/trivy-db", "3", &subject), 403);
    for gate in [&["--report-unsigned=false"][..], &["--no-signers", "--severity", "high"]] {
        site.cluster.node(0).run(&[&["repository", "gate", "ROOT"], gate].concat());
        for (layer, expected) in [(Content::from_bytes("{}"), 200), (subject.layers()[0].clone(), 403)] {
            let claimed = Image::with_typed_layer(statement, layer).attached_to(&subject);
            for reference in [claimed.digest(), &subject.attachment_tag(".att")] {
                assert_eq!(status(APP, reference, &claimed), expected, "{gate:?} {reference}");
            }
        }
    }
}

#[test]
fn cosign_verifies_both_a_teams_tagged_signatures_and_the_managed_one() {
    let Some((site, cosign)) = gated_site() else { return };
    site.aws().sign_pushes(&site.aws().create_signing_profile("release"), &["team/*"]);
    let (exported, managed) = (
        site.aws().flotilla("ExportSigningProfile", &json!({"profileName": "release"})),
        cosign.public_key().with_file_name("release.pub"),
    );
    fs::write(&managed, exported["publicKey"].as_str().unwrap()).unwrap();
    site.push(APP, "v1", &Image::oci(1, &[100]));
    let image = format!("{}/{APP}:v1", site.host());
    wait_for("the managed signature", WAIT_TIMEOUT, || {
        cosign.verify_with(&managed, &image).output().unwrap().status.success()
    });
    let as_tag = ["--use-signing-config=false", "--new-bundle-format=false", "--tlog-upload=false"];
    run(cosign.command(&["attest", "--yes", "--key=cosign.key", "--predicate=root.json", &image]).args(as_tag));
    run(&mut cosign.command(&[
        "verify-attestation",
        "--insecure-ignore-tlog",
        "--trusted-root=root.json",
        "--key=cosign.pub",
        &image,
    ]));
    run(&mut cosign.verify_with(&managed, &image));
    assert!(!cosign.verify(&image).output().unwrap().status.success(), "the team has not signed yet");
    run(&mut cosign.command(&["copy", "--force", "--only=sig", &image, &image.replace(":v1", ":copy")]));
    site.aws().ecr("PutImageTagMutability", &json!({"repositoryName": APP, "imageTagMutability": "IMMUTABLE"}));
    // The second signature equals the first, so cosign writes the tag back unchanged.
    cosign.sign_as_tag(&[image.clone(), image.clone()]);
    run(&mut cosign.verify(&image));
    run(&mut cosign.verify_with(&managed, &image));

    // The team's tag must hold no copy that outlives the managed signature.
    let (subject, tag) = (Image::oci(1, &[100]), |image: &Image| manifest_path(APP, &image.attachment_tag(".sig")));
    let referrers = site.client().get(&format!("/v2/{APP}/referrers/{}", subject.digest())).json();
    for referrer in referrers["manifests"].as_array().unwrap() {
        let ids = json!([{"imageDigest": referrer["digest"]}]);
        site.aws().ecr("BatchDeleteImage", &json!({"repositoryName": APP, "imageIds": ids}));
    }
    assert_eq!(site.client().get(&tag(&subject)).json()["layers"].as_array().unwrap().len(), 1);
    run(&mut cosign.verify(&image));
    site.cluster.node(0).run(&["repository", "gate", "ROOT", "--no-signers", "--signed-by-profile", "release"]);
    assert_eq!(site.client().get(&manifest_path(APP, "v1")).status, 403);
}
