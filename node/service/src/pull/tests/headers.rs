//! Tests that a manifest's body takes precedence over misleading headers or HEAD responses.

use std::time::Duration;

use bytes::Bytes;
use flotilla_oci::MediaType;
use flotilla_upstream::UpstreamError;

use super::{
    super::{failure::Failure, manifest::WireFailure},
    EXPIRED,
    bench::{Bench, TRUSTED, digest_of, manifest},
};
use crate::{Freshness, ServiceError};

#[tokio::test]
async fn a_manifest_is_served_with_the_media_type_of_its_body() {
    let bench = Bench::new().await;
    let labels = ["text/plain; charset=utf-8", "text/html", "application/json", "", MediaType::DOCKER_MANIFEST];
    for (n, label) in labels.into_iter().enumerate() {
        bench.upstream.put_manifest_as(label, TRUSTED, "some/app", &n.to_string(), &manifest(label, &[]));
        let served = bench.manifest("dh/some/app", &n.to_string()).await.unwrap();
        assert_eq!(served.media_type.0, MediaType::OCI_MANIFEST, "{label}");
    }
    let index = Bytes::from(r#"{"schemaVersion":2,"manifests":[]}"#);
    bench.upstream.put_manifest_as("application/octet-stream", TRUSTED, "some/app", "untyped", &index);
    assert_eq!(bench.manifest("dh/some/app", "untyped").await.unwrap().media_type.0, MediaType::OCI_INDEX);
    bench.upstream.put_manifest_as(MediaType::OCI_INDEX, TRUSTED, "some/app", "confused", &manifest("a", &[]));
    assert!(bench.manifest("dh/some/app", "confused").await.is_err());
}

#[tokio::test]
async fn a_tag_moves_where_head_is_refused_or_names_no_usable_digest() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest("first", &[]));
    bench.manifest("dh/some/app", "1").await.unwrap();
    let wrong = format!("200 X\r\ndocker-content-digest: {}", digest_of(b"other"));
    let malformed = "200 X\r\ndocker-content-digest: md5:0";
    for head in ["400 X", "401 X", "403 X", "404 X", "405 X", "500 X", "200 X", malformed, &wrong] {
        bench.upstream.answer_heads_with(head);
        let moved = bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest(head, &[]));
        bench.advance(EXPIRED);
        let served = bench.manifest("dh/some/app", "1").await.unwrap();
        assert_eq!((served.digest, served.freshness), (moved, Freshness::Miss), "{head}");
    }
}

#[tokio::test]
async fn schema_1_is_refused_by_name_and_fetched_once() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "some/app", "old", &Bytes::from(r#"{"schemaVersion":1,"fsLayers":[]}"#));
    for _ in 0..2 {
        let refused = bench.manifest("dh/some/app", "old").await;
        assert!(matches!(refused, Err(ServiceError::Upstream(UpstreamError::Schema1 { .. }))), "{refused:?}");
    }
    assert_eq!(bench.upstream.count("GET"), 1);
}

#[test]
fn upstream_errors_keep_their_cause_and_retry_delay_between_nodes() {
    let (host, retry_after) = (std::sync::Arc::<str>::from(TRUSTED), Duration::from_secs(40));
    for error in [
        UpstreamError::CircuitOpen { host: host.clone(), retry_after },
        UpstreamError::Reserved { host: host.clone(), retry_after },
        UpstreamError::Schema1 { host },
    ] {
        let decoded = Failure::from(WireFailure::from(Failure::Upstream(error.clone())));
        let Failure::Upstream(decoded) = decoded else { panic!("{decoded:?}") };
        assert_eq!((decoded.to_string(), decoded.retry_after()), (error.to_string(), error.retry_after()));
    }
}
