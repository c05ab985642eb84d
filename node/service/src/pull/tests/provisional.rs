//! What passes by while no majority can record it.

use flotilla_state::{LinkBlob, View};
use flotilla_upstream::Class;

use super::{
    EXPIRED,
    bench::{self, Bench, PATIENCE, TRUSTED, UNTRUSTED, digest_of, manifest},
    is_absent,
};
use crate::pull::{Freshness, Source, import::Read};

/// Pulls the tag as when the barrier of the pull was not answered.
async fn pass(bench: &Bench, name: &str, tag: &str) {
    let (target, tag) = (bench.target(name), tag.parse().unwrap());
    let read = Read { in_touch: false, ..bench.pull.manifests.importer().read(&target, Some(&tag)).unwrap() };
    let turn = Class::Authenticated.into();
    let checked = bench.pull.manifests.first_pull(&target, &tag, &read, &turn).await.unwrap();
    assert_eq!(checked.served.freshness, Freshness::Passthrough);
}

async fn recorded(bench: &Bench, is: impl Fn(&View) -> bool) {
    let mut view = bench.consensus.view();
    tokio::time::timeout(PATIENCE, view.wait_until(is)).await.expect("it is recorded").unwrap();
}

#[tokio::test]
async fn what_passed_by_is_served_without_an_upstream_and_recorded_when_there_is_a_majority() {
    let bench = Bench::new().await;
    bench.pull.manifests.provisional().set_recording(false);
    let (one, other) = (manifest("one", &[]), manifest("other", &[]));
    for (tag, bytes) in [("1", &one), ("2", &other)] {
        bench.upstream.put_manifest(TRUSTED, "library/nginx", tag, bytes);
        pass(&bench, "dh/nginx", tag).await;
    }
    bench.upstream.clear();
    bench.upstream.asked();
    for (reference, bytes) in [("1", &one), ("2", &other), (&*digest_of(&other).to_string(), &other)] {
        let served = bench.manifest("dh/nginx", reference).await.unwrap();
        assert_eq!((&served.bytes, served.freshness, served.source), (bytes, Freshness::Passthrough, Source::Local));
    }
    assert!(!bench.is_repository("dh/nginx") && bench.metric("flotilla_pulls_unrecorded 2"));
    bench.pull.manifests.provisional().set_recording(true);
    let name = "dh/nginx".parse().unwrap();
    recorded(&bench, |view| {
        ["1", "2"].iter().all(|tag| view.tables().tag(&name, &tag.parse().unwrap()).unwrap().is_some())
    })
    .await;
    assert_eq!(bench.manifest("dh/nginx", "2").await.unwrap().freshness, Freshness::Hit);
    assert!(bench.upstream.asked().is_empty());
}

#[tokio::test]
async fn a_link_that_nobody_could_record_is_recorded_later() {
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
    bench.linked("dh/nginx", &digest).await;
}

#[tokio::test]
async fn what_passed_by_is_given_for_its_time_and_under_its_rule() {
    let bench = Bench::new().await;
    bench.pull.manifests.provisional().set_recording(false);
    bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest("old", &[]));
    pass(&bench, "dh/some/app", "1").await;
    pass(&bench, "dh2/some/app", "1").await;
    bench.advance(EXPIRED);
    let new = bench.upstream.put_manifest(TRUSTED, "some/app", "1", &manifest("new", &[]));
    assert_eq!(bench.manifest("dh/some/app", "1").await.unwrap().digest, new, "a tag counts for its time");
    let old = digest_of(&manifest("old", &[])).to_string();
    assert_eq!(bench.manifest("dh2/some/app", &old).await.unwrap().source, Source::Local, "a digest for ever");
    bench.propose(flotilla_state::Op::DeleteCacheRule { prefix: "dh2".parse().unwrap() }).await;
    bench.propose(bench::rule("dh2", UNTRUSTED)).await;
    assert!(is_absent(&bench.manifest("dh2/some/app", &old).await), "another upstream gave it");
}
