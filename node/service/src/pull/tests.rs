mod bench;
mod blocked;
mod evicted;
mod excluded;
mod failures;
mod headers;
mod isolated;
mod late_links;
mod limits;
mod lists;
mod offline;
mod provisional;
mod races;
mod shared;
mod signatures;
mod upstream;

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, MediaType};
use flotilla_registry::{Glob, Refusal, cache_rule::CacheRuleOptions, image::ImageId, repository::Mutability};
use flotilla_state::Op;
use flotilla_upstream::UpstreamError;

use self::bench::{
    Bench, BenchLimits, TEST_TIMEOUT, TRUSTED, TTL, UNTRUSTED, digest_of, long_timeouts, manifest, read_all,
};
use super::{Freshness, PullConfig, Source, Validation};
use crate::ServiceError;

/// A time after which a cached tag needs revalidation, even with the TTL's jitter of ±10 %.
const EXPIRED: Duration = Duration::from_secs(TTL.as_secs() * 2);

fn is_absent<T>(result: &Result<T, ServiceError>) -> bool {
    matches!(
        result,
        Err(ServiceError::NoManifest { .. }
            | ServiceError::NoBlob { .. }
            | ServiceError::Refused(Refusal::NoRepository(_)))
    )
}

#[tokio::test]
async fn the_first_pull_imports_and_later_pulls_are_served_from_the_cache() {
    let bench = Bench::new().await;
    let bytes = manifest("a", &[]);
    let digest = bench.upstream.put_manifest(TRUSTED, "library/nginx", "latest", &bytes);
    let first = bench.manifest("dh/nginx", "latest").await.unwrap();
    assert_eq!((first.digest, &first.bytes, first.freshness), (digest, &bytes, Freshness::Miss));
    bench.upstream.take_requests();
    for reference in ["latest", &digest.to_string()] {
        let again = bench.manifest("dh/nginx", reference).await.unwrap();
        assert_eq!((&again.bytes, again.freshness, again.source), (&bytes, Freshness::Hit, Source::Local));
    }
    assert!(bench.upstream.take_requests().is_empty());
}

#[tokio::test]
async fn concurrent_first_pulls_cost_one_request() {
    let bench = Bench::new().await;
    let bytes = manifest("a", &[]);
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "latest", &bytes);
    let pull = |_| bench.manifest("dh/nginx", "latest");
    let pulls: Vec<_> = (0..20).map(pull).collect();
    for served in join(pulls).await {
        assert_eq!(served.unwrap().bytes, bytes);
    }
    assert_eq!(bench.upstream.count("GET"), 1);
}

/// Runs all futures concurrently and returns their results in order.
async fn join<T>(futures: Vec<impl Future<Output = T>>) -> Vec<T> {
    let mut futures: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|cx| {
        let mut ready = true;
        for (future, result) in &mut futures {
            if result.is_none()
                && let std::task::Poll::Ready(value) = future.as_mut().poll(cx)
            {
                *result = Some(value);
            }
            ready &= result.is_some();
        }
        if ready { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
    futures.into_iter().filter_map(|(_, result)| result).collect()
}

#[tokio::test]
async fn a_manifest_too_long_for_one_entry_is_imported_in_parts() {
    let bench = Bench::new().await;
    let bytes = manifest(&"long ".repeat(40_000), &[]);
    bench.upstream.put_manifest(TRUSTED, "library/big", "1", &bytes);
    assert_eq!(bench.manifest("dh/big", "1").await.unwrap().freshness, Freshness::Miss);
    bench.upstream.clear();
    let held = bench.manifest("dh/big", "1").await.unwrap();
    assert_eq!((held.bytes, held.freshness), (bytes, Freshness::Hit));
}

#[tokio::test]
async fn an_unchanged_tag_costs_one_head_and_is_fresh_again() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    bench.manifest("dh/nginx", "1").await.unwrap();
    bench.upstream.take_requests();
    bench.advance(EXPIRED);
    assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().freshness, Freshness::Miss);
    assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().freshness, Freshness::Hit);
    let asked = bench.upstream.take_requests();
    assert!(asked.len() == 1 && asked[0].starts_with("HEAD"), "{asked:?}");
    bench.pull.manifests.flush().await;
    let view = bench.consensus.view().load();
    let tag = view.tables().tag(&"dh/nginx".parse().unwrap(), &"1".parse().unwrap()).unwrap().unwrap();
    assert!(tag.validated_at > tag.moved_at, "the revalidation must be recorded in the state");
}

