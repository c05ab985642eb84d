//! Tests the traffic history.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use flotilla_aws::{
    Service::Flotilla,
    flotilla::{GetTraffic, GetTrafficInput, TrafficPeriod},
};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Clock, Host};
use flotilla_service::AccessConfig;
use flotilla_state::{MAX_LEVEL, Op};
use serde_json::json;

use super::{push::manifest, upstream::digest_of, world::World};

const MANIFEST: &str = "/v2/quay/library/app/manifests/v1";

/// Returns a node and its clock, which stands at the start of an hour.
async fn world(level: u16) -> (World, Arc<AtomicU64>) {
    let clock = Arc::new(AtomicU64::new(Host::system().clock.now().0 / 3_600_000 * 3_600_000));
    let host = Host { clock: Clock::Simulated(clock.clone()), ..Host::system() };
    (World::at_level(level, host, AccessConfig::default(), |listeners| listeners).await, clock)
}

async fn flushed(world: &World, period_seconds: u64, periods: u64) -> Vec<TrafficPeriod> {
    world.services.pull.finish_pending_writes().await;
    world.call::<GetTraffic>(&GetTrafficInput { period_seconds, periods }).await.unwrap().periods
}

fn requests(periods: &[TrafficPeriod]) -> Vec<[u64; 3]> {
    periods.iter().map(|period| [period.pulls, period.hits, period.misses]).collect()
}

#[tokio::test]
async fn cached_repositories_count_requests_and_bytes_and_pushed_ones_only_pulls() {
    let (world, clock) = world(MAX_LEVEL).await;
    let (start, layer) = (world.host.clock.now().seconds(), vec![7; 100_000]);
    let (_, cached) = world.upstream.put_image("library/app", "v1", &layer);
    let blob = format!("/v2/quay/library/app/blobs/{}", digest_of(&layer));
    for path in [MANIFEST, &blob] {
        assert_eq!(world.pull(path, &[]).await.status, 200);
    }
    assert_eq!(requests(&flushed(&world, 300, 1).await), [[1, 0, 2]]);

    world.wait_for_fill(&layer).await;
    clock.fetch_add(600_000, Ordering::Relaxed);
    assert_eq!(world.pull(&blob, &["Range: bytes=0-9"]).await.status, 206);
    world.json(flotilla_aws::Service::Ecr, "CreateRepository", json!({ "repositoryName": "own" })).await;
    world.push_blob("own", b"layer").await;
    world.push_manifest("own", "v1", &manifest(&[b"layer"], json!({}))).await;
    assert_eq!(world.pull("/v2/own/manifests/v1", &[]).await.status, 200);
    assert_eq!(world.pull("/v2/own/manifests/unknown", &[]).await.status, 404);
    let periods = flushed(&world, 300, 3).await;
    assert_eq!(requests(&periods), [[1, 0, 2], [0, 0, 0], [1, 1, 0]]);
    assert_eq!(periods.iter().map(|period| period.start - start).collect::<Vec<_>>(), [0.0, 300.0, 600.0]);

    let hours = flushed(&world, 3600, 2).await;
    assert_eq!((requests(&hours), hours[1].start), (vec![[0, 0, 0], [2, 1, 2]], start));
    let image_bytes = (cached.len() + layer.len()) as u64;
    assert_eq!(hours[1].served_bytes, image_bytes + 10);
    // The node also prefetches the image's small configuration.
    assert!((image_bytes..image_bytes + 1_000).contains(&hours[1].upstream_bytes), "{hours:?}");
}

#[tokio::test]
async fn counts_wait_for_the_upgrade_and_an_idle_node_proposes_nothing() {
    let (world, clock) = world(9).await;
    let applied = || world.consensus.view().load().applied;
    world.upstream.put_image("library/app", "v1", b"layer");
    world.pull(MANIFEST, &[]).await;
    assert_eq!(requests(&flushed(&world, 300, 1).await), [[0, 0, 0]]);
    clock.fetch_add(300_000, Ordering::Relaxed);
    let node = world.admin.local.node().node;
    let announce = Op::Announce { node, peer_addresses: vec![], http_addresses: vec![], max_level: 10 };
    for op in [announce, Op::RaiseClusterVersion { to: 10 }] {
        world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    }
    assert_eq!(requests(&flushed(&world, 300, 2).await), [[1, 0, 1], [0, 0, 0]]);
    // Background work may write at any time, so one quiet flush is the proof.
    for _ in 0..20 {
        let before = applied();
        world.services.pull.finish_pending_writes().await;
        if applied() == before {
            return;
        }
    }
    panic!("a flush without new traffic must not write to the log");
}

#[tokio::test]
async fn periods_are_whole_buckets_within_30_days() {
    let (world, _) = world(MAX_LEVEL).await;
    for (seconds, periods) in [(0u64, 1), (301, 1), (300, 0), (300, 1_001), (86_400, 31), (300 << 40, 1_000)] {
        let input = json!({ "periodSeconds": seconds, "periods": periods });
        assert_eq!(world.refusal(Flotilla, "GetTraffic", input).await, "InvalidParameterException");
    }
    assert_eq!(flushed(&world, 86_400, 30).await.len(), 30);
}
