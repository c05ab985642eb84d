//! What others do to a tag while upstream is asked for it.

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
    pull::import::{Image, Import},
};

/// As another node does it that heard of `bytes`.
async fn import(bench: &Bench, name: &str, tag: &str, bytes: &Bytes) {
    let (target, tag) = (bench.target(name), tag.parse().unwrap());
    let read = bench.pull.manifests.importer().read(&target, Some(&tag)).unwrap();
    let media_type = MediaType(MediaType::OCI_MANIFEST.into());
    let image = Image { digest: digest_of(bytes), media_type, bytes: bytes.clone() };
    assert!(matches!(
        bench.pull.manifests.importer().import(&target, &read, Some(&tag), &image).await.unwrap(),
        Import::Done
    ));
}

#[tokio::test]
async fn a_tag_that_moved_while_upstream_was_asked_is_asked_for_again() {
    let bench = Bench::new().await;
    let (a, b, c) = (manifest("a", &[]), manifest("b", &[]), manifest("c", &[]));
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &a);
    bench.manifest("dh/nginx", "1").await.unwrap();
    // Another validator imports C while this one has heard of B; by the next question upstream is back at A.
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &b);
    bench.upstream.asked();
    bench.upstream.set_open(false);
    bench.advance(EXPIRED);
    let refresh = bench.refresh("dh/nginx", "1");
    let meddle = async {
        bench.upstream.is_asked("HEAD").await;
        import(&bench, "dh/nginx", "1", &c).await;
        bench.upstream.set_open(true);
        bench.upstream.is_asked(&format!("GET /{TRUSTED}/v2/library/nginx/manifests/{}", digest_of(&b))).await;
        bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &a);
    };
    let (refreshed, ()) = tokio::join!(refresh, meddle);
    // B was imported from the version that was read first: refused. The second question decides.
    assert_ne!(refreshed.digest, Some(digest_of(&c)));
    assert_eq!(refreshed.previous, Some(digest_of(&c)), "{refreshed:?}");
}

#[tokio::test]
async fn a_tag_that_came_and_went_while_upstream_was_asked_is_asked_for_again() {
    let bench = Bench::new().await;
    let (a, b) = (manifest("a", &[]), manifest("b", &[]));
    for tag in ["0", "1"] {
        bench.upstream.put_manifest(TRUSTED, "library/nginx", tag, &a);
    }
    // So that its repository is there all the time.
    bench.manifest("dh/nginx", "0").await.unwrap();
    bench.upstream.asked();
    bench.upstream.set_open(false);
    let pull = bench.manifest("dh/nginx", "1");
    let meddle = async {
        bench.upstream.is_asked("GET").await;
        import(&bench, "dh/nginx", "1", &b).await;
        let images = vec![ImageId { digest: None, tag: Some("1".parse().unwrap()) }];
        bench.propose(Op::DeleteImages { repository: "dh/nginx".parse().unwrap(), images }).await;
        bench.upstream.set_open(true);
    };
    let (served, ()) = tokio::join!(pull, meddle);
    let served = served.unwrap();
    assert_eq!((served.digest, served.freshness), (digest_of(&a), Freshness::Miss));
    assert_eq!(bench.upstream.count("GET"), 2, "what upstream said before the deletion does not count");
}
