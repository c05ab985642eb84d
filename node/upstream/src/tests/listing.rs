use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};

use super::{
    HOST, Node, digest, name,
    server::{Reply, Server},
};
use crate::{Account, UpstreamError};

fn tag_page(tags: &[&str]) -> Reply {
    Reply::ok(json!({ "tags": tags }).to_string())
}

/// Lists the tags of an upstream whose first page has the `Link` header `link`. Returns the tags and the target of the
/// second request, if there was one.
async fn follow(link: &'static str) -> (Result<Vec<String>, UpstreamError>, Option<String>) {
    let server = Server::start(move |request| match request.target.contains("last=") {
        true => tag_page(&["b", "a"]),
        false => tag_page(&["c", "b", "not a tag"]).header("Link", link),
    })
    .await;
    let tags = Node::new(&server).anonymous().tags(&name(), || {}).await;
    let second = server.log().get(1).map(|request| request.target.clone());
    (tags.map(|tags| tags.iter().map(ToString::to_string).collect()), second)
}

#[tokio::test]
async fn every_form_of_link_leads_to_the_next_page_at_the_same_upstream() {
    let usual = "/v2/team/app/tags/list?last=b";
    for (link, expected) in [
        (r#"</v2/team/app/tags/list?last=b>; rel="next""#, usual),
        ("<?last=b>;rel=next", usual),
        (r#"<list?last=x>; rel="prev", <list?last=b>; title="more"; REL="last next""#, usual),
        (r#"<https://backend.invalid/v2/inner/team/app/tags/list?last=b>; rel="next""#, usual),
        (r#"</pages/2?last=b>; rel="next""#, "/pages/2?last=b"),
    ] {
        let (tags, second) = follow(link).await;
        assert_eq!(tags.unwrap(), ["a", "b", "c"], "{link}");
        assert_eq!(second.as_deref(), Some(expected), "{link}");
    }
    let (tags, second) = follow(r#"<https://other.invalid/pages/2?last=b>; rel="next""#).await;
    assert!(matches!(tags, Err(UpstreamError::Malformed { .. })) && second.is_none(), "{tags:?}");
}

#[tokio::test]
async fn a_list_that_cannot_be_read_to_its_end_is_an_error() {
    let second_pages: [fn() -> Reply; 4] = [
        || Reply::new(404),
        || Reply::ok("{}"),
        || Reply::ok("not json"),
        || tag_page(&["b"]).header("Link", "<?last=a>; rel=next"),
    ];
    for second_page in second_pages {
        let server = Server::start(move |request| match request.target.contains("last=") {
            true => second_page(),
            false => tag_page(&["a"]).header("Link", "<?last=a>; rel=next"),
        })
        .await;
        let tags = Node::new(&server).anonymous().tags(&name(), || {}).await;
        assert!(matches!(tags, Err(UpstreamError::Malformed { .. })), "{tags:?}");
    }
}

#[tokio::test]
async fn an_endless_list_fails_at_the_page_limit() {
    let page = AtomicUsize::new(0);
    let server = Server::start(move |_| {
        let link = format!("<?page={}>; rel=next", page.fetch_add(1, Ordering::Relaxed));
        Reply::ok(r#"{"tags":null}"#).header("Link", &link)
    })
    .await;
    let error = Node::new(&server).anonymous().tags(&name(), || {}).await.unwrap_err();
    assert!(error.to_string().contains("more than 2,000 pages"), "{error}");
}

#[tokio::test]
async fn the_pages_of_referrers_become_one_index() {
    let page = |digests: &[&str]| {
        let manifests: Vec<Value> = digests.iter().map(|digest| json!({ "digest": digest })).collect();
        json!({ "schemaVersion": 2, "manifests": manifests })
    };
    let server = Server::start(move |request| match request.target.contains("token=") {
        true => Reply::ok(page(&["b", "c"]).to_string()),
        false => Reply::ok(page(&["a", "b"]).to_string()).header("Link", "<?token=1>; rel=next"),
    })
    .await;
    let index = Node::new(&server).anonymous().referrers(&name(), &digest(b"x"), || {}).await.unwrap().unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&index).unwrap(), page(&["a", "b", "c"]));
}

#[tokio::test]
async fn a_missing_referrers_api_is_distinguished_from_a_failure() {
    for (status, is_missing) in [(404, true), (400, true), (405, true), (501, true), (403, false), (503, false)] {
        let server = Server::start(move |_| Reply::new(status)).await;
        let index = Node::new(&server).anonymous().referrers(&name(), &digest(b"x"), || {}).await;
        assert_eq!(index.ok(), is_missing.then_some(None), "{status}");
    }
}

#[tokio::test]
async fn a_copy_takes_only_known_statuses_for_a_missing_referrers_api() {
    for (status, is_missing) in [(404, true), (405, true), (501, true), (408, false), (412, false)] {
        let server = Server::start(move |_| Reply::new(status)).await;
        let listed = Node::new(&server).anonymous().referrers_to_copy(&name(), &digest(b"subject")).await;
        assert_eq!(listed.ok(), is_missing.then_some(None), "{status}");
    }
}

#[tokio::test]
async fn only_the_registrys_own_plain_404_proves_a_missing_referrers_route() {
    for (header, kind, is_proof) in [
        ("docker-distribution-api-version", "text/plain; charset=utf-8", true),
        ("docker-distribution-api-version", "application/json", false),
        ("via", "text/plain; charset=utf-8", false),
    ] {
        let server = Server::start(move |_| Reply::new(404).header(header, "2").header("content-type", kind)).await;
        let lacks = Node::new(&server).anonymous().lacks_referrers_route(&name(), &digest(b"subject")).await;
        assert_eq!(lacks, is_proof, "{header}, {kind}");
    }
}

#[tokio::test]
async fn a_list_without_links_is_read_to_its_end_or_is_an_error() {
    // The registry has `count` tags, sends at most 100, and understands only the `known` parameters.
    for (count, known, listed, requests) in [
        (7, "n last", Some(7), 1),
        (100, "n last", Some(100), 2),
        (250, "n last", Some(250), 4),
        (250, "n", None, 3),
        (30, "n", Some(30), 3),
        (100, "", Some(100), 2),
    ] {
        let server = Server::start(move |request| {
            let parameter = |name: &str| request.parameters(name).pop().filter(|_| known.contains(name));
            let (last, size) =
                (parameter("last").unwrap_or_default(), parameter("n").map_or(100, |n| n.parse().unwrap()));
            let tags = (0..count).map(|number| format!("v{number:03}")).filter(|tag| *tag > last);
            Reply::ok(json!({ "tags": tags.take(size.min(100)).collect::<Vec<_>>() }).to_string())
        })
        .await;
        let tags = Node::new(&server).anonymous().tags(&name(), || {}).await;
        assert_eq!((tags.ok().map(|tags| tags.len()), server.log().len()), (listed, requests), "{count} {known}");
    }
}

#[tokio::test]
async fn a_copy_reads_a_list_without_links_whatever_its_page_size() {
    for size in [2, 7, 15, 49] {
        let server = Server::start(move |request| {
            let last = request.parameters("last").pop().unwrap_or_default();
            let tags = (0..60).map(|number| format!("v{number:02}")).filter(|tag| *tag > last);
            Reply::ok(json!({ "tags": tags.take(size).collect::<Vec<_>>() }).to_string())
        })
        .await;
        let source = Node::new(&server).upstreams.source(&Account { host: HOST.to_owned(), credential: None });
        assert_eq!(source.tags(&name(), || {}).await.unwrap().len(), 60, "pages of {size}");
    }
}

#[tokio::test]
async fn a_list_without_pages_may_grow_while_it_is_read() {
    let requests = AtomicUsize::new(0);
    let server = Server::start(move |_| {
        let newest = 10 + requests.fetch_add(1, Ordering::Relaxed);
        let names = Vec::from_iter((0..newest).rev().map(|number| format!("v{number}")));
        Reply::ok(json!({ "tags": names, "repositories": names }).to_string())
    })
    .await;
    let source = Node::new(&server).upstreams.source(&Account { host: HOST.to_owned(), credential: None });
    let lengths =
        (source.tags(&name(), || {}).await.map(|it| it.len()), source.repositories().await.map(|it| it.len()));
    assert!(matches!(lengths, (Ok(11), Ok(13..))), "{lengths:?}");
}
