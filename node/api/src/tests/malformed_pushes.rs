//! Tests of malformed and malicious pushes: nothing invalid is stored, and existing content is unaffected.

use flotilla_aws::flotilla::{PutQuota, PutQuotaInput};
use flotilla_server::test_client::send;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{
    push::{codes, manifest, sha256},
    world::{KEY_ID, SECRET, World, basic},
};

impl World {
    /// Opens a connection, sends `bytes` and returns the stream.
    async fn send_raw(&self, bytes: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.to).await.unwrap();
        stream.write_all(bytes.as_bytes()).await.unwrap();
        stream
    }

    /// Builds a request head with root's credentials and the extra header `lines`.
    fn head(&self, request: &str, lines: &str) -> String {
        format!("{request} HTTP/1.1\r\nHost: {}\r\n{}\r\n{lines}\r\n\r\n", self.to, basic(KEY_ID, SECRET))
    }

    /// Sends a request whose body is shorter than its `Content-Length`, then closes the connection.
    async fn send_truncated(&self, request: &str, announced: usize, body: &str) {
        let head = self.head(request, &format!("Content-Length: {announced}"));
        let mut stream = self.send_raw(&(head + body)).await;
        stream.shutdown().await.unwrap();
        read_until_closed(stream).await;
    }
}

/// Reads until the server closes the connection.
async fn read_until_closed(mut stream: TcpStream) -> String {
    let mut answer = Vec::new();
    // The server may reset the connection if it has not read the entire request.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn a_truncated_chunk_is_kept_but_overlapping_chunks_and_truncated_manifests_are_not() {
    let world = World::for_pushes().await;
    let full = b"half and half";
    let begun = world.push("POST", "/v2/own/app/blobs/uploads/", &[], b"").await;
    let location = begun.header("location");
    world.send_truncated(&format!("PATCH {location}"), 10, "half").await;
    let progress = world.push("GET", location, &[], b"").await;
    assert_eq!((progress.status, progress.header("range")), (204, "0-3"));
    let again = world.push("PATCH", location, &["Content-Range: 2-5"], b"lf a").await;
    assert_eq!((again.status, again.header("range")), (416, "0-3"), "{}", again.text());
    let blob = format!("/v2/own/app/blobs/{}", sha256(full));
    assert_eq!(world.pull(&blob, &[]).await.status, 404);
    let target = format!("{location}?digest={}", sha256(full));
    assert_eq!(world.push("PUT", &target, &["Content-Range: 4-12"], &full[4..]).await.status, 201);
    assert_eq!(world.pull(&blob, &[]).await.body, full);

    let image = manifest(&[full], json!({}));
    world.send_truncated("PUT /v2/own/app/manifests/v1", image.len() + 1, std::str::from_utf8(&image).unwrap()).await;
    assert_eq!(
        world.pull("/v2/own/app/manifests/v1", &[]).await.status,
        404,
        "a truncated upload must not create a manifest"
    );
}

#[tokio::test]
async fn a_push_over_the_quota_is_denied_and_existing_images_stay() {
    let world = World::for_pushes().await;
    let quota = PutQuotaInput { name: "images-per-repository".into(), value: Some(1), prefix: None };
    world.call::<PutQuota>(&quota).await.unwrap();
    world.push_blob("own/app", b"{}").await;
    let [held, other] = ["1", "2"].map(|n| manifest(&[b"{}"], json!({ "annotations": { "n": n } })));
    assert_eq!(world.push_manifest("own/app", "v1", &held).await.status, 201);
    for tag in ["v1", "v2"] {
        let refused = world.push_manifest("own/app", tag, &other).await;
        assert_eq!((refused.status, codes(&refused)), (403, vec!["DENIED".to_owned()]));
        assert!(refused.text().contains("pushed images of a repository is 1"), "{}", refused.text());
    }
    assert_eq!(
        world.push_manifest("own/app", "v2", &held).await.status,
        201,
        "another tag of a stored image must not count against the quota"
    );
    assert_eq!(world.pull("/v2/own/app/manifests/v1", &[]).await.body, held);
}