#[tokio::test]
async fn a_mutable_tag_follows_the_upstream_and_an_immutable_one_does_not() {
    let bench = Bench::new().await;
    let old = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("old", &[]));
    for name in ["dh/nginx", "dh2/nginx"] {
        assert_eq!(bench.manifest(name, "1").await.unwrap().digest, old);
    }
    let freeze = Op::PutMutability { name: "dh2/nginx".parse().unwrap(), mutability: Mutability::Immutable };
    bench.propose(freeze).await;
    let new = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("new", &[]));
    bench.advance(EXPIRED);
    assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().digest, new);
    assert_eq!(bench.manifest("dh2/nginx", "1").await.unwrap().digest, old);
    let refreshed = bench.refresh("dh2/nginx", "1").await;
    assert_eq!((refreshed.digest, refreshed.validation), (Some(old), Validation::Frozen));
    let refreshed = bench.refresh("dh/nginx", "1").await;
    assert_eq!((refreshed.digest, refreshed.validation), (Some(new), Validation::Unchanged));
}

#[tokio::test]
async fn cached_tags_are_served_stale_when_the_upstream_fails() {
    for status in [401, 403, 404, 429, 500, 503] {
        let bench = Bench::new().await;
        let digest = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
        bench.manifest("dh/nginx", "1").await.unwrap();
        bench.upstream.answer_all_with(Some(status));
        bench.advance(EXPIRED);
        let served = bench.manifest("dh/nginx", "1").await.unwrap();
        assert_eq!((served.digest, served.freshness), (digest, Freshness::Stale), "{status}");
        let refreshed = bench.refresh("dh/nginx", "1").await;
        assert!(matches!(refreshed.validation, Validation::UpstreamFailed(_)), "{refreshed:?}");
        bench.upstream.take_requests();
        assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().freshness, Freshness::Stale);
        assert!(bench.upstream.take_requests().is_empty(), "{status}: the upstream must not be asked again at once");
    }
}

#[tokio::test]
async fn a_slow_revalidation_serves_the_stale_tag_and_updates_it_later() {
    let bench = Bench::with(PullConfig { revalidate_wait_seconds: 0, ..long_timeouts() }).await;
    let old = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("old", &[]));
    bench.manifest("dh/nginx", "1").await.unwrap();
    let new = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("new", &[]));
    bench.upstream.set_open(false);
    bench.advance(EXPIRED);
    let served = bench.manifest("dh/nginx", "1").await.unwrap();
    assert_eq!((served.digest, served.freshness), (old, Freshness::Stale));
    bench.upstream.set_open(true);
    assert_eq!(
        bench.refresh("dh/nginx", "1").await.digest,
        Some(new),
        "a refresh must get the result of the running check"
    );
}

#[tokio::test]
async fn negative_results_are_cached_and_upstream_errors_are_not_reported_as_not_found() {
    let bench = Bench::new().await;
    for _ in 0..3 {
        assert!(is_absent(&bench.manifest("dh/nginx", "none").await));
    }
    assert_eq!(bench.upstream.count_matching("/manifests/"), 1);
    bench.upstream.take_requests();
    bench.upstream.answer_all_with(Some(403));
    let asked = bench.upstream.count("GET");
    for _ in 0..3 {
        let denied = bench.manifest("dh/nginx", "private").await;
        assert!(matches!(denied, Err(ServiceError::Upstream(_))), "{denied:?}");
    }
    assert_eq!(bench.upstream.count("GET"), asked + 1, "the upstream's denial must be cached like a missing tag");
    bench.upstream.answer_all_with(Some(503));
    let trouble = bench.manifest("dh/nginx", "other").await;
    assert!(matches!(trouble, Err(ServiceError::Upstream(_))), "{trouble:?}");
    let own = bench.manifest("own/app", "1").await;
    assert!(is_absent(&own), "{own:?}");
}

