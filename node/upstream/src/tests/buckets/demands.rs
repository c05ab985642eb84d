//! Tests writes to buckets that demand a header.

use super::*;
use crate::ServerSideEncryption;

#[tokio::test]
async fn writes_have_a_signed_checksum_once_the_bucket_demands_one() {
    let server = Server::start(|request| match request.method == "PUT" && request.header("content-md5").is_none() {
        _ if request.target.ends_with("invalid") => refusal(400, "InvalidArgument"),
        true if !request.target.ends_with("open") => refusal(400, "InvalidRequest"),
        _ => stored(request),
    })
    .await;
    let bucket = open(&server, &KEYS, S3);
    bucket.put_bytes("invalid", "abc".into()).await.unwrap_err();
    bucket.put_bytes("open", "abc".into()).await.unwrap();
    assert_eq!(server.log().pop().unwrap().header("content-md5"), None, "other buckets must cost no hashing");

    bucket.put_bytes("locked", "abc".into()).await.unwrap();
    let request = server.log().pop().unwrap();
    assert_eq!(request.header("content-md5"), Some("kAFQmDzST7DWlj99KOF/cg=="));
    assert!(request.header("authorization").unwrap().contains("content-md5;"), "{request:?}");
    let before = server.log().len();
    bucket.put_bytes("parts", vec![0; IN_PARTS].into()).await.unwrap();
    assert!(server.log()[before..].iter().all(|it| it.method != "PUT" || it.nth == 0), "nothing must be sent twice");
}

#[tokio::test]
async fn exactly_the_requests_that_create_an_object_ask_for_encryption() {
    let server = Server::start(|request| {
        let creates = matches!(&*request.method, "PUT" | "POST") && !request.target.contains("uploadId");
        let headers = ["", "-aws-kms-key-id"].map(|end| request.header(&format!("x-amz-server-side-encryption{end}")));
        match (creates, headers) {
            (true, [Some("aws:kms"), Some("alias/a")]) | (false, [None, None]) => stored(request),
            _ => refusal(403, "AccessDenied"),
        }
    })
    .await;
    let open = |method: &str, key: Option<&str>| {
        let sse = ServerSideEncryption { method: Some(method.into()), kms_key_id: key.map(Into::into) };
        open_with(config(), BucketAccess { sse, ..at(server.url("")) }, &KEYS, S3).unwrap()
    };
    let (plain, encrypted) = (open("default", None), open("aws:kms", Some("alias/a")));
    for len in [1, IN_PARTS] {
        let error = plain.put_bytes("a", vec![0; len].into()).await.unwrap_err();
        assert!(error.to_string().contains("FLOTILLA_BUCKET_SSE"), "{error}");
        encrypted.put_bytes("a", vec![0; len].into()).await.unwrap();
    }
    read(&*encrypted, "a").await.unwrap();
}
