//! Tests of a link that arrives shortly after its blob, because another node served the pull and is still recording it.

use flotilla_registry::cache_rule::Origin;
use flotilla_state::LinkBlob;

use super::*;

/// Caches a blob for another repository, then makes the upstream fail.
async fn cache_then_fail_upstream(bench: &Bench) -> (Bytes, Digest) {
    let bytes = Bytes::from(vec![12; 70_000]);
    let digest = digest_of(&bytes);
    bench.upstream.put_blob(TRUSTED, "some/app", digest, &bytes);
    read_all(bench.blob("dh2/some/app", &digest).await.unwrap()).await.unwrap();
    bench.wait_for_link("dh2/some/app", &digest).await;
    bench.upstream.take_requests();
    bench.upstream.answer_all_with(Some(503));
    (bytes, digest)
}

async fn link(bench: &Bench, digest: Digest, size: ByteLen) {
    bench.upstream.wait_for_request("HEAD").await;
    let origin = Origin { rule: "dh".parse().unwrap(), name: "some/app".parse().unwrap() };
    let repository = "dh/some/app".parse().unwrap();
    let (expect_incarnation, copies) = (None, Vec::new());
    bench
        .propose(Op::LinkBlob(LinkBlob { repository, expect_incarnation, origin: Some(origin), digest, size, copies }))
        .await;
}

#[tokio::test]
async fn a_pull_waits_for_a_late_link_when_the_upstream_is_down() {
    let bench = Bench::new().await;
    let (bytes, digest) = cache_then_fail_upstream(&bench).await;
    let (served, ()) = tokio::join!(bench.blob("dh/some/app", &digest), link(&bench, digest, ByteLen(70_000)));
    assert_eq!(read_all(served.unwrap()).await.unwrap(), bytes);
}

#[tokio::test]
async fn a_length_request_waits_for_a_late_link() {
    let bench = Bench::new().await;
    let (_, digest) = cache_then_fail_upstream(&bench).await;
    let (len, ()) = tokio::join!(bench.blob_len("dh/some/app", &digest), link(&bench, digest, ByteLen(70_000)));
    assert_eq!(len.unwrap(), ByteLen(70_000));
}

#[tokio::test]
async fn the_upstream_error_is_returned_if_no_link_arrives() {
    let bench = Bench::new().await;
    let (_, digest) = cache_then_fail_upstream(&bench).await;
    let result = tokio::time::timeout(TEST_TIMEOUT, bench.blob("dh/some/app", &digest)).await;
    let result = result.expect("the pull must end").err().unwrap();
    assert!(
        matches!(result, ServiceError::Upstream(_)),
        "a blob that is cached for another repository must not be served: {result:?}"
    );
}