#[tokio::test]
async fn after_a_429_no_miss_contacts_the_upstream() {
    let bench = Bench::new().await;
    bench.upstream.answer_all_with(Some(429));
    for name in ["dh/a", "dh/b", "dh2/c"] {
        let throttled = bench.manifest(name, "1").await;
        assert!(matches!(throttled, Err(ServiceError::Upstream(UpstreamError::Throttled { .. }))), "{throttled:?}");
    }
    let by_digest = bench.manifest("dh/a", &digest_of(b"x").to_string()).await;
    assert!(matches!(by_digest, Err(ServiceError::Upstream(UpstreamError::Throttled { .. }))));
    let asked = bench.upstream.take_requests();
    assert!(asked.iter().all(|asked| asked.contains("library/a")), "{asked:?}");
}

#[tokio::test]
async fn concurrent_pulls_of_a_cold_blob_cost_one_get_and_no_head() {
    for (rule, host) in [("dh", TRUSTED), ("ex", UNTRUSTED)] {
        let bench = Bench::new().await;
        let bytes = Bytes::from(vec![7; 3 << 20]);
        let digest = digest_of(&bytes);
        let name = format!("{rule}/some/app");
        bench.upstream.put_blob(host, "some/app", digest, &bytes);
        let pulls = (0..20).map(|_| async { read_all(bench.blob(&name, &digest).await.unwrap()).await.unwrap() });
        for got in join(pulls.collect()).await {
            assert_eq!(got, bytes);
        }
        bench.wait_for_link(&name, &digest).await;
        let again = bench.blob(&name, &digest).await.unwrap();
        assert_eq!((again.source, again.freshness), (Source::Local, Freshness::Hit));
        assert_eq!(bench.blob_len(&name, &digest).await.unwrap().0, bytes.len() as u64);
        let asked = bench.upstream.take_requests();
        assert!(asked.len() == 1 && asked[0].starts_with("GET"), "{host}: {asked:?}");
    }
}

#[tokio::test]
async fn a_blob_cached_for_one_repository_does_not_leak_to_another() {
    let bench = Bench::new().await;
    let secret = Bytes::from(vec![9; 2 << 20]);
    let digest = digest_of(&secret);
    bench.upstream.put_blob(TRUSTED, "team/private", digest, &secret);
    read_all(bench.blob("dh/team/private", &digest).await.unwrap()).await.unwrap();
    bench.wait_for_link("dh/team/private", &digest).await;

    // Another repository's manifest references the digest, but that repository's upstream does not have the blob.
    for (host, name) in [(TRUSTED, "dh/evil/app"), (UNTRUSTED, "ex/evil/app")] {
        bench.upstream.put_manifest(host, "evil/app", "1", &manifest("evil", &[digest]));
        bench.manifest(name, "1").await.unwrap();
        assert!(is_absent(&bench.blob(name, &digest).await));
        assert!(is_absent(&bench.blob_len(name, &digest).await));
    }
    // An operator-added host claims to have the digest but sends different bytes of the same length.
    bench.upstream.put_blob(UNTRUSTED, "liar/app", digest, &Bytes::from(vec![0; secret.len()]));
    let lie = bench.blob("ex/liar/app", &digest).await.unwrap();
    assert_eq!(lie.source, Source::Passthrough);
    assert_eq!(read_all(lie).await, None, "a body with the wrong digest must be cut off before its end");
    assert!(!bench.is_linked("ex/liar/app", &digest));
    // A local repository that no cache rule covers does not get the blob either.
    assert!(is_absent(&bench.blob("own/app", &digest).await));
}

