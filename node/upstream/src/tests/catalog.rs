//! Tests listing the repositories of a registry.

use std::sync::Arc;

use serde_json::json;

use super::{
    HOST, Node, account, name,
    server::{Reply, Request, Server},
    tag,
    writing::{bearer, grant},
};
use crate::{Account, Upstream, UpstreamError};

fn source(server: &Server) -> Arc<Upstream> {
    Node::new(server).upstreams.source(&Account { host: HOST.to_owned(), credential: None })
}

/// Answers with at most `size` of `count` names, and begins after the request's `last`.
fn page(request: &Request, count: usize, size: usize) -> (Reply, Option<String>) {
    let last = request.target.split_once("last=").map_or(String::new(), |(_, last)| last.replace("%2F", "/"));
    let rest: Vec<_> = (0..count).map(|number| format!("team/{number:04}")).filter(|name| *name > last).collect();
    let names = &rest[..size.min(rest.len())];
    (Reply::ok(json!({ "repositories": names }).to_string()), names.last().filter(|_| rest.len() > size).cloned())
}

fn linked(request: &Request) -> Reply {
    match page(request, 250, 100) {
        (reply, Some(last)) => reply.header("Link", format!("</v2/_catalog?last={last}>; rel=\"next\"")),
        (reply, None) => reply,
    }
}

#[tokio::test]
async fn the_catalogue_is_read_to_its_end_with_links_or_without() {
    type Script = fn(&Request) -> Reply;
    let registries: [(Script, usize, usize); 5] = [
        (linked, 250, 3),
        (|request| page(request, 250, 100).0, 250, 4),
        (|request| if request.target.contains("n=") { Reply::new(400) } else { linked(request) }, 250, 4),
        (|_| Reply::ok(r#"{"repositories":["a","b"]}"#), 2, 2),
        (|_| Reply::ok(r#"{"repositories":null}"#), 0, 1),
    ];
    for (script, names, requests) in registries {
        let server = Server::start(script).await;
        assert_eq!(source(&server).repositories().await.unwrap().len(), names);
        let pages = server.log().into_iter().filter(|request| request.target.contains("_catalog"));
        assert_eq!(pages.count(), requests);
    }
}

#[tokio::test]
async fn a_catalogue_that_may_be_incomplete_is_an_error() {
    let registries: [fn(&Request) -> Reply; 4] = [
        |request| page(&Request { target: String::new(), ..request.clone() }, 1500, 1000).0,
        |request| if request.target.contains("last=") { Reply::new(404) } else { linked(request) },
        |request| page(request, 250, 100).0.header("Link", "</v2/_catalog?n=1000>; rel=\"next\""),
        |_| Reply::ok("{}"),
    ];
    for script in registries {
        let server = Server::start(script).await;
        let listed = source(&server).repositories().await;
        assert!(matches!(listed, Err(UpstreamError::Malformed { .. })), "{listed:?}");
    }
}

#[tokio::test]
async fn the_catalogue_is_read_with_a_token_for_it() {
    let server = Server::start(|request| match request.header("authorization") {
        _ if request.target.starts_with("/token") => grant(request),
        Some("Bearer registry:catalog:*") => linked(request),
        _ => bearer(request),
    })
    .await;
    assert_eq!(source(&server).repositories().await.unwrap().len(), 250);
}

#[tokio::test]
async fn a_catalogue_that_wants_the_password_does_not_change_the_sign_in_for_repositories() {
    let server = Server::start(|request| {
        let scheme = request.header("authorization").and_then(|value| value.split(' ').next());
        match (request.target.contains("_catalog"), scheme) {
            _ if request.target.starts_with("/token") => grant(request),
            (true, Some("Basic")) => linked(request),
            (true, _) => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"harbor\""),
            (false, None) => bearer(request),
            (false, Some(_)) => Reply::ok("{}"),
        }
    })
    .await;
    let source = Node::new(&server).upstreams.source(&account("secret"));
    source.head(&name(), &tag()).await.unwrap();
    assert_eq!(source.repositories().await.unwrap().len(), 250);
    source.head(&"other".parse().unwrap(), &tag()).await.unwrap();
    assert_eq!(server.log().pop().unwrap().header("authorization"), Some("Bearer repository:other:pull"));
}

#[tokio::test]
async fn a_catalogue_that_also_answers_anonymous_callers_is_read_with_the_credential() {
    let script = |request: &Request| match (request.target.contains("_catalog"), request.header("authorization")) {
        _ if request.target.starts_with("/token") => grant(request),
        (true, Some(_)) => Reply::ok(r#"{"repositories":["closed","open"]}"#),
        (true, None) => Reply::ok(r#"{"repositories":["open"]}"#),
        (false, _) => bearer(request),
    };
    let server = Server::start(script).await;
    assert_eq!(Node::new(&server).upstreams.source(&account("secret")).repositories().await.unwrap().len(), 2);
    for (path, status) in [("/v2/", 503), ("/token", 401)] {
        let is_broken = move |request: &Request| request.target.split('?').next() == Some(path);
        let server = Server::start(move |it| if is_broken(it) { Reply::new(status) } else { script(it) }).await;
        let listed = Node::new(&server).upstreams.source(&account("secret")).repositories().await;
        assert!(listed.is_err(), "the anonymous list must not pass for the whole one: {path} {listed:?}");
    }
}
