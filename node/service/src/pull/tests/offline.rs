//! Tests of serving cached content when a rule is offline or the upstream has deleted the tag.

use flotilla_registry::{
    Settings,
    document::{CacheRuleContent, Document, DocumentId, OnUpstreamMissing},
};
use flotilla_storage::Evictable;

use super::*;
use crate::{Step, StepResult};

async fn set_rule_content(bench: &Bench, change: impl FnOnce(&mut CacheRuleContent)) {
    let mut content = CacheRuleContent::defaults("dh".parse().unwrap());
    let held = bench.consensus.view().load().tables().document(&DocumentId::of::<CacheRuleContent>("dh")).unwrap();
    change(&mut content);
    let document = Box::new(Document::CacheRuleContent(content));
    bench.propose(Op::PutDocument { expect_revision: held.map_or(0, |held| held.revision), document }).await;
}

#[tokio::test]
async fn an_offline_rule_serves_cached_content_without_upstream_requests() {
    let bench = Bench::new().await;
    let bytes = Bytes::from(vec![9; 1_000]);
    let layer = digest_of(&bytes);
    bench.upstream.put_blob(TRUSTED, "library/nginx", layer, &bytes);
    let image = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[layer]));
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "2", &manifest("b", &[layer]));
    bench.manifest("dh/nginx", "1").await.unwrap();
    read_all(bench.blob("dh/nginx", &layer).await.unwrap()).await.unwrap();
    bench.wait_for_link("dh/nginx", &layer).await;
    let everywhere = |value: &str| Op::PutAccountSetting { name: Settings::OFFLINE.into(), value: value.into() };
    for by_rule in [true, false] {
        assert_eq!(bench.refetch.evictable(&[layer]), [true]);
        match by_rule {
            true => set_rule_content(&bench, |content| content.offline = true).await,
            false => drop(bench.propose(everywhere("ENABLED")).await),
        }
        bench.advance(EXPIRED);
        bench.upstream.take_requests();
        let held = bench.manifest("dh/nginx", "1").await.unwrap();
        assert_eq!((held.digest, held.freshness), (image, Freshness::Hit));
        assert_eq!(read_all(bench.blob("dh/nginx", &layer).await.unwrap()).await.unwrap(), bytes);
        let unknown = digest_of(b"unknown");
        for missing in [
            bench.manifest("dh/nginx", "2").await.err(),
            bench.manifest("dh/other", "1").await.err(),
            bench.blob("dh/nginx", &unknown).await.err(),
        ] {
            assert!(matches!(missing, Some(ServiceError::Offline { .. })), "{missing:?}");
        }
        assert_eq!(bench.upstream.take_requests(), Vec::<String>::new());
        assert_eq!(
            bench.refetch.evictable(&[layer, unknown]),
            [false, true],
            "an offline rule's blob must not be evictable"
        );
        set_rule_content(&bench, |_| {}).await;
        bench.propose(everywhere("DISABLED")).await;
    }
    assert!(bench.manifest("dh/nginx", "2").await.is_ok());
}

#[tokio::test]
async fn a_tag_that_is_gone_upstream_is_served_or_hidden_as_the_rule_says() {
    let bench = Bench::new().await;
    let image = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    bench.manifest("dh/nginx", "1").await.unwrap();
    bench.upstream.clear();
    bench.advance(EXPIRED);
    assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().freshness, Freshness::Stale);
    assert_eq!(bench.refresh("dh/nginx", "1").await.validation, Validation::MissingUpstream);
    set_rule_content(&bench, |content| content.on_upstream_missing = OnUpstreamMissing::Hide).await;
    bench.upstream.take_requests();
    assert!(is_absent(&bench.manifest("dh/nginx", "1").await));
    assert!(bench.upstream.take_requests().is_empty(), "the upstream's recent answer must be reused");
    assert_eq!(
        bench.manifest("dh/nginx", &image.to_string()).await.unwrap().digest,
        image,
        "the hidden tag's image must still be served by digest"
    );
    set_rule_content(&bench, |_| {}).await;
    assert_eq!(bench.manifest("dh/nginx", "1").await.unwrap().digest, image);

    let other = Bench::new().await;
    other.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    set_rule_content(&other, |content| content.on_upstream_missing = OnUpstreamMissing::Hide).await;
    other.manifest("dh/nginx", "1").await.unwrap();
    other.upstream.clear();
    other.advance(EXPIRED);
    let is_explained_as_served = async |live| {
        let explained = other.pull.examine(&other.target("dh/nginx"), &"1".parse().unwrap(), live).await.unwrap();
        explained.steps.iter().any(|step| step.step == Step::Tag && step.finding == StepResult::Ok)
    };
    assert!(!is_explained_as_served(true).await);
    assert!(is_absent(&other.manifest("dh/nginx", "1").await), "the pull that gets the 404 must already hide the tag");
    assert!(!is_explained_as_served(false).await);
    other.upstream.answer_all_with(Some(503));
    let pulled = other.manifest("dh/nginx", "1").await;
    assert!(is_absent(&pulled), "the tag must stay hidden during an outage: {pulled:?}");
}

/// An ingress answers so while the registry behind it has no pods.
#[tokio::test]
async fn a_404_for_everything_is_an_outage_and_hides_no_tag() {
    let bench = Bench::new().await;
    let image = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    set_rule_content(&bench, |content| content.on_upstream_missing = OnUpstreamMissing::Hide).await;
    bench.manifest("dh/nginx", "1").await.unwrap();
    bench.upstream.answer_all_with(Some(404));
    bench.advance(EXPIRED);
    let explained = bench.pull.examine(&bench.target("dh/nginx"), &"1".parse().unwrap(), true).await.unwrap();
    assert!(explained.steps.iter().any(|step| step.step == Step::Tag && step.finding == StepResult::Ok));
    let served = bench.manifest("dh/nginx", "1").await.unwrap();
    assert_eq!((served.digest, served.freshness), (image, Freshness::Stale));
}
