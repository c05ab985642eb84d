//! Tests of tag lists and referrers of cached repositories, with a healthy upstream and in an outage.

use flotilla_registry::{
    Settings,
    access::Action,
    cache_rule::Target,
    document::{CacheRuleContent, Document, OnUpstreamMissing},
};
use serde_json::{Value, json};

use super::*;
use crate::{CallerLimits, LimitsConfig, Permit, Rate, pull::lists::ListKey};

const APP: &str = "dh/team/app";

fn put_tags(bench: &Bench, tags: &[&str]) {
    bench.upstream.put_document(TRUSTED, "team/app/tags/list", &json!({ "tags": tags }));
}

/// Makes the upstream list `count` referrers of `subject`.
fn put_referrers(bench: &Bench, subject: &Digest, count: usize) {
    let entry = |n: usize| json!({ "digest": digest_of(&n.to_be_bytes()).to_string(), "size": 1 });
    let index = json!({ "schemaVersion": 2, "manifests": (0..count).map(entry).collect::<Vec<_>>() });
    bench.upstream.put_document(TRUSTED, &format!("team/app/referrers/{subject}"), &index);
}

async fn import(bench: &Bench, tag: &str, bytes: &Bytes) -> Digest {
    bench.upstream.put_manifest(TRUSTED, "team/app", tag, bytes);
    bench.manifest(APP, tag).await.unwrap().digest
}

