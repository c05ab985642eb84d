//! Tests of cache warming, cache statistics and eviction.

use std::time::Duration;

use flotilla_aws::flotilla::{
    ContentSize, DescribeCache, DescribeCacheInput, EvictCache, EvictCacheInput, EvictionEnd, GetStatus,
    GetStatusInput, OptionsToSet, PutCacheBudget, PutCacheBudgetInput, PutCacheRuleOptions, PutCacheRuleOptionsInput,
    WarmImage, WarmImageInput, WarmImageOutput,
};
use flotilla_oci::MediaType;
use serde_json::json;

use super::{
    push::manifest,
    upstream::digest_of,
    world::{AwsFailure, World},
};

const DEADLINE: Duration = Duration::from_secs(60);

/// Calls `WarmImage` until the image is cached, as `flotilla cache warm` does.
pub(super) async fn warm(world: &World, image: &str, platforms: &[&str]) -> Result<WarmImageOutput, AwsFailure> {
    let platforms = platforms.iter().map(|platform| (*platform).to_owned()).collect();
    let input = WarmImageInput { image: image.into(), platforms, all_nodes: true, ..Default::default() };
    let warmed = async {
        loop {
            match world.call::<WarmImage>(&input).await {
                Ok(output) if !output.done => tokio::time::sleep(Duration::from_millis(20)).await,
                outcome => return outcome,
            }
        }
    };
    tokio::time::timeout(DEADLINE, warmed).await.expect("the image must be cached in time")
}

fn evict_all_input() -> EvictCacheInput {
    EvictCacheInput { node: "n1".into(), ecr_repository_prefix: Some("quay".into()), ..Default::default() }
}