#[tokio::test]
async fn a_stored_blob_is_served_once_the_repositorys_upstream_proves_it_has_it() {
    let bench = Bench::new().await;
    let bytes = Bytes::from(vec![5; 2 << 20]);
    let digest = digest_of(&bytes);
    for (host, name) in [(TRUSTED, "first/app"), (TRUSTED, "second/app"), (UNTRUSTED, "third/app")] {
        bench.upstream.put_blob(host, name, digest, &bytes);
    }
    read_all(bench.blob("dh/first/app", &digest).await.unwrap()).await.unwrap();
    bench.upstream.take_requests();

    let believed = bench.blob("dh/second/app", &digest).await.unwrap();
    assert_eq!(read_all(believed).await.unwrap(), bytes);
    let asked = bench.upstream.take_requests();
    assert!(asked.len() == 1 && asked[0].starts_with("HEAD"), "{asked:?}");
    bench.wait_for_link("dh/second/app", &digest).await;

    let delivered = bench.blob("ex/third/app", &digest).await.unwrap();
    assert_eq!(delivered.source, Source::Passthrough);
    assert_eq!(read_all(delivered).await.unwrap(), bytes);
    bench.wait_for_link("ex/third/app", &digest).await;
    assert_eq!(bench.blob("ex/third/app", &digest).await.unwrap().source, Source::Local);
}

/// The first client reads nothing, so it takes as long as the largest blob would.
#[tokio::test]
async fn all_clients_share_one_delivery_of_a_stored_blob() {
    let bench = Bench::new().await;
    let bytes = Bytes::from(vec![6; 4 << 20]);
    let digest = digest_of(&bytes);
    for (host, name) in [(TRUSTED, "first/app"), (UNTRUSTED, "some/app"), (UNTRUSTED, "other/app")] {
        bench.upstream.put_blob(host, name, digest, &bytes);
    }
    read_all(bench.blob("dh/first/app", &digest).await.unwrap()).await.unwrap();
    bench.wait_for_link("dh/first/app", &digest).await;
    bench.upstream.take_requests();

    let slow = bench.blob("ex/some/app", &digest).await.unwrap();
    let pull = async |name| read_all(bench.blob(name, &digest).await.ok()?).await;
    let (same, other, denied) = tokio::join!(pull("ex/some/app"), pull("ex/other/app"), pull("ex/denied/app"));
    assert!(same.unwrap() == bytes && other.unwrap() == bytes && denied.is_none());
    let mut downloads = bench.upstream.take_requests();
    downloads
        .retain(|request| request.starts_with("GET") && request.contains("/blobs/") && !request.contains("/denied/"));
    assert_eq!(downloads.len(), 1, "{downloads:?}");
    assert!(read_all(slow).await.unwrap() == bytes);
    bench.wait_for_link("ex/other/app", &digest).await;
}

#[tokio::test]
async fn a_passed_through_blob_uses_one_upstream_slot_and_is_linked_after_verification() {
    let limits = BenchLimits { store: ByteLen::mib(1), concurrency: 1, ..BenchLimits::default() };
    let bench = Bench::with_limits(long_timeouts(), limits).await;
    let bytes = Bytes::from(vec![4; 3 << 20]);
    let digest = digest_of(&bytes);
    for (host, name) in [(UNTRUSTED, "ex/some/app"), (TRUSTED, "dh/some/app")] {
        bench.upstream.put_blob(host, "some/app", digest, &bytes);
        let pulled = tokio::time::timeout(TEST_TIMEOUT, bench.blob(name, &digest)).await;
        let pulled = pulled.expect("the pull must not wait for its own upstream slot").unwrap();
        assert_eq!(pulled.source, Source::Passthrough);
        assert!(!bench.is_linked(name, &digest));
        assert_eq!(read_all(pulled).await.unwrap(), bytes);
        bench.wait_for_link(name, &digest).await;
    }
}