async fn tag_page(bench: &Bench, target: &Target, after: Option<&str>, limit: usize) -> Result<String, ServiceError> {
    let after = after.map(|after| after.parse().unwrap());
    let listed = bench.pull.tag_list(bench.permit(), target, after.as_ref(), limit).await?;
    Ok(listed.tags.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
}

async fn tags(bench: &Bench) -> Result<String, ServiceError> {
    tag_page(bench, &bench.target(APP), None, 100).await
}

async fn referrers(bench: &Bench, subject: &Digest) -> Result<(usize, Freshness), ServiceError> {
    let listed = bench.pull.referrers(bench.permit(), &bench.target(APP), subject).await?;
    let index: Value = serde_json::from_slice(&listed.index).unwrap();
    Ok((index["manifests"].as_array().unwrap().len(), listed.freshness))
}

/// Waits until the list is in the replicated state, then drops the in-memory copy. The node then knows only what
/// another or a restarted node would.
async fn keep_only_stored(bench: &Bench, subject: &Digest) {
    let (name, mut view) = (APP.parse().unwrap(), bench.consensus.view());
    let stored = view.wait_until(|view| view.tables().referrer_list(&name, subject).unwrap().is_some());
    tokio::time::timeout(TEST_TIMEOUT, stored).await.unwrap().unwrap();
    bench.pull.lists.forget(&ListKey::Referrers(name, *subject));
}

fn list_requests(bench: &Bench) -> usize {
    bench
        .upstream
        .take_requests()
        .iter()
        .filter(|line| line.contains("/tags/list") || line.contains("/referrers/"))
        .count()
}

#[tokio::test]
async fn the_upstreams_tags_are_listed_in_pages_from_one_fetch() {
    let bench = Bench::new().await;
    assert!(is_absent(&tags(&bench).await));
    bench.advance(EXPIRED);
    put_tags(&bench, &["3", "1", "4"]);
    bench.upstream.take_requests();
    let (first, second) = tokio::join!(tags(&bench), tags(&bench));
    assert_eq!([first.unwrap(), second.unwrap()], ["1 3 4"; 2]);
    assert!(!bench.is_repository(APP), "listing creates no repository");

    import(&bench, "2", &manifest("held, and not listed upstream", &[])).await;
    let target = bench.target(APP);
    assert_eq!(tag_page(&bench, &target, None, 2).await.unwrap(), "1 2");
    assert_eq!(tag_page(&bench, &target, Some("2"), 1).await.unwrap(), "3");
    assert_eq!(list_requests(&bench), 1);

    put_tags(&bench, &["1", "5"]);
    bench.advance(Duration::from_secs(11));
    assert_eq!(tags(&bench).await.unwrap(), "1 2 5");
    let content = CacheRuleContent {
        on_upstream_missing: OnUpstreamMissing::Hide,
        ..CacheRuleContent::defaults("dh".parse().unwrap())
    };
    bench
        .propose(Op::PutDocument { expect_revision: 0, document: Box::new(Document::CacheRuleContent(content)) })
        .await;
    assert_eq!(tags(&bench).await.unwrap(), "1 5");
}

#[tokio::test]
async fn only_cached_tags_are_listed_when_the_upstream_fails() {
    let bench = Bench::new().await;
    put_tags(&bench, &["1", "2"]);
    import(&bench, "1", &manifest("a", &[])).await;
    assert_eq!(tags(&bench).await.unwrap(), "1 2");
    for status in [403, 404, 503] {
        bench.advance(EXPIRED);
        bench.upstream.answer_all_with(Some(status));
        assert_eq!(tags(&bench).await.unwrap(), "1", "{status}");
    }
    let unknown = tag_page(&bench, &bench.target("dh/team/other"), None, 1).await;
    assert!(
        matches!(unknown, Err(ServiceError::Upstream(_))),
        "an outage must not be reported as a missing repository: {unknown:?}"
    );
}

#[tokio::test]
async fn cached_lists_are_served_without_waiting_for_a_hanging_upstream() {
    let bench = Bench::with(PullConfig { revalidate_wait_seconds: 0, ..long_timeouts() }).await;
    let subject = import(&bench, "1", &manifest("a", &[])).await;
    put_referrers(&bench, &subject, 1);
    referrers(&bench, &subject).await.unwrap();
    bench.upstream.set_open(false);
    bench.advance(EXPIRED);
    let answers =
        tokio::time::timeout(TEST_TIMEOUT / 2, async { (tags(&bench).await, referrers(&bench, &subject).await) });
    let (tags, referrers) = answers.await.unwrap();
    assert_eq!((tags.unwrap().as_str(), referrers.unwrap()), ("1", (1, Freshness::Stale)));
}

#[tokio::test]
async fn the_upstream_is_not_asked_without_permission_or_for_a_filtered_or_offline_rule() {
    let bench = Bench::new().await;
    put_tags(&bench, &["1", "2"]);
    let subject = import(&bench, "1", &manifest("a", &[])).await;
    put_referrers(&bench, &subject, 2);
    referrers(&bench, &subject).await.unwrap();
    keep_only_stored(&bench, &subject).await;
    bench.advance(EXPIRED);
    bench.upstream.take_requests();

    let withheld = bench.target(APP).without_import(Action("ecr:BatchImportUpstreamImage"));
    assert_eq!(tag_page(&bench, &withheld, None, 9).await.unwrap(), "1");
    bench.set_options("dh", CacheRuleOptions { deny: vec![Glob("team/*".into())], ..Default::default() }).await;
    assert_eq!(tags(&bench).await.unwrap(), "1");
    assert_eq!(referrers(&bench, &subject).await.unwrap().0, 2);
    assert!(matches!(referrers(&bench, &digest_of(b"other")).await, Err(ServiceError::Filtered { .. })));
    bench.set_options("dh", CacheRuleOptions::default()).await;
    bench.propose(Op::PutAccountSetting { name: Settings::OFFLINE.into(), value: "ENABLED".into() }).await;
    assert_eq!(tags(&bench).await.unwrap(), "1");
    assert_eq!(referrers(&bench, &subject).await.unwrap().0, 2);
    assert_eq!(list_requests(&bench), 0);
}

#[tokio::test]
async fn a_list_counts_against_the_callers_limits() {
    let defaults = LimitsConfig::default();
    let anonymous = CallerLimits { misses_per_minute: Rate::PerMinute(1), ..defaults.anonymous.clone() };
    let callers = LimitsConfig { anonymous, ..defaults };
    let bench = Bench::with_limits(long_timeouts(), BenchLimits { callers, ..BenchLimits::default() }).await;
    put_tags(&bench, &["1"]);
    let caller = bench.anonymous("192.0.2.1");
    let permit = Permit::for_test(&caller, Action("ecr:ListImages"));
    for _ in 0..2 {
        bench.pull.tag_list(permit, &bench.target(APP), None, 9).await.unwrap();
    }
    let other = bench.pull.tag_list(permit, &bench.target("dh/team/other"), None, 9).await;
    assert!(matches!(other, Err(ServiceError::Limited { .. })), "{other:?}");
    assert_eq!(list_requests(&bench), 1);
}

#[tokio::test]
async fn referrers_of_any_length_are_served_from_the_replicated_state_in_an_outage() {
    // 2,000 entries do not fit into one log entry.
    for count in [0, 1, 2_000] {
        let bench = Bench::new().await;
        let subject = import(&bench, "1", &manifest("a", &[])).await;
        put_referrers(&bench, &subject, count);
        assert_eq!(referrers(&bench, &subject).await.unwrap(), (count, Freshness::Miss));
        keep_only_stored(&bench, &subject).await;
        assert_eq!(referrers(&bench, &subject).await.unwrap(), (count, Freshness::Hit));
        assert_eq!(list_requests(&bench), 1);
        bench.advance(EXPIRED);
        bench.upstream.answer_all_with(Some(if count == 1 { 404 } else { 503 }));
        assert_eq!(referrers(&bench, &subject).await.unwrap(), (count, Freshness::Stale));
    }
}

#[tokio::test]
async fn an_empty_referrer_list_expires_early_and_others_after_the_ttl_or_a_refresh() {
    let bench = Bench::new().await;
    let subject = import(&bench, "1", &manifest("a", &[])).await;
    assert_eq!(referrers(&bench, &subject).await.unwrap().0, 0);
    keep_only_stored(&bench, &subject).await;
    let past_negative_ttl = TEST_TIMEOUT + Duration::from_secs(1);
    for (upstream, wait, expected) in [(1, past_negative_ttl, 1), (2, past_negative_ttl, 1), (2, EXPIRED, 2)] {
        put_referrers(&bench, &subject, upstream);
        bench.advance(wait);
        assert_eq!(referrers(&bench, &subject).await.unwrap().0, expected);
    }
    put_referrers(&bench, &subject, 3);
    bench.refresh(APP, "1").await;
    assert_eq!(referrers(&bench, &subject).await.unwrap(), (3, Freshness::Hit));
}

#[tokio::test]
async fn referrers_that_were_listed_before_the_first_pull_are_stored_with_it() {
    let bench = Bench::new().await;
    let bytes = manifest("a", &[]);
    let subject = digest_of(&bytes);
    put_referrers(&bench, &subject, 1);
    assert_eq!(referrers(&bench, &subject).await.unwrap().0, 1);
    import(&bench, "1", &bytes).await;
    keep_only_stored(&bench, &subject).await;
    bench.upstream.answer_all_with(Some(503));
    assert_eq!(referrers(&bench, &subject).await.unwrap().0, 1);
}

#[tokio::test]
async fn in_an_outage_an_unlisted_subject_is_answered_only_if_a_referrer_is_cached() {
    let bench = Bench::new().await;
    let signed = import(&bench, "1", &manifest("a", &[])).await;
    let unknown = import(&bench, "2", &manifest("b", &[])).await;
    let mut signature: Value = serde_json::from_slice(&manifest("signature", &[])).unwrap();
    signature["subject"] = json!({ "mediaType": MediaType::OCI_MANIFEST, "digest": signed.to_string(), "size": 1 });
    import(&bench, "signature", &signature.to_string().into()).await;
    bench.upstream.answer_all_with(Some(503));
    assert_eq!(referrers(&bench, &signed).await.unwrap().1, Freshness::Stale);
    assert!(matches!(referrers(&bench, &unknown).await, Err(ServiceError::Upstream(_))));
}
