//! Tests that a brief fault of an upstream stays brief, and that a lasting rate limit is respected.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use serde_json::json;

use super::{
    Node, digest, elapse, name,
    server::{Reply, Request, Server},
    tag,
};
use crate::UpstreamError;

const CONTENT: &[u8] = b"{}";

fn block_page() -> Reply {
    Reply::new(403).header("Content-Type", "text/html").body("<html>The request is blocked.</html>")
}

fn challenge(request: &Request, path: &str) -> Reply {
    let realm = format!(r#"Bearer realm="http://{}{path}""#, request.header("host").unwrap());
    Reply::new(401).header("WWW-Authenticate", realm)
}

/// Starts a registry with a token service and a CDN. The first `times` requests below the path `at` get `fault`.
async fn registry(at: &'static str, times: usize, fault: fn() -> Reply) -> Server {
    let faults = AtomicUsize::new(0);
    Server::start(move |request| match request.target.as_str() {
        target if target.starts_with(at) && faults.fetch_add(1, Ordering::Relaxed) < times => fault(),
        target if target.starts_with("/token") => Reply::ok(r#"{"token":"t"}"#),
        "/cdn" => Reply::ok(CONTENT),
        _ if request.header("authorization").is_none() => challenge(request, "/token"),
        _ => Reply::redirect("/cdn"),
    })
    .await
}

#[tokio::test]
async fn one_429_or_block_page_fails_no_request() {
    let faults: [fn() -> Reply; 4] = [
        || Reply::new(429),
        || Reply::new(429).header("Retry-After", "1"),
        block_page,
        || Reply::new(403).body("\n<!DOCTYPE html><title>No content type</title>"),
    ];
    let check = async |number: usize, at| {
        let server = registry(at, 1, faults[number]).await;
        let manifest = Node::new(&server).anonymous().manifest(&name(), &tag()).await;
        assert!(manifest.is_ok(), "fault {number} at {at}: {manifest:?}");
        let server = registry(at, 1, faults[number]).await;
        let length = Node::new(&server).anonymous().blob_head(&name(), &digest(CONTENT)).await;
        assert!(length.is_ok(), "fault {number} at {at}: {length:?}");
        let server = registry(at, 1, faults[number]).await;
        let error = Node::new(&server).anonymous().blob(&name(), &digest(CONTENT), 0).await.err();
        assert!(error.is_none(), "fault {number} at {at}: {error:?}");
    };
    join_all((0..faults.len()).flat_map(|number| ["/v2/team", "/token", "/cdn"].map(|at| check(number, at)))).await;
}

#[tokio::test]
async fn a_lasting_block_page_is_an_outage_but_a_mislabelled_denial_is_a_denial() {
    for at in ["/v2/", "/token", "/cdn"] {
        let server = registry(at, usize::MAX, block_page).await;
        let error = Node::new(&server).anonymous().manifest(&name(), &tag()).await.unwrap_err();
        assert!(matches!(error, UpstreamError::Unavailable { .. }), "{at}: {error:?}");
    }
    let server = registry("/v2/", usize::MAX, || block_page().body(r#"{"errors":[{"code":"DENIED"}]}"#)).await;
    let error = Node::new(&server).anonymous().manifest(&name(), &tag()).await.unwrap_err();
    assert!(matches!(error, UpstreamError::Denied { .. }), "{error:?}");
}

#[tokio::test]
async fn a_block_page_does_not_delay_the_sign_in_at_a_registry_that_challenges_only_at_v2() {
    let server = Server::start(|request| match (request.target.as_str(), request.header("authorization")) {
        (_, Some(_)) => Reply::ok(CONTENT),
        _ if request.nth == 0 => block_page(),
        ("/v2/", None) => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"x\""),
        _ => Reply::new(404),
    })
    .await;
    Node::new(&server).user("s3cret").manifest(&name(), &tag()).await.unwrap();
}

#[tokio::test]
async fn a_lasting_429_without_a_wait_pauses_requests_for_longer_each_time() {
    let server = Server::start(|_| Reply::new(429)).await;
    let upstream = Node::new(&server).anonymous();
    let mut waits = Vec::new();
    for _ in 0..6 {
        let wait = upstream.manifest(&name(), &tag()).await.unwrap_err().retry_after().expect("a wait");
        waits.push(wait.as_secs());
        if wait > Duration::from_secs(10) {
            let asked = server.log().len();
            upstream.manifest(&name(), &tag()).await.unwrap_err();
            assert_eq!(server.log().len(), asked, "no request may be sent during a pause");
        }
        elapse(wait).await;
    }
    assert_eq!((waits, server.log().len()), (vec![2, 4, 8, 16, 30, 30], 8));
}

#[tokio::test]
async fn a_list_continues_at_the_page_that_failed() {
    let faults: [fn() -> Reply; 3] =
        [|| Reply::new(429).header("Retry-After", "1"), || Reply::new(503), || Reply::new(500)];
    let check = async |fault: fn() -> Reply| {
        let page = |entry: &str| {
            Reply::ok(json!({ "tags": [entry], "schemaVersion": 2, "manifests": [{ "digest": entry }] }).to_string())
        };
        // The fault outlasts the retries of a single request.
        let server = Server::start(move |request| match request.target.contains("last=") {
            true if request.nth < 3 => fault(),
            true => page("b"),
            false => page("a").header("Link", "<?last=a>; rel=next"),
        })
        .await;
        let (lister, other) = (Node::new(&server).anonymous(), Node::new(&server).anonymous());
        let (name, subject) = (name(), digest(b"x"));
        let (tags, index) = tokio::join!(lister.tags(&name, || {}), other.referrers(&name, &subject, || {}));
        assert_eq!(tags.unwrap().len(), 2);
        let index: serde_json::Value = serde_json::from_slice(&index.unwrap().unwrap()).unwrap();
        assert_eq!(index["manifests"], json!([{ "digest": "a" }, { "digest": "b" }]));
        assert_eq!(server.log().len(), 2 * 5, "each list must ask for its first page once");
    };
    join_all(faults.map(check)).await;
}

#[tokio::test]
async fn a_list_does_not_wait_for_the_end_of_a_long_rate_limit() {
    let server = Server::start(|request| match request.target.contains("last=") {
        true => Reply::new(429).header("Retry-After", "600"),
        false => Reply::ok(r#"{"tags":["a"]}"#).header("Link", "<?last=a>; rel=next"),
    })
    .await;
    let error = Node::new(&server).anonymous().tags(&name(), || {}).await.unwrap_err();
    assert_eq!((error.retry_after(), server.log().len()), (Some(Duration::from_secs(600)), 2));
}

#[tokio::test]
async fn a_rejected_token_is_renewed_where_it_came_from_unless_that_service_is_gone() {
    for has_moved in [false, true] {
        let server = Server::start(move |request| match request.header("authorization") {
            _ if request.target.starts_with("/first") => match request.nth {
                0 => Reply::ok(r#"{"token":"old"}"#),
                _ if has_moved => Reply::new(404),
                _ => Reply::ok(r#"{"token":"new"}"#),
            },
            _ if request.target.starts_with("/second") && has_moved => Reply::ok(r#"{"token":"new"}"#),
            _ if request.target.starts_with("/second") => Reply::new(401),
            None => challenge(request, "/first"),
            Some("Bearer old") if request.nth > 1 => challenge(request, "/second"),
            Some(_) => Reply::ok(CONTENT),
        })
        .await;
        let upstream = Node::new(&server).anonymous();
        for _ in 0..3 {
            upstream.manifest(&name(), &tag()).await.unwrap();
        }
    }
}