#[tokio::test]
async fn deeply_nested_or_huge_manifests_get_a_short_error() {
    let world = World::for_pushes().await;
    let deep = world.push_manifest("own/app", "v1", "[".repeat(1 << 20).as_bytes()).await;
    assert_eq!((deep.status, codes(&deep)), (400, vec!["MANIFEST_INVALID".to_owned()]));
    assert!(deep.body.len() < 1000, "{}", deep.body.len());
    world.push_blob("own/app", b"{}").await;
    let layers: Vec<_> = (0..10_000u32).map(|n| json!({ "digest": sha256(&n.to_le_bytes()), "size": 4 })).collect();
    let many = manifest(&[b"{}"], json!({ "layers": layers }));
    let refused = world.push_manifest("own/app", "v1", &many).await;
    assert_eq!((refused.status, codes(&refused)), (404, vec!["MANIFEST_BLOB_UNKNOWN".to_owned(); 100]));
    assert_eq!(world.pull("/v2/own/app/tags/list", &[]).await.text(), r#"{"name":"own/app","tags":[]}"#);
}

/// The server must read the body to its end. Otherwise the client would get a connection reset before the response.
#[tokio::test]
async fn a_large_body_with_a_wrong_login_gets_401() {
    let world = World::for_pushes().await;
    let wrong = basic(KEY_ID, "wrong");
    let refused = send(world.to, "PUT", "/v2/own/app/manifests/v1", &[&wrong], &vec![b' '; 7 << 20]).await;
    assert_eq!((refused.status, codes(&refused)), (401, vec!["UNAUTHORIZED".to_owned()]));
}

#[tokio::test]
async fn path_traversal_in_names_is_rejected() {
    let world = World::for_pushes().await;
    for (method, target, status, code) in [
        ("POST", "/v2/own/../other/blobs/uploads/", 400, "NAME_INVALID"),
        ("POST", "/v2/own/%2e%2e/other/blobs/uploads/", 400, "NAME_INVALID"),
        ("POST", "/v2/own/%2fetc/blobs/uploads/", 400, "NAME_INVALID"),
        ("POST", "/v2/own/app/blobs/uploads/?digest=sha256:../../x", 400, "DIGEST_INVALID"),
        ("PATCH", "/v2/own/app/blobs/uploads/..%2f..%2fkeyring", 404, "UNSUPPORTED"),
        ("PUT", "/v2/own/app/manifests/..%2fx", 404, "UNSUPPORTED"),
        ("PUT", "/v2/own/app/manifests/%00", 400, "TAG_INVALID"),
        ("PUT", "/v2/own/app/manifests/v1?tag=../x", 400, "TAG_INVALID"),
    ] {
        let reply = world.push(method, target, &[], b"x").await;
        assert_eq!((reply.status, codes(&reply)), (status, vec![code.to_owned()]), "{method} {target}");
    }
    assert_eq!(world.pull("/v2/_catalog", &[]).await.text(), r#"{"repositories":[]}"#);
}

/// Request smuggling: if a proxy and the server disagree on where a body ends, the rest could be run as a second
/// request.
#[tokio::test]
async fn ambiguous_body_lengths_cannot_smuggle_a_request() {
    let world = World::for_pushes().await;
    world.push_blob("own/app", b"{}").await;
    assert_eq!(world.push_manifest("own/app", "v1", &manifest(&[b"{}"], json!({}))).await.status, 201);
    let hidden = world.head("DELETE /v2/own/app/manifests/v1", "Accept: */*");
    let full = format!("Content-Length: {}", "0\r\n\r\n".len() + hidden.len());
    for lengths in [
        format!("{full}\r\nTransfer-Encoding: chunked"),
        format!("Transfer-Encoding: chunked\r\n{full}"),
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity".to_owned(),
        "Transfer-Encoding: xchunked".to_owned(),
        "Transfer-Encoding : chunked".to_owned(),
        "Transfer-Encoding:\x0bchunked".to_owned(),
        "Content-Length: 5\r\nContent-Length: 0".to_owned(),
        "Content-Length: +5".to_owned(),
        "Content-Length: 5\r\n Transfer-Encoding: chunked".to_owned(),
    ] {
        let request = world.head("POST /v2/own/app/blobs/uploads/", &lengths) + "0\r\n\r\n" + &hidden;
        let answer = read_until_closed(world.send_raw(&request).await).await;
        assert_eq!(answer.matches("HTTP/1.1 ").count(), 1, "{lengths:?}: {answer}");
        assert_eq!(world.pull("/v2/own/app/manifests/v1", &[]).await.status, 200, "{lengths:?}");
    }
}
