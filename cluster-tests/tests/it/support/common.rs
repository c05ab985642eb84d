//! Helpers for most tests: a *hub* (a scripted upstream that stands in for Docker Hub), a server that caches it, and a
//! pull that verifies every byte.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use cluster_tests::{
    Client, Content, Flotilla, Image, Upstream, aws::Aws, http::Fetched, image::ACCEPT_ALL, process::Builder,
    upstream::Request,
};
use serde_json::json;

pub const MIB: u64 = 1 << 20;
/// How long to wait for a condition, generous enough for a busy two-core machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The upstream host of the default rule `docker-hub`.
pub const DOCKER_HUB: &str = "registry-1.docker.io";

/// Returns a builder for a server that uses `hub` as Docker Hub.
pub fn server_with_hub(hub: &Upstream) -> Builder {
    Builder::new(crate::FLOTILLA).upstream(DOCKER_HUB, hub)
}

/// Starts a hub that has `image` as `library/app:latest`, and a server that caches the hub.
pub fn with_image(image: &Image) -> (Upstream, Flotilla) {
    let hub = Upstream::start();
    hub.put("library/app", "latest", image);
    let flotilla = server_with_hub(&hub).start();
    (hub, flotilla)
}

/// The server's name for the repository of [`with_image`].
pub const APP: &str = "docker-hub/library/app";

pub fn manifest_path(repository: &str, reference: &str) -> String {
    format!("/v2/{repository}/manifests/{reference}")
}

pub fn blob_path(repository: &str, content: &Content) -> String {
    format!("/v2/{repository}/blobs/{}", content.digest())
}

/// Returns a client that accepts every manifest media type.
pub fn client(flotilla: &Flotilla) -> Client {
    flotilla.client().with("Accept", ACCEPT_ALL)
}

/// Pulls `image` with its blobs and child images, and verifies every byte.
#[track_caller]
pub fn pull(client: &Client, repository: &str, reference: &str, image: &Image) {
    let manifest = client.get(&manifest_path(repository, reference));
    assert_eq!(manifest.status, 200, "{repository}:{reference}: {}", manifest.text());
    assert!(manifest.body == image.manifest.bytes(), "the manifest of {repository}:{reference} is not verbatim");
    assert_eq!(manifest.header("content-type"), Some(image.media_type));
    assert_eq!(manifest.header("docker-content-digest"), Some(image.digest()));
    for child in &image.children {
        pull(client, repository, child.digest(), child);
    }
    for blob in &image.blobs {
        assert_complete(&client.fetch(&blob_path(repository, blob), &[]), blob);
    }
}

/// Asserts that the download succeeded and equals `content`.
#[track_caller]
pub fn assert_complete(fetched: &Fetched, content: &Content) {
    assert_eq!(fetched.status, 200, "{fetched:?}");
    assert!(fetched.complete, "{fetched:?}");
    assert_eq!(fetched.received_bytes, content.len(), "{fetched:?}");
    assert!(fetched.matches(content), "wrong bytes: {fetched:?}");
}

/// Asserts that the download failed or broke off, so that no client could mistake it for the complete blob.
#[track_caller]
pub fn assert_incomplete(fetched: &Fetched, content: &Content) {
    let passes = fetched.status == 200 && fetched.complete;
    assert!(!passes, "a wrong or missing blob of {} B was delivered as whole: {fetched:?}", content.len());
}

/// Returns the body of a shell script that stands in for `flotilla` when a test runs commands from the documentation
/// verbatim. The script points Docker Hub at `hub`. It also retries `flotilla env`, whose 15 s timeout is too short on
/// a busy machine.
pub fn flotilla_wrapper_script(hub: &str) -> String {
    let program = crate::FLOTILLA;
    format!(
        "case \"$1\" in\n\
         dev) shift; set -- dev --upstream {DOCKER_HUB}={hub} \"$@\" ;;\n\
         env) for try in 1 2 3; do {program} \"$@\" && exit; done ;;\n\
         esac\n\
         exec {program} \"$@\""
    )
}

/// Creates a pull-through cache rule for `host` through the API.
pub fn create_rule(aws: &Aws, prefix: &str, host: &str) {
    aws.ecr("CreatePullThroughCacheRule", &json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": host}));
}

/// Returns the status and the OCI error code of one GET. It never retries, because even the first response must be
/// correct.
pub fn status_of(client: &Client, path: &str) -> (u16, String) {
    let response = client.get(path);
    (response.status, response.error_code())
}

/// Sets the stop flag on drop. Client threads then end even if the test panics, so their thread scope does not hang.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Asserts that the upstream sent `blob` once: in one response, or from 64 MiB on possibly in ranges.
#[track_caller]
pub fn assert_fetched_once(hub: &Upstream, blob: &Content) {
    let (mut gets, sent) = (hub.requests(), hub.blob_bytes_sent(blob.digest()));
    gets.retain(|request| request.method == "GET" && request.path.ends_with(blob.digest()) && request.status < 300);
    if blob.len() < 64 * MIB || gets.len() == 1 {
        assert_eq!((gets.len(), sent), (1, blob.len()), "{gets:?}");
        return;
    }
    // Only the first stream is closed early, which loses the bytes in the socket buffers.
    let (first, ranges) = gets.split_first().expect("the blob must be requested");
    assert!(ranges.iter().all(|request| request.status == 206), "only one request may be for all bytes: {gets:?}");
    let start = |request: &Request| -> u64 {
        let range = request.header("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        range.and_then(|(start, _)| start.parse().ok()).expect("a range")
    };
    let mut parts: Vec<_> = ranges.iter().map(|request| (start(request), request.sent_bytes)).collect();
    parts.sort_unstable();
    let end = parts.iter().try_fold(parts[0].0, |end, (start, sent)| (*start == end).then_some(end + sent));
    assert_eq!(end, Some(blob.len()), "the ranges must neither overlap nor leave a gap: {parts:?}");
    assert!(first.sent_bytes <= parts[0].0 + 16 * MIB, "the first stream must end where the ranges begin: {gets:?}");
}

/// Returns the library that sets a process's clocks.
pub(crate) fn find_faketime() -> Option<PathBuf> {
    let folders = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    folders.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1")).find(|file| file.exists())
}
