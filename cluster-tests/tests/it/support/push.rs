//! What the scenarios of pushes begin with: a cluster that takes them, and a client that sends one request at a time, so
//! that each may go to another node.

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{Client, Cluster, Content, Image, aws::Aws, cluster::Builder, http::Response, wait_for_some};
use serde_json::json;

use crate::support::common::{SOON, manifest_path};

/// Three nodes that make a repository of whatever is pushed.
#[track_caller]
pub fn cluster() -> Cluster {
    let cluster = Builder::new(crate::FLOTILLA, 3).start();
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    cluster.aws(0).ecr("CreateRepositoryCreationTemplate", &template);
    cluster
}

/// Root, at each of the three.
pub fn nodes(cluster: &Cluster) -> [Client; 3] {
    [0, 1, 2].map(|node| root(cluster, node))
}

/// At one node.
#[track_caller]
pub fn root(cluster: &Cluster, node: usize) -> Client {
    signed_in(cluster.client(node), &cluster.aws(node))
}

/// With the key of that principal as its login.
pub fn signed_in(client: Client, principal: &Aws) -> Client {
    let login = BASE64_STANDARD.encode(format!("{}:{}", principal.access_key_id, principal.secret));
    client.with("Authorization", &format!("Basic {login}"))
}

/// As clients do it: what is answered with 503 is sent again. Who leads may be open for a moment, and so may be where the second
/// copy of a blob goes while nodes come and go.
#[track_caller]
fn patiently(send: impl Fn() -> Response) -> Response {
    wait_for_some("an answer other than 503", SOON, || Some(send()).filter(|answer| answer.status != 503))
}

/// Begins an upload; its path, which is the same at every node.
#[track_caller]
pub fn begin(node: &Client, repository: &str) -> String {
    let begun = patiently(|| node.request("POST", &format!("/v2/{repository}/blobs/uploads/"), &[], b""));
    assert_eq!(begun.status, 202, "{}", begun.text());
    begun.header("location").expect("an upload has a location").to_owned()
}

/// Sends the bytes `start..end` of the blob, which is not all of it.
#[track_caller]
pub fn append(node: &Client, upload: &str, blob: &Content, start: u64, end: u64) -> Response {
    let range = format!("{start}-{}", end - 1);
    node.request("PATCH", upload, &[("Content-Range", &range)], &blob.range(start, end))
}

/// Sends the bytes from `start` on, and makes a blob of the upload.
#[track_caller]
pub fn finish(node: &Client, upload: &str, blob: &Content, start: u64) {
    let done = send_rest(node, upload, blob, start);
    assert_eq!(done.status, 201, "{}", done.text());
}

fn send_rest(node: &Client, upload: &str, blob: &Content, start: u64) -> Response {
    let path = format!("{upload}?digest={}", blob.digest());
    node.request("PUT", &path, &[], &blob.range(start, blob.len()))
}

/// In an upload of its own, and in another one when the end of that is refused for the moment.
#[track_caller]
pub fn blob(node: &Client, repository: &str, blob: &Content) {
    let done = patiently(|| send_rest(node, &begin(node, repository), blob, 0));
    assert_eq!(done.status, 201, "{}", done.text());
}

/// All of it, the manifest last.
#[track_caller]
pub fn image(node: &Client, repository: &str, reference: &str, image: &Image) {
    image.blobs.iter().for_each(|part| blob(node, repository, part));
    let pushed = patiently(|| manifest(node, repository, reference, image));
    assert_eq!(pushed.status, 201, "{}", pushed.text());
}

/// Sends the manifest alone, once.
#[track_caller]
pub fn manifest(node: &Client, repository: &str, reference: &str, image: &Image) -> Response {
    let headers = [("Content-Type", image.media_type)];
    node.request("PUT", &manifest_path(repository, reference), &headers, &image.manifest.bytes())
}

/// Makes one attempt, at a node that may be down. Returns whether the image was acknowledged.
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
