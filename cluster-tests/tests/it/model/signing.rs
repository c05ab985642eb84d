//! Signs all pushes below one prefix, whose gate demands that signature. Every pull there that the model expects to
//! succeed therefore also shows that the image's signature has survived.

use serde_json::{Value, json};

use super::{
    catalogue::REPOSITORIES,
    client::{Attempt, Node, ensure},
    reference::{Model, Verdict},
    site::eventually,
};

const PREFIX: &str = "secret/";
const FORMATS: [&str; 2] = ["application/vnd.cncf.notary.signature", "application/vnd.dev.sigstore.bundle.v0.3+json"];

pub fn prepare(node: &Node) {
    node.aws.sign_pushes(&node.aws.create_signing_profile("model"), &[&format!("{PREFIX}*")]);
    eventually(|| node.run(&format!("repository gate {PREFIX} --signed-by-profile model")));
}

pub fn covers(prefix: &str) -> bool {
    PREFIX.strip_suffix('/') == Some(prefix)
}

/// Returns whether an entry of `DescribeImages` is a managed signature, or an imported copy of one.
pub fn is_signature(details: &Value) -> bool {
    FORMATS.iter().any(|format| details["artifactMediaType"] == *format)
}

/// Returns names and sizes for the blobs of a signature: the empty configuration that all share, and its envelope.
pub fn blobs(details: &Value) -> [(String, u64); 2] {
    let envelope = details["imageSizeInBytes"].as_u64().unwrap() - 2;
    [("{}".to_owned(), 2), (details["imageDigest"].to_string(), envelope)]
}

/// Checks that the images below the prefix are signed, and that no others have a status.
pub fn compare(node: &Node, model: &Model<'_>) -> Attempt {
    // An image waits for its signature while its repository's key is unusable.
    let is_open = |verdict| matches!(verdict, Verdict::Served | Verdict::ManifestRefused);
    let mut open = model.state.held().filter(|(at, item)| is_open(model.verdict(*at, *item)));
    open.try_for_each(|(repository, item)| {
        let (name, digest) = (REPOSITORIES[repository].name, model.catalogue.items[item].image.digest());
        let input = json!({"repositoryName": name, "imageId": {"imageDigest": digest}});
        let described = node.ecr("DescribeImageSigningStatus", &input)?;
        let found: Vec<_> = described["signingStatuses"].as_array().unwrap().iter().map(|it| &it["status"]).collect();
        let expected = Vec::from_iter(name.starts_with(PREFIX).then_some("COMPLETE"));
        ensure(found == expected, || format!("item {item} of {name} has the signing status {described}"))
    })
}
