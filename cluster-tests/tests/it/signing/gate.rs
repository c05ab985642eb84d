//! A gate that demands a signature, as cosign meets it.

use cluster_tests::{
    Image,
    clients::{Cosign, required},
    cluster::Builder,
    wait_for,
};
use serde_json::json;

use crate::support::{
    common::{WAIT_TIMEOUT, manifest_path},
    push,
};

#[test]
fn cosign_signs_a_refused_image_by_its_tag_in_both_formats_and_a_report_names_only_unsigned_images() {
    let Some(cosign) = required(Cosign::with_new_key(), "cosign") else { return };
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (node, root, client) = (cluster.node(0), cluster.aws(0), push::root(&cluster, 0));
    root.ecr("CreateRepository", &json!({"repositoryName": "team/app"}));
    node.run(&["repository", "gate", "team/", "--signed-by-key", cosign.public_key().to_str().unwrap()]);
    cosign.log_in(node.host(), &root.access_key_id, &root.secret);
    let child = Image::oci(1, &[100]);
    push::image(&client, "team/app", child.digest(), &child);
    let images = [("bundle", Image::index(vec![child.clone()])), ("tag", Image::oci(2, &[100]))];
    let pull = |reference: &str| client.get(&manifest_path("team/app", reference));
    for (tag, image) in &images {
        push::image(&client, "team/app", tag, image);
        assert!(pull(tag).status == 403 && pull(tag).text().contains("it has no signature"), "{}", pull(tag).text());
    }
    cosign.sign_as_referrer(&[format!("{}/team/app:bundle", node.host())]);
    cosign.sign_as_tag(&[format!("{}/team/app:tag", node.host())]);

    // A gate that only reports has verified nothing yet, and must not report these pulls for that reason.
    node.run(&["repository", "gate", "team/", "--report-unsigned"]);
    push::image(&client, "team/app", "unsigned", &Image::oci(3, &[100]));
    let signed = ["bundle", "tag", child.digest()];
    for reference in signed.into_iter().chain(["unsigned"]) {
        assert_eq!(pull(reference).status, 200, "{reference}");
    }
    node.run(&["repository", "gate", "team/", "--report-unsigned=false"]);
    assert_eq!(signed.map(|reference| pull(reference).status), [200; 3]);
    assert_eq!(pull("unsigned").status, 403);
    let reported = || cluster.sum("flotilla_gate_objections_total", &[r#"result="reported""#]);
    wait_for("the report", WAIT_TIMEOUT, || reported() >= 1.0);
    assert_eq!(reported(), 1.0);
    let explained = node.run(&["explain", "team/app:tag"]);
    assert!(explained.contains("trusted (cosign tag), by key "), "{explained}");
}
