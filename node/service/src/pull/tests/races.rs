//! Tests of tags that change while an upstream request for them is in flight.

use bytes::Bytes;
use flotilla_oci::MediaType;
use flotilla_registry::image::ImageId;
use flotilla_state::Op;

use super::{
    EXPIRED,
    bench::{Bench, TRUSTED, digest_of, manifest},
};
use crate::{
    Freshness,
    pull::import::{ImportOutcome, VerifiedManifest},
};

/// Imports `bytes` under the tag, as another node would.
async fn import(bench: &Bench, name: &str, tag: &str, bytes: &Bytes) {
    let (target, tag) = (bench.target(name), tag.parse().unwrap());
    let read = bench.pull.manifests.importer().read_import_basis(&target, Some(&tag)).unwrap();
    let media_type = MediaType(MediaType::OCI_MANIFEST.into());
    let image = VerifiedManifest { digest: digest_of(bytes), media_type, bytes: bytes.clone() };
    assert!(matches!(
        bench.pull.manifests.importer().import(&target, &read, Some(&tag), &image).await.unwrap(),
        ImportOutcome::Done
    ));
}

#[tokio::test]
async fn a_tag_that_moved_during_the_upstream_request_is_fetched_again() {
    let bench = Bench::new().await;
    let (a, b, c) = (manifest("a", &[]), manifest("b", &[]), manifest("c", &[]));
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &a);
    bench.manifest("dh/nginx", "1").await.unwrap();
    // This node receives B from the upstream while another node imports C. Before the next request, the upstream
    // returns to A.
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &b);
    bench.upstream.take_requests();
    bench.upstream.set_open(false);
    bench.advance(EXPIRED);
    let refresh = bench.refresh("dh/nginx", "1");
    let meddle = async {
        bench.upstream.wait_for_request("HEAD").await;
        import(&bench, "dh/nginx", "1", &c).await;
        bench.upstream.set_open(true);
        bench.upstream.wait_for_request(&format!("GET /{TRUSTED}/v2/library/nginx/manifests/{}", digest_of(&b))).await;
        bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &a);
    };
    let (refreshed, ()) = tokio::join!(refresh, meddle);
    // Importing B is refused because the tag changed since it was read. The second upstream request decides the result.
    assert_ne!(refreshed.digest, Some(digest_of(&c)));
    assert_eq!(refreshed.previous, Some(digest_of(&c)), "{refreshed:?}");
}

#[tokio::test]
async fn a_tag_created_and_deleted_during_the_upstream_request_is_fetched_again() {
    let bench = Bench::new().await;
    let (a, b) = (manifest("a", &[]), manifest("b", &[]));
    for tag in ["0", "1"] {
        bench.upstream.put_manifest(TRUSTED, "library/nginx", tag, &a);
    }
    // Import another tag first, so that the repository exists throughout.
    bench.manifest("dh/nginx", "0").await.unwrap();
    bench.upstream.take_requests();
    bench.upstream.set_open(false);
    let pull = bench.manifest("dh/nginx", "1");
    let meddle = async {
        bench.upstream.wait_for_request("GET").await;
        import(&bench, "dh/nginx", "1", &b).await;
        let images = vec![ImageId { digest: None, tag: Some("1".parse().unwrap()) }];
        bench.propose(Op::DeleteImages { repository: "dh/nginx".parse().unwrap(), images }).await;
        bench.upstream.set_open(true);
    };
    let (served, ()) = tokio::join!(pull, meddle);
    let served = served.unwrap();
    assert_eq!((served.digest, served.freshness), (digest_of(&a), Freshness::Miss));
    assert_eq!(bench.upstream.count("GET"), 2, "an answer from before the tag's deletion must not be used");
}
