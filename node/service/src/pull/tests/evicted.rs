//! Tests of evicted blobs, and of which blobs may be evicted.

use flotilla_storage::Evictable;
use flotilla_transfer::TransferError;

use super::*;

async fn cache_blob(bench: &Bench, name: &str, bytes: &Bytes) -> Digest {
    let digest = digest_of(bytes);
    bench.upstream.put_blob(TRUSTED, "some/app", digest, bytes);
    assert_eq!(read_all(bench.blob(name, &digest).await.unwrap()).await.unwrap(), *bytes);
    bench.wait_for_link(name, &digest).await;
    digest
}

#[tokio::test]
async fn an_evicted_blob_is_fetched_again_and_never_reported_as_not_found() {
    let bench = Bench::new().await;
    let bytes = Bytes::from(vec![9; 70_000]);
    let digest = cache_blob(&bench, "dh/some/app", &bytes).await;
    bench.blobs.remove(&digest).await.unwrap();
    bench.upstream.take_requests();
    assert_eq!(bench.blob_len("dh/some/app", &digest).await.unwrap(), ByteLen(70_000));
    assert!(bench.upstream.take_requests().is_empty(), "the blob's length must come from its link");
    bench.upstream.answer_all_with(Some(503));
    let gone = bench.blob("dh/some/app", &digest).await.err().unwrap();
    assert!(matches!(gone, ServiceError::Upstream(_)), "{gone:?}");
    bench.upstream.answer_all_with(None);
    // The circuit breaker may stay open for a moment, so retry.
    let again = tokio::time::timeout(TEST_TIMEOUT, async {
        loop {
            match bench.blob("dh/some/app", &digest).await {
                Ok(served) => return served,
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    });
    assert_eq!(read_all(again.await.unwrap()).await.unwrap(), bytes);
}

#[tokio::test]
async fn a_blob_whose_rule_was_deleted_is_not_evictable() {
    let bench = Bench::new().await;
    let (one, other) = (Bytes::from(vec![10; 1_000]), Bytes::from(vec![11; 1_000]));
    let both = [cache_blob(&bench, "dh/some/app", &one).await, cache_blob(&bench, "dh2/some/app", &other).await];
    let unknown = digest_of(b"of nobody");
    let evictable = || bench.refetch.evictable(&[both[0], both[1], unknown]);
    assert_eq!(evictable(), [true, true, true]);
    bench.propose(Op::DeleteCacheRule { prefix: "dh".parse().unwrap() }).await;
    assert_eq!(evictable(), [false, true, true]);
    // Linking the blob to a second repository with an upstream does not help: the first one still could not fetch it
    // again.
    bench.upstream.put_blob(TRUSTED, "some/app", both[0], &one);
    read_all(bench.blob("dh2/some/app", &both[0]).await.unwrap()).await.unwrap();
    bench.wait_for_link("dh2/some/app", &both[0]).await;
    assert_eq!(evictable(), [false, true, true]);
    assert_eq!(read_all(bench.blob("dh/some/app", &both[0]).await.unwrap()).await.unwrap(), one);
    // If the blob disappears anyway, it is reported as lost rather than as not found.
    bench.blobs.remove(&both[0]).await.unwrap();
    let lost = bench.blob("dh/some/app", &both[0]).await.err().unwrap();
    assert!(matches!(lost, ServiceError::Transfer(TransferError::Lost(_))), "{lost:?}");
    bench.propose(bench::rule("dh", TRUSTED)).await;
    assert_eq!(evictable(), [true, true, true]);
    assert_eq!(read_all(bench.blob("dh/some/app", &both[0]).await.unwrap()).await.unwrap(), one);
}
