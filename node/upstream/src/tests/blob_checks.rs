//! Tests blob proofs, and responses whose headers are misleading or incomplete.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};

use super::{
    Node, blob, digest, name, read,
    server::{Reply, Request, Server},
    tag,
};
use crate::UpstreamError;

const SMALL: usize = 5000;
/// A size above the limit up to which a response body is kept in memory.
const LARGE: usize = (1 << 20) + 5000;

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn ranged(request: &Request, bytes: &[u8]) -> Reply {
    match request.header("range") {
        Some("bytes=0-0") if bytes.is_empty() => Reply::new(416),
        Some("bytes=0-0") => {
            Reply::new(206).header("Content-Range", format!("bytes 0-0/{}", bytes.len())).body(&bytes[..1])
        }
        _ => Reply::blob(request, bytes),
    }
}

async fn len_at(server: &Server, bytes: &[u8]) -> Result<usize, UpstreamError> {
    let head = Node::new(server).anonymous().blob_head(&name(), &digest(bytes)).await?;
    Ok(head.len.unwrap().0 as usize)
}

async fn assert_serves(server: &Server, bytes: &[u8], case: usize) {
    assert_eq!(len_at(server, bytes).await.unwrap(), bytes.len(), "case {case}");
    let download = Node::new(server).anonymous().blob(&name(), &digest(bytes), 0).await.unwrap();
    assert_eq!(download.len.0, bytes.len() as u64, "case {case}");
    let (got, end) = read(download).await;
    assert!(end.is_ok() && got == bytes, "case {case}: {end:?}");
}

#[tokio::test]
async fn a_redirect_alone_proves_no_blob() {
    for status in [204, 400, 401, 403, 404, 405, 410] {
        let storage = Server::start(move |_| Reply::new(status)).await;
        let signed = storage.url("/signed?hush");
        let server = Server::start(move |_| Reply::redirect(signed.as_str())).await;
        let error = len_at(&server, b"private").await.unwrap_err();
        assert_eq!(error.is_definite_absence(), matches!(status, 404 | 410), "{status}: {error}");
        assert!(!format!("{error:?}").contains("hush"));
    }
}

#[tokio::test]
async fn a_page_that_is_sent_for_every_path_proves_no_blob_even_with_its_length_and_digest() {
    const PAGE: &[u8] = b"welcome";
    let pages: [fn() -> Reply; 6] = [
        || Reply::ok(PAGE).header("Content-Type", "text/html"),
        || Reply::ok(PAGE).header("Content-Type", "application/json"),
        || {
            Reply::ok(PAGE)
                .header("Content-Type", "text/plain")
                .header("Docker-Content-Digest", digest(b"private").to_string())
        },
        || Reply::ok(PAGE).header("Docker-Content-Digest", digest(PAGE).to_string()),
        || Reply::ok(PAGE).chunked(),
        || Reply::ok(""),
    ];
    for (case, page) in pages.into_iter().enumerate() {
        let server = Server::start(move |_| page()).await;
        assert!(len_at(&server, b"private").await.is_err(), "case {case}");
        assert!(Node::new(&server).anonymous().blob(&name(), &digest(b"private"), 0).await.is_err(), "case {case}");
    }
}

#[tokio::test]
async fn one_byte_is_fetched_if_head_fails_or_gives_no_length() {
    let refusals = [400, 401, 403, 404, 405, 500, 501, 503].map(|status| (status, false));
    // The last two cases are successful HEAD responses: one with a length of 0, and one without a length.
    for (status, chunked) in refusals.into_iter().chain([(200, false), (200, true)]) {
        let server = Server::start(move |request| match request.method.as_str() {
            _ if request.target == "/v2/" => Reply::ok(""),
            "HEAD" if chunked => Reply::new(status).chunked(),
            "HEAD" => Reply::new(status),
            _ => ranged(request, &blob(SMALL)),
        })
        .await;
        assert_eq!(len_at(&server, &blob(SMALL)).await.unwrap(), SMALL, "{status}");
        assert_eq!(server.sent(), 1, "{status}");
    }
}

