//! Tests of content that is passed through while there is no majority to record it.

use flotilla_state::{LinkBlob, View};
use flotilla_upstream::Priority;

use super::{
    EXPIRED,
    bench::{self, Bench, TEST_TIMEOUT, TRUSTED, UNTRUSTED, digest_of, manifest},
    is_absent,
};
use crate::{
    Freshness,
    pull::{Source, import::ImportBasis},
};

/// Pulls the tag as if the pull's barrier had gone unanswered.
async fn pull_without_majority(bench: &Bench, name: &str, tag: &str) {
    let (target, tag) = (bench.target(name), tag.parse().unwrap());
    let read = ImportBasis {
        has_quorum: false,
        ..bench.pull.manifests.importer().read_import_basis(&target, Some(&tag)).unwrap()
    };
    let turn = Priority::Authenticated.into();
    let checked = bench.pull.manifests.first_pull(&target, &tag, &read, &turn).await.unwrap();
    assert_eq!(checked.served.freshness, Freshness::Passthrough);
}

async fn wait_for_view(bench: &Bench, is: impl Fn(&View) -> bool) {
    let mut view = bench.consensus.view();
    tokio::time::timeout(TEST_TIMEOUT, view.wait_until(is))
        .await
        .expect("the state must meet the expected condition")
        .unwrap();
}

#[tokio::test]
async fn provisional_images_are_served_locally_and_recorded_once_there_is_a_majority() {
    let bench = Bench::new().await;
    bench.pull.manifests.provisional().set_recording(false);
    let (one, other) = (manifest("one", &[]), manifest("other", &[]));
    for (tag, bytes) in [("1", &one), ("2", &other)] {
        bench.upstream.put_manifest(TRUSTED, "library/nginx", tag, bytes);
        pull_without_majority(&bench, "dh/nginx", tag).await;
    }
    bench.upstream.clear();
    bench.upstream.take_requests();
    for (reference, bytes) in [("1", &one), ("2", &other), (&*digest_of(&other).to_string(), &other)] {
        let served = bench.manifest("dh/nginx", reference).await.unwrap();
        assert_eq!((&served.bytes, served.freshness, served.source), (bytes, Freshness::Passthrough, Source::Local));
    }
    assert!(!bench.is_repository("dh/nginx") && bench.has_metric("flotilla_pulls_unrecorded 2"));
    bench.pull.manifests.provisional().set_recording(true);
    let name = "dh/nginx".parse().unwrap();
    wait_for_view(&bench, |view| {
        ["1", "2"].iter().all(|tag| view.tables().tag(&name, &tag.parse().unwrap()).unwrap().is_some())
    })
    .await;
    assert_eq!(bench.manifest("dh/nginx", "2").await.unwrap().freshness, Freshness::Hit);
    assert!(bench.upstream.take_requests().is_empty());
}

#[tokio::test]
async fn a_pending_link_is_recorded_later() {
    let bench = Bench::new().await;
    let digest = digest_of(b"layer");
    let target = bench.target("dh/nginx");
    let link = LinkBlob {
        repository: target.repository.clone(),
        expect_incarnation: None,
        origin: target.origin.clone(),
        digest,
        size: flotilla_base::ByteLen(5),
        copies: Vec::new(),
    };
    assert!(bench.pull.blobs.keep_link(link));
    bench.wait_for_link("dh/nginx", &digest).await;
}

#[tokio::test]
async fn provisional_tags_expire_and_provisional_images_are_tied_to_their_rule() {
    let bench = Bench::new().await;
    bench.pull.manifests.provisional().set_recording(false);
    bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest("old", &[]));
    pull_without_majority(&bench, "dh/some/app", "1").await;
    pull_without_majority(&bench, "dh2/some/app", "1").await;
    bench.advance(EXPIRED);
    let new = bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest("new", &[]));
    assert_eq!(
        bench.manifest("dh/some/app", "1").await.unwrap().digest,
        new,
        "a provisional tag must expire after its TTL"
    );
    let old = digest_of(&manifest("old", &[])).to_string();
    assert_eq!(
        bench.manifest("dh2/some/app", &old).await.unwrap().source,
        Source::Local,
        "a provisional image must not expire"
    );
    bench.propose(flotilla_state::Op::DeleteCacheRule { prefix: "dh2".parse().unwrap() }).await;
    bench.propose(bench::rule("dh2", UNTRUSTED)).await;
    assert!(
        is_absent(&bench.manifest("dh2/some/app", &old).await),
        "an image from the rule's former upstream must not be served"
    );
}

#[tokio::test]
async fn a_provisional_tag_outlasts_its_ttl_while_the_upstream_fails() {
    let bench = Bench::new().await;
    bench.pull.manifests.provisional().set_recording(false);
    let mut digests = Vec::new();
    for content in ["old", "new", "new"] {
        digests.push(bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest(content, &[])));
        pull_without_majority(&bench, "dh/some/app", "1").await;
    }
    assert!(bench.has_metric("flotilla_pulls_unrecorded 2"), "an image that is fetched again must be kept once");
    bench.advance(EXPIRED);
    bench.upstream.answer_all_with(Some(503));
    let served = bench.manifest("dh/some/app", "1").await.unwrap();
    assert_eq!((served.digest, served.freshness), (digests[2], Freshness::Stale));
    bench.pull.manifests.provisional().set_recording(true);
    let (name, tag) = ("dh/some/app".parse().unwrap(), "1".parse().unwrap());
    wait_for_view(&bench, |view| view.tables().tag(&name, &tag).unwrap().is_some_and(|it| it.digest == digests[2]))
        .await;
}

#[tokio::test]
async fn a_provisional_image_whose_tag_was_taken_is_recorded_by_its_digest() {
    let bench = Bench::new().await;
    bench.pull.manifests.provisional().set_recording(false);
    let provisional = bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest("one", &[]));
    pull_without_majority(&bench, "dh/some/app", "1").await;
    bench.advance(EXPIRED);
    let recorded = bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest("other", &[]));
    assert_eq!(bench.manifest("dh/some/app", "1").await.unwrap().digest, recorded);
    bench.upstream.answer_all_with(Some(503));
    bench.pull.manifests.provisional().set_recording(true);
    let (name, tag) = ("dh/some/app".parse().unwrap(), "1".parse().unwrap());
    wait_for_view(&bench, |view| view.tables().image(&name, &provisional).unwrap().is_some()).await;
    assert_eq!(bench.consensus.view().load().tables().tag(&name, &tag).unwrap().unwrap().digest, recorded);
}
