//! Tests that blocked images are neither served nor imported, even if a tag moves to them.

use flotilla_oci::{Name, Reference};
use flotilla_registry::{
    access::PrincipalArn,
    document::{Block, Document, DocumentId},
};

use super::*;

async fn block(bench: &Bench, repository: &str, reference: Option<&str>) -> DocumentId {
    let repository: Name = repository.parse().unwrap();
    let reference: Option<Reference> = reference.map(|reference| reference.parse().unwrap());
    let what = Block::name_of(&repository, reference.as_ref());
    let block = Block { what: what.clone(), repository, reason: "CVE".into(), by: PrincipalArn::system() };
    bench.propose(Op::PutDocument { expect_revision: 0, document: Box::new(Document::Block(block)) }).await;
    DocumentId::of::<Block>(what)
}

async fn unblock(bench: &Bench, id: DocumentId) {
    let expect_revision = bench.consensus.view().load().tables().document(&id).unwrap().unwrap().revision;
    bench.propose(Op::DeleteDocument { id, expect_revision }).await;
}

fn is_blocked<T>(result: Result<T, ServiceError>) -> bool {
    matches!(result, Err(ServiceError::Blocked { reason, .. }) if reason == "CVE")
}

#[tokio::test]
async fn a_blocked_image_is_not_fetched_and_a_tag_does_not_move_to_it() {
    let bench = Bench::new().await;
    let good = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("good", &[]));
    assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().digest, good);
    let bad = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("bad", &[]));
    let by_digest = block(&bench, "dh/nginx", Some(&bad.to_string())).await;
    bench.advance(EXPIRED);
    let held = bench.manifest("dh/nginx", "1").await.unwrap();
    assert_eq!((held.digest, held.freshness), (good, Freshness::Stale), "the tag must keep its previous image");
    bench.upstream.take_requests();
    for name in ["dh/nginx", "dh/library/nginx", "dh2/nginx"] {
        assert!(is_blocked(bench.manifest(name, &bad.to_string()).await), "{name}");
    }
    assert!(bench.upstream.take_requests().is_empty());
    assert!(
        is_blocked(bench.manifest("dh2/nginx", "1").await),
        "the first pull of a tag that names a blocked image must be refused"
    );
    unblock(&bench, by_digest).await;
    assert_eq!(bench.manifest("dh/nginx", &bad.to_string()).await.unwrap().digest, bad);

    let repository_block = block(&bench, "dh/nginx", None).await;
    assert!(is_blocked(bench.manifest("dh/nginx", &good.to_string()).await));
    unblock(&bench, repository_block).await;
    assert!(bench.manifest("dh/nginx", &good.to_string()).await.is_ok());
}

#[tokio::test]
async fn children_of_a_blocked_index_are_blocked_unless_referenced_elsewhere() {
    let bench = Bench::new().await;
    let images: Vec<Digest> = ["a", "b", "c"]
        .map(|seed| bench.upstream.put_manifest(TRUSTED, "library/nginx", seed, &manifest(seed, &[])))
        .into();
    let list = |images: &[Digest]| {
        let images = images.iter().map(
            |image| serde_json::json!({"mediaType": MediaType::OCI_MANIFEST, "digest": image.to_string(), "size": 1}),
        );
        let images: Vec<_> = images.collect();
        let list = serde_json::json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": images});
        Bytes::from(list.to_string())
    };
    for (tag, images) in [("bad", &images[..]), ("good", &images[1..2])] {
        bench.upstream.put_manifest_as(MediaType::OCI_INDEX, TRUSTED, "library/nginx", tag, &list(images));
        bench.manifest("dh/nginx", tag).await.unwrap();
    }
    bench.manifest("dh/nginx", "c").await.unwrap();
    block(&bench, "dh/nginx", Some("bad")).await;
    for (image, blocked) in images.iter().zip([true, false, false]) {
        assert_eq!(is_blocked(bench.manifest("dh/nginx", &image.to_string()).await), blocked);
    }
}

#[tokio::test]
async fn a_blob_is_refused_when_only_blocked_images_reference_it() {
    let bench = Bench::new().await;
    let (shared, own) = (Bytes::from_static(b"shared layer"), Bytes::from_static(b"own layer"));
    let digests = [digest_of(&shared), digest_of(&own)];
    for (digest, bytes) in digests.iter().zip([&shared, &own]) {
        bench.upstream.put_blob(TRUSTED, "library/nginx", *digest, bytes);
    }
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "bad", &manifest("bad", &digests));
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "good", &manifest("good", &digests[..1]));
    for tag in ["bad", "good"] {
        bench.manifest("dh/nginx", tag).await.unwrap();
    }
    for digest in &digests {
        read_all(bench.blob("dh/nginx", digest).await.unwrap()).await.unwrap();
        bench.wait_for_link("dh/nginx", digest).await;
    }
    let id = block(&bench, "dh/nginx", Some("bad")).await;
    assert!(is_blocked(bench.manifest("dh/nginx", "bad").await));
    assert!(is_blocked(bench.blob("dh/nginx", &digests[1]).await));
    assert!(is_blocked(bench.blob_len("dh/nginx", &digests[1]).await));
    assert!(is_blocked(bench.blob("dh2/nginx", &digests[1]).await), "the blob must be blocked in every repository");
    assert_eq!(read_all(bench.blob("dh/nginx", &digests[0]).await.unwrap()).await.unwrap(), shared);
    assert!(bench.manifest("dh/nginx", "good").await.is_ok());
    unblock(&bench, id).await;
    assert_eq!(read_all(bench.blob("dh/nginx", &digests[1]).await.unwrap()).await.unwrap(), own);
}