#[tokio::test]
async fn a_manifest_has_the_media_type_from_its_own_upstream_and_is_absent_once_deleted() {
    let bench = Bench::new().await;
    // Remove the media type from the manifest, so that only the upstream's header gives it.
    let named = String::from_utf8(manifest("a", &[]).to_vec()).unwrap();
    let bytes = Bytes::from(named.replace(MediaType::OCI_MANIFEST, ""));
    let docker = "application/vnd.docker.distribution.manifest.v2+json";
    let digest = bench.upstream.put_manifest_as(docker, UNTRUSTED, "some/app", "1", &bytes);
    bench.upstream.put_manifest(TRUSTED, "some/app", "1", &bytes);
    for _ in 0..2 {
        for (name, media_type) in [("ex/some/app", docker), ("dh/some/app", MediaType::OCI_MANIFEST)] {
            let served = bench.manifest(name, "1").await.unwrap();
            assert_eq!((served.media_type.0.as_str(), &served.bytes), (media_type, &bytes), "{name}");
        }
    }
    let images = vec![ImageId { digest: Some(digest), tag: None }];
    bench.propose(Op::DeleteImages { repository: "dh/some/app".parse().unwrap(), images }).await;
    let view = bench.consensus.view().load();
    let held = bench.pull.manifests.stored_manifest(&view, &"dh/some/app".parse().unwrap(), &digest, Freshness::Stale);
    assert!(matches!(held, Err(super::failure::Failure::Absent)), "{held:?}");
}

#[tokio::test]
async fn a_cached_blobs_length_does_not_leak_through_an_operator_added_host() {
    let bench = Bench::new().await;
    let bytes = Bytes::from(vec![3; 2 << 20]);
    let digest = digest_of(&bytes);
    for name in ["first/app", "second/app"] {
        bench.upstream.put_blob(TRUSTED, name, digest, &bytes);
    }
    bench.upstream.put_blob(UNTRUSTED, "liar/app", digest, &Bytes::from("a guess"));
    read_all(bench.blob("dh/first/app", &digest).await.unwrap()).await.unwrap();
    bench.wait_for_link("dh/first/app", &digest).await;
    bench.upstream.hide_len();
    let guess = bench.blob_len("ex/liar/app", &digest).await;
    assert!(!guess.as_ref().is_ok_and(|len| len.0 == bytes.len() as u64), "{guess:?}");
    assert_eq!(bench.blob_len("dh/second/app", &digest).await.unwrap().0, bytes.len() as u64);
}

#[tokio::test]
async fn a_blob_is_linked_even_if_the_client_disconnects() {
    let bench = Bench::new().await;
    let bytes = Bytes::from(vec![2; 2 << 20]);
    let digest = digest_of(&bytes);
    bench.upstream.put_blob(TRUSTED, "some/app", digest, &bytes);
    bench.upstream.set_open(false);
    tokio::select! {
        _ = bench.blob("dh/some/app", &digest) => panic!("the pull must wait for the upstream's answer"),
        () = bench.upstream.wait_for_request("GET") => {}
    }
    bench.upstream.set_open(true);
    bench.wait_for_link("dh/some/app", &digest).await;
}

#[tokio::test]
async fn a_proven_but_unlinked_blob_is_served_when_the_upstream_denies_access() {
    let bench = Bench::new().await;
    let bytes = Bytes::from(vec![1; 2 << 20]);
    let digest = digest_of(&bytes);
    bench.upstream.put_blob(TRUSTED, "some/app", digest, &bytes);
    bench.consensus.stop().await;
    read_all(bench.blob("dh/some/app", &digest).await.unwrap()).await.unwrap();
    assert!(bench.pull.context.transfer.wait_for_fill(&digest).await);
    bench.upstream.answer_all_with(Some(403));
    assert_eq!(read_all(bench.blob("dh/some/app", &digest).await.unwrap()).await.unwrap(), bytes);
    assert_eq!(bench.blob_len("dh/some/app", &digest).await.unwrap().0, bytes.len() as u64);
}

#[tokio::test]
async fn a_manifest_is_served_by_digest_only_if_the_repositorys_upstream_has_it() {
    let bench = Bench::new().await;
    let bytes = manifest("private", &[]);
    let digest: Digest = bench.upstream.put_manifest(TRUSTED, "team/private", "1", &bytes);
    let pulled = bench.manifest("dh/team/private", &digest.to_string()).await.unwrap();
    assert_eq!((pulled.bytes, pulled.freshness), (bytes, Freshness::Miss));
    for name in ["dh/evil/app", "ex/evil/app", "own/app"] {
        assert!(is_absent(&bench.manifest(name, &digest.to_string()).await), "{name}");
    }
}