#[tokio::test]
async fn a_url_that_is_signed_for_get_only_proves_its_blob() {
    let server = Server::start(|request| match (request.target.as_str(), request.method.as_str()) {
        ("/signed", "HEAD") => Reply::new(403),
        ("/signed", _) => ranged(request, &blob(SMALL)),
        _ => Reply::redirect("/signed"),
    })
    .await;
    assert_eq!(len_at(&server, &blob(SMALL)).await.unwrap(), SMALL);
}

#[tokio::test]
async fn a_refused_head_is_not_tried_for_every_blob() {
    let server = Server::start(|request| match request.method.as_str() {
        "HEAD" => Reply::new(401).header("WWW-Authenticate", "Basic realm=\"x\""),
        _ => ranged(request, &blob(SMALL)),
    })
    .await;
    let upstream = Node::new(&server).anonymous();
    for _ in 0..3 {
        upstream.blob_head(&name(), &digest(&blob(SMALL))).await.unwrap();
    }
    let methods: Vec<_> = server.log().into_iter().map(|request| request.method).collect();
    assert_eq!(methods, ["HEAD", "GET", "GET", "GET"]);
}

#[tokio::test]
async fn the_digest_decides_whatever_the_headers_say() {
    let servers: [fn(&Request, &[u8]) -> Reply; 7] = [
        |request, bytes| ranged(request, bytes).header("Content-Type", "text/html"),
        |request, bytes| ranged(request, bytes).header("Docker-Content-Digest", digest(b"other").to_string()),
        |request, bytes| ranged(request, bytes).header("Content-Encoding", "gzip"),
        |_, bytes| Reply::ok(gzip(bytes)).header("Content-Encoding", "gzip"),
        |_, bytes| Reply::ok(bytes).chunked(),
        |_, bytes| Reply::ok(bytes).chunked().header("Content-Type", "text/html"),
        |request, bytes| match (request.method.as_str(), request.header("range")) {
            ("GET", None) => Reply::ok(bytes),
            _ => Reply::new(400),
        },
    ];
    for (case, reply) in servers.into_iter().enumerate() {
        for bytes in [Vec::new(), gzip(&blob(SMALL)), blob(LARGE)] {
            let served = bytes.clone();
            assert_serves(&Server::start(move |request| reply(request, &served)).await, &bytes, case).await;
        }
    }
}

#[tokio::test]
async fn a_gzip_encoded_blob_is_resumed_from_its_start() {
    let encoded = gzip(&blob(LARGE));
    let server = Server::start(move |request| {
        let reply = Reply::ok(encoded.clone()).header("Content-Encoding", "gzip");
        if request.nth == 1 { reply.close_at(encoded.len() / 2) } else { reply }
    })
    .await;
    let (got, end) = read(Node::new(&server).anonymous().blob(&name(), &digest(&blob(LARGE)), 0).await.unwrap()).await;
    assert!(end.is_ok() && got == blob(LARGE), "{end:?}");
    assert_eq!(server.log().iter().map(Request::range_start).collect::<Vec<_>>(), [None; 3]);
}

#[tokio::test]
async fn a_gzip_encoded_manifest_is_decoded_up_to_the_limit() {
    let server = Server::start(|request| {
        let bytes = if request.nth == 0 { b"{}".to_vec() } else { vec![b' '; (4 << 20) + 1] };
        Reply::ok(gzip(&bytes)).header("Content-Encoding", "gzip")
    })
    .await;
    let upstream = Node::new(&server).anonymous();
    assert_eq!(upstream.manifest(&name(), &tag()).await.unwrap().digest, digest(b"{}"));
    assert!(matches!(upstream.manifest(&name(), &tag()).await, Err(UpstreamError::TooLarge { .. })));
}
