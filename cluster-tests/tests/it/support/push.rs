//! Helpers for push tests: a cluster that accepts pushes, and one function for each step of a push, so that each step
//! can go to a different node.

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{Client, Cluster, Content, Image, aws::Aws, cluster::Builder, http::Response, wait_for_some};
use serde_json::json;

use crate::support::common::{WAIT_TIMEOUT, manifest_path};

/// Starts three nodes that create a repository on the first push to it.
#[track_caller]
pub fn cluster() -> Cluster {
    let cluster = Builder::new(crate::FLOTILLA, 3).start();
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    cluster.aws(0).ecr("CreateRepositoryCreationTemplate", &template);
    cluster
}

/// Returns a client for each of the three nodes, signed in as root.
pub fn nodes(cluster: &Cluster) -> [Client; 3] {
    [0, 1, 2].map(|node| root(cluster, node))
}

/// Returns a client for `node`, signed in as root.
#[track_caller]
pub fn root(cluster: &Cluster, node: usize) -> Client {
    signed_in(cluster.client(node), &cluster.aws(node))
}

/// Returns `client` with the access key of `principal` as its Basic credentials.
pub fn signed_in(client: Client, principal: &Aws) -> Client {
    client.with("Authorization", &authorization(principal))
}

/// Returns the `Authorization` header with the access key of `principal`.
pub fn authorization(principal: &Aws) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{}:{}", principal.access_key_id, principal.secret)))
}

/// Repeats `send` while it gets 503, as real clients do. A node answers 503 during an election, or when a membership
/// change leaves no node for a blob's second copy.
#[track_caller]
fn retry_on_503(send: impl Fn() -> Response) -> Response {
    wait_for_some("an answer other than 503", WAIT_TIMEOUT, || Some(send()).filter(|answer| answer.status != 503))
}

/// Starts an upload and returns its path, which is valid on every node.
#[track_caller]
pub fn begin(node: &Client, repository: &str) -> String {
    let begun = retry_on_503(|| node.request("POST", &format!("/v2/{repository}/blobs/uploads/"), &[], b""));
    assert_eq!(begun.status, 202, "{}", begun.text());
    begun.header("location").expect("an upload has a location").to_owned()
}

/// Sends the bytes `start..end` of the blob as one chunk of the upload.
#[track_caller]
pub fn append(node: &Client, upload: &str, blob: &Content, start: u64, end: u64) -> Response {
    let range = format!("{start}-{}", end - 1);
    node.request("PATCH", upload, &[("Content-Range", &range)], &blob.range(start, end))
}

/// Sends the bytes from `start` on, and completes the upload.
#[track_caller]
pub fn finish(node: &Client, upload: &str, blob: &Content, start: u64) {
    let done = send_rest(node, upload, blob, start);
    assert_eq!(done.status, 201, "{}", done.text());
}

fn send_rest(node: &Client, upload: &str, blob: &Content, start: u64) -> Response {
    let path = format!("{upload}?digest={}", blob.digest());
    node.request("PUT", &path, &[], &blob.range(start, blob.len()))
}

/// Uploads a blob. If completing the upload gets 503, starts over with a new upload.
#[track_caller]
pub fn blob(node: &Client, repository: &str, blob: &Content) {
    let done = retry_on_503(|| send_rest(node, &begin(node, repository), blob, 0));
    assert_eq!(done.status, 201, "{}", done.text());
}

/// Pushes the image's blobs and then its manifest.
#[track_caller]
pub fn image(node: &Client, repository: &str, reference: &str, image: &Image) {
    image.blobs.iter().for_each(|part| blob(node, repository, part));
    let pushed = retry_on_503(|| manifest(node, repository, reference, image));
    assert_eq!(pushed.status, 201, "{}", pushed.text());
}

/// Sends only the manifest, without retries.
#[track_caller]
pub fn manifest(node: &Client, repository: &str, reference: &str, image: &Image) -> Response {
    let headers = [("Content-Type", image.media_type)];
    node.request("PUT", &manifest_path(repository, reference), &headers, &image.manifest.bytes())
}

/// Tries once to push an image to a node that may be down. Returns whether the push was acknowledged.
pub fn try_image(node: &Client, repository: &str, reference: &str, image: &Image) -> bool {
    let put = |path: &str, headers: &[(&str, &str)], body: &[u8]| {
        node.try_request("PUT", path, headers, body).is_ok_and(|answer| answer.status == 201)
    };
    let is_taken = |blob: &Content| {
        let begun = node.try_request("POST", &format!("/v2/{repository}/blobs/uploads/"), &[], b"").ok();
        let upload = begun.as_ref().and_then(|begun| begun.header("location").filter(|_| begun.status == 202));
        let finish = |upload| put(&format!("{upload}?digest={}", blob.digest()), &[], &blob.range(0, blob.len()));
        upload.is_some_and(finish)
    };
    let media_type = [("Content-Type", image.media_type)];
    image.blobs.iter().all(is_taken) && put(&manifest_path(repository, reference), &media_type, &image.manifest.bytes())
}