#[tokio::test]
async fn no_repository_is_created_if_a_required_template_is_missing() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    let name = "PULL_THROUGH_REPOSITORY_CREATION".to_owned();
    bench.propose(Op::PutAccountSetting { name, value: "TEMPLATE_REQUIRED".into() }).await;
    let refused = bench.manifest("dh/nginx", "1").await;
    assert!(matches!(refused, Err(ServiceError::Refused(Refusal::NoTemplate(_)))), "{refused:?}");
    assert!(bench.consensus.view().load().tables().repository(&"dh/nginx".parse().unwrap()).unwrap().is_none());
}

#[tokio::test]
async fn pulls_are_counted_by_kind_and_result() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    for reference in ["1", "1", "none"] {
        let _ = bench.manifest("dh/nginx", reference).await;
    }
    bench.pull.count_denied("blob");
    for line in [
        "flotilla_pulls_total{kind=\"manifest\",result=\"miss\"} 1",
        "flotilla_pulls_total{kind=\"manifest\",result=\"hit\"} 1",
        "flotilla_pulls_total{kind=\"manifest\",result=\"notfound\"} 1",
        "flotilla_pulls_total{kind=\"blob\",result=\"denied\"} 1",
    ] {
        assert!(bench.has_metric(line), "{line}");
    }
}

#[tokio::test]
async fn images_are_passed_through_when_consensus_is_stopped() {
    let bench = Bench::new().await;
    let bytes = manifest("a", &[]);
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &bytes);
    bench.upstream.put_manifest(TRUSTED, "library/redis", "1", &bytes);
    bench.manifest("dh/nginx", "1").await.unwrap();
    bench.consensus.stop().await;
    let served = bench.manifest("dh/redis", "1").await.unwrap();
    assert_eq!((served.bytes, served.freshness), (bytes, Freshness::Passthrough));
    assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().freshness, Freshness::Hit);
    let unknown = bench.manifest("dh/nginx", "2").await;
    assert!(
        matches!(unknown, Err(ServiceError::Unavailable { .. })),
        "a tag that cannot be looked up must not be reported as absent: {unknown:?}"
    );
}

#[tokio::test]
async fn pulls_are_counted_by_repository_only_if_configured() {
    let line = "flotilla_repository_pulls_total{repository=\"dh/nginx\"} 2";
    for asked in [true, false] {
        let bench = Bench::with(PullConfig { repository_metrics: asked, ..long_timeouts() }).await;
        bench.upstream.put_manifest(TRUSTED, "library/nginx", "latest", &manifest("a", &[]));
        for _ in 0..2 {
            bench.manifest("dh/nginx", "latest").await.unwrap();
        }
        assert_eq!(bench.has_metric(line), asked);
    }
}

#[tokio::test]
async fn a_new_filter_applies_to_pulls_that_were_already_mapped() {
    let bench = Bench::new().await;
    let digest = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    let held = bench.upstream.put_manifest(TRUSTED, "library/held", "1", &manifest("b", &[]));
    bench.manifest("dh/held", "1").await.unwrap();
    let (puller, target, of_held) = (bench.user("a"), bench.target("dh/nginx"), bench.target("dh/held"));
    bench.upstream.take_requests();
    let options = CacheRuleOptions { deny: vec![Glob("library/*".into())], ..CacheRuleOptions::default() };
    bench.set_options("dh", options).await;
    bench.advance(EXPIRED);
    for reference in ["1".to_owned(), digest.to_string()] {
        let refused = bench.pull.manifests.serve_manifest(&puller, &target, &reference.parse().unwrap()).await;
        assert!(matches!(refused, Err(ServiceError::Filtered { .. })), "{reference}: {refused:?}");
    }
    let served = bench.pull.manifests.serve_manifest(&puller, &of_held, &"1".parse().unwrap()).await.unwrap();
    assert_eq!((served.digest, served.freshness), (held, Freshness::Stale));
    assert!(matches!(
        bench.pull.refresh_tags(&puller, &bench.target("dh/held"), None).await,
        Err(ServiceError::Filtered { .. })
    ));
    assert!(bench.upstream.take_requests().is_empty());
    assert!(
        matches!(bench.manifest("dh2/nginx", "1").await, Ok(served) if served.digest == digest),
        "the filter must not affect another rule"
    );
}
