//! Tests of fetches shared by callers that differ: one caller forges a loop through other caches, or the rule is
//! replaced between two callers.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_oci::Reference;
use flotilla_runtime::Trail;
use flotilla_state::Op;
use flotilla_transfer::LeaseKey;
use flotilla_upstream::Priority;
use tokio::time::timeout;

use super::{
    EXPIRED,
    bench::{self, Bench, TEST_TIMEOUT, TRUSTED, UNTRUSTED, digest_of, manifest, read_all},
    is_absent,
    upstream::FORGED_HOP,
};
use crate::Freshness;

const SHORT: Duration = Duration::from_millis(5);

fn forged() -> Trail {
    Trail::new(vec![FORGED_HOP.to_owned()])
}

/// While a lease is being released, two nodes can each be told that the other one holds it.
#[tokio::test]
async fn two_nodes_that_ask_each_other_do_not_wait_for_each_other() {
    let bench = Bench::new().await;
    bench.answer_peer_requests();
    let target = bench.target("dh/nginx");
    for reference in ["1".to_owned(), digest_of(b"x").to_string()] {
        let reference: Reference = reference.parse().unwrap();
        let (repository, other) = (target.repository.clone(), NodeId(8));
        // A node that asks the lease holder already has a fetch in flight, which its own callers wait for.
        let _flights = match &reference {
            Reference::Tag(tag) => (Some(bench.pull.manifests.claim_tag(LeaseKey::Tag(repository, tag.clone()))), None),
            Reference::Digest(digest) => {
                (None, Some(bench.pull.manifests.claim_digest(LeaseKey::Manifest(repository, *digest))))
            }
        };
        let answer = bench.pull.manifests.query_holder(other, &target, &reference, Priority::Authenticated);
        let answer = timeout(TEST_TIMEOUT, answer).await.expect("the query must end");
        assert!(answer.is_none(), "the node must get no result, and so claim the lease again: {answer:?}");
    }
}

#[tokio::test]
async fn a_forged_loop_does_not_delay_revalidation_for_others() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("old", &[]));
    bench.manifest("dh/nginx", "1").await.unwrap();
    let new = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("new", &[]));
    bench.advance(EXPIRED);
    let attacker = bench.anonymous("198.51.100.1");
    let attack = forged().scope(bench.manifest_as(&attacker, "dh/nginx", "1")).await.unwrap();
    assert_eq!(attack.freshness, Freshness::Stale, "a cached tag must be served despite the loop");
    let served = bench.manifest("dh/nginx", "1").await.unwrap();
    assert_eq!(
        (served.digest, served.freshness),
        (new, Freshness::Miss),
        "the next caller must revalidate the tag at once"
    );
}

#[tokio::test]
async fn a_forged_loop_does_not_fail_other_callers_of_a_shared_fetch() {
    let bench = Bench::new().await;
    for (host, prefix) in [(TRUSTED, "dh"), (UNTRUSTED, "ex")] {
        let layer = Bytes::from(host);
        let digest = digest_of(&layer);
        let app = manifest(host, &[digest]);
        let by_digest = bench.upstream.put_manifest(host, "some/app", "1", &app).to_string();
        bench.upstream.put_manifest(host, "other/app", "1", &app);
        bench.upstream.put_blob(host, "some/app", digest, &layer);
        let (name, other) = (format!("{prefix}/some/app"), format!("{prefix}/other/app"));
        bench.upstream.hold_back(Some("/app/"));
        let attacker = bench.anonymous("198.51.100.1");
        let mut attacks = [
            Box::pin(forged().scope(bench.manifest_as(&attacker, &name, "1"))),
            Box::pin(forged().scope(bench.manifest_as(&attacker, &other, &by_digest))),
        ];
        let mut attack = Box::pin(forged().scope(bench.blob_as(&attacker, &name, &digest)));
        for one in &mut attacks {
            assert!(timeout(SHORT, one).await.is_err());
        }
        assert!(timeout(SHORT, &mut attack).await.is_err());
        let anonymous = bench.anonymous("192.0.2.1");
        let mut pulls = [
            Box::pin(bench.manifest_as(&anonymous, &name, "1")),
            Box::pin(bench.manifest_as(&anonymous, &other, &by_digest)),
        ];
        let mut pull = Box::pin(bench.blob_as(&anonymous, &name, &digest));
        for one in &mut pulls {
            assert!(timeout(SHORT, one).await.is_err());
        }
        assert!(timeout(SHORT, &mut pull).await.is_err(), "the pull must wait for the fetch that the attacker started");
        bench.upstream.hold_back(None);
        for one in attacks {
            one.await.unwrap_err();
        }
        assert!(attack.await.is_err());
        for one in pulls {
            assert_eq!(one.await.unwrap().bytes, app);
        }
        assert_eq!(read_all(pull.await.unwrap()).await.unwrap(), layer);
    }
}

/// Replaces the rule `dh` with one for a different upstream.
async fn replace_rule(bench: &Bench) {
    bench.propose(Op::DeleteCacheRule { prefix: "dh".parse().unwrap() }).await;
    bench.propose(bench::rule("dh", UNTRUSTED)).await;
}

#[tokio::test]
async fn a_cached_blob_length_is_not_used_after_the_rule_is_replaced() {
    let bench = Bench::new().await;
    let layer = Bytes::from_static(b"of the first upstream alone");
    bench.upstream.put_blob(TRUSTED, "some/app", digest_of(&layer), &layer);
    assert_eq!(bench.blob_len("dh/some/app", &digest_of(&layer)).await.unwrap().0, 27);
    replace_rule(&bench).await;
    assert!(is_absent(&bench.blob_len("dh/some/app", &digest_of(&layer)).await));
}

#[tokio::test]
async fn a_proof_is_not_valid_for_callers_under_a_replaced_rule() {
    let bench = Bench::new().await;
    let layer = Bytes::from_static(b"held for another repository");
    let digest = digest_of(&layer);
    bench.upstream.put_blob(TRUSTED, "other/app", digest, &layer);
    read_all(bench.blob("dh2/other/app", &digest).await.unwrap()).await.unwrap();
    bench.wait_for_link("dh2/other/app", &digest).await;
    // The repository's own upstream has the blob too, but delays its response.
    bench.upstream.put_blob(TRUSTED, "some/app", digest, &layer);
    bench.upstream.hold_back(Some("/some/app/blobs/"));
    let mut first = Box::pin(bench.blob("dh/some/app", &digest));
    assert!(timeout(SHORT, &mut first).await.is_err());
    bench.upstream.wait_for_request(&format!("HEAD /{TRUSTED}/v2/some/app/blobs/")).await;
    replace_rule(&bench).await;
    let mut second = Box::pin(bench.blob("dh/some/app", &digest));
    assert!(timeout(SHORT, &mut second).await.is_err(), "the second pull must wait for the running proof");
    bench.upstream.hold_back(None);
    assert!(first.await.is_ok(), "the pull that began under the old rule must succeed");
    assert!(is_absent(&second.await), "the old rule's proof must not count under the new rule");
}