/// Evicts every blob of the rule `quay`. Retries because new blobs are protected from eviction for a few seconds.
pub(super) async fn evict(world: &World) {
    let evicted = async {
        loop {
            let output = world.call::<EvictCache>(&evict_all_input()).await.unwrap();
            assert_eq!(output.end, EvictionEnd::Reached);
            let cache = world.call::<DescribeCache>(&DescribeCacheInput::default()).await.unwrap();
            if cache.nodes[0].replicas.blobs == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(DEADLINE, evicted).await.expect("the blobs must be evicted in time");
}

#[tokio::test]
async fn a_warmed_image_is_cached_counted_evicted_and_fetched_again() {
    let world = World::new(false).await;
    let layer = vec![7; 100_000];
    let (digest, _) = world.upstream.put_image("a/b", "v1", &layer);
    let warmed = warm(&world, "quay/a/b:v1", &[]).await.unwrap();
    assert_eq!((warmed.image_digest, warmed.blobs), (Some(digest.to_string()), 2));
    assert_eq!((warmed.nodes.len(), warmed.nodes[0].held_bytes), (1, warmed.bytes));
    let budget = PutCacheBudgetInput { ecr_repository_prefix: "quay".into(), max_bytes: Some(1 << 30) };
    world.call::<PutCacheBudget>(&budget).await.unwrap();
    let holds = async |blobs| {
        let node = world.call::<DescribeCache>(&DescribeCacheInput { by_rule: true }).await.unwrap().nodes.remove(0);
        assert_eq!((node.node_name.as_str(), node.pushed.blobs, node.edge_copies.blobs), ("n1", 0, 0));
        // A blob's link is recorded after the blob, so the rule's count may lag behind.
        assert!(
            node.rules[0].held.blobs <= node.replicas.blobs && node.rules[0].max_bytes == Some(1 << 30),
            "{node:?}"
        );
        node.replicas.blobs == blobs
    };
    assert!(holds(2).await);
    let layer_path = format!("/v2/quay/a/b/blobs/{}", digest_of(&layer));
    assert_eq!(world.pull(&layer_path, &[]).await.body, layer);

    evict(&world).await;
    assert!(holds(0).await);
    assert_eq!(world.pull(&layer_path, &[]).await.body, layer, "the next pull must fetch the evicted layer again");

    let other = EvictCacheInput { ecr_repository_prefix: Some("other".into()), ..evict_all_input() };
    assert_eq!(world.call::<EvictCache>(&other).await.unwrap_err().code, "PullThroughCacheRuleNotFoundException");
    let nobody = EvictCacheInput { node: "n9".into(), ..evict_all_input() };
    assert_eq!(world.call::<EvictCache>(&nobody).await.unwrap_err().code, "ResourceNotFoundException");
    let both = EvictCacheInput { to_percent: Some(1), bytes: Some(1), ..evict_all_input() };
    assert_eq!(world.call::<EvictCache>(&both).await.unwrap_err().code, "InvalidParameterException");
}

/// Simulates pushing an image built on a cached one. Clients skip layers that the repository reports as present.
#[tokio::test]
async fn an_evicted_layer_is_fetched_again_for_a_push_that_references_it() {
    let world = World::for_pushes().await;
    let options = OptionsToSet { allow_push: Some(true), ..OptionsToSet::default() };
    let input = PutCacheRuleOptionsInput { ecr_repository_prefix: "quay".into(), options };
    world.call::<PutCacheRuleOptions>(&input).await.unwrap();
    let layer = vec![7; 100_000];
    world.upstream.put_image("a/b", "v1", &layer);
    warm(&world, "quay/a/b:v1", &[]).await.unwrap();
    evict(&world).await;
    let layer_path = format!("/v2/quay/a/b/blobs/{}", digest_of(&layer));
    assert_eq!(world.push("HEAD", &layer_path, &[], b"").await.status, 200);

    let image = manifest(&[br#"{"tag":"v1"}"#, &layer], json!({}));
    let pushed = world.push_manifest("quay/a/b", "own", &image).await;
    assert_eq!(pushed.status, 201, "{}", pushed.text());
    world.upstream.fail();
    assert_eq!(world.pull(&layer_path, &[]).await.body, layer, "eviction must keep a pushed layer");
}

#[tokio::test]
async fn status_lists_the_largest_repositories_and_rules_on_request() {
    let world = World::for_pushes().await;
    let options = OptionsToSet { allow_push: Some(true), ..OptionsToSet::default() };
    let input = PutCacheRuleOptionsInput { ecr_repository_prefix: "quay".into(), options };
    world.call::<PutCacheRuleOptions>(&input).await.unwrap();
    for (repository, len) in [("own/a", 10), ("own/b", 3_000), ("own/c", 20), ("quay/d", 1_000), ("quay/e", 500)] {
        world.push_blob(repository, &vec![7; len]).await;
    }
    world.push_blob("own/b", b"more").await;
    let status = async |largest| world.call::<GetStatus>(&GetStatusInput { largest, attention: false }).await.unwrap();
    let (asked, unasked) = (status(true).await, status(false).await);
    let names = |sizes: &[ContentSize]| sizes.iter().map(|size| (size.name.clone(), size.bytes)).collect::<Vec<_>>();
    let largest = [("own/b", 3_004), ("quay/d", 1_000), ("quay/e", 500)].map(|(name, bytes)| (name.to_owned(), bytes));
    assert_eq!(names(&asked.largest_repositories), largest);
    assert_eq!(names(&asked.largest_rules), [("quay".to_owned(), 1_500)]);
    assert!(unasked.largest_repositories.is_empty() && unasked.largest_rules.is_empty());
}

#[tokio::test]
async fn warming_an_index_fetches_only_the_requested_platforms() {
    let world = World::new(false).await;
    let (amd, arm) = (vec![1; 3_000], vec![2; 50_000]);
    let child = |tag: &str, layer: &[u8], architecture: &str| {
        let (digest, manifest) = world.upstream.put_image("a/b", tag, layer);
        json!({"mediaType": MediaType::OCI_MANIFEST, "digest": digest.to_string(), "size": manifest.len(),
            "platform": {"os": "linux", "architecture": architecture}})
    };
    let children = [child("amd", &amd, "amd64"), child("arm", &arm, "arm64")];
    let index = json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": children}).to_string();
    for reference in ["all".to_owned(), digest_of(index.as_bytes()).to_string()] {
        world.upstream.put(format!("/v2/a/b/manifests/{reference}"), MediaType::OCI_INDEX, index.as_bytes());
    }
    let one = warm(&world, "quay/a/b:all", &["linux/amd64"]).await.unwrap();
    assert!(one.blobs == 2 && one.bytes < 50_000, "{one:?}");
    let failure = warm(&world, "quay/a/b:all", &["linux/s390x"]).await.unwrap_err();
    assert_eq!(failure.code, "InvalidParameterException");
    assert!(failure.message.contains("linux/amd64, linux/arm64"), "{}", failure.message);
    assert_eq!(warm(&world, "quay/a/b:all", &[]).await.unwrap().blobs, 4);
    assert_eq!(warm(&world, "quay/a/b:gone", &[]).await.unwrap_err().code, "ImageNotFoundException");
}
