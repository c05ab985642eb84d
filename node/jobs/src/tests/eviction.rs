//! Tests of background eviction, which frees space before a fill needs it.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use flotilla_base::store::{Batch, InMemoryStore, Row, Rows, Store, StoreError, Table};
use flotilla_oci::Digest;
use flotilla_registry::document::{CacheRuleContent, Document, OnUpstreamMissing};
use flotilla_state::{Op, View};
use flotilla_storage::Evictable;
use flotilla_transfer::EvictionPolicy;

use super::*;
use crate::{spawn_budget_eviction, spawn_watermark_eviction};

/// A pause that is longer than new blobs are protected from eviction.
const PAST_PROTECTION: Duration = Duration::from_secs(10);

/// Waits until the first node stores at most `max_bytes`.
async fn wait_until_usage_at_most(fleet: &Fleet, max_bytes: u64) {
    let wait_until_usage_at_most = async {
        while fleet.node(N1).blobs.usage().used.0 > max_bytes {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait_until_usage_at_most).await.expect("cached blobs must be evicted");
}

async fn held(fleet: &Fleet, blobs: &[Digest]) -> Vec<bool> {
    let mut held = Vec::new();
    for blob in blobs {
        held.push(fleet.holders(blob).await == [N1]);
    }
    held
}

#[tokio::test(start_paused = true)]
async fn above_the_high_watermark_the_oldest_cached_blobs_are_evicted_but_no_durable_ones() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.set_capacity(N1, ByteLen(LEN * 10));
    assert!(fleet.node(N1).host.tasks.finish(PAST_PROTECTION).await);
    fleet.restart(N1).await;
    let durable = fleet.add_durable_blobs(N1, 2).await;
    let mut cached = Vec::new();
    for _ in 0..7 {
        cached.extend(fleet.add_cached_blobs(N1, 1).await);
        tokio::time::sleep(PAST_PROTECTION).await;
    }
    spawn_watermark_eviction(&fleet.node(N1).host, fleet.node(N1).blobs.clone());
    // Wake between two checks of the job. A check during the next write would also count that blob's reservation.
    tokio::time::sleep(PAST_PROTECTION + Duration::from_secs(1)).await;
    assert_eq!(held(&fleet, &cached).await, [true; 7], "usage exactly at the high watermark must not evict anything");
    cached.extend(fleet.add_cached_blobs(N1, 1).await);
    wait_until_usage_at_most(&fleet, LEN * 8).await;
    assert_eq!(held(&fleet, &durable).await, [true; 2]);
    assert_eq!(held(&fleet, &cached).await, [false, false, true, true, true, true, true, true]);
}

/// The node's disk is still full, but its state does not yet record any of those blobs (invariant 7).
#[tokio::test(start_paused = true)]
async fn a_returning_node_evicts_nothing_until_it_is_active() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let views = fleet.world().views.clone();
    let evictable = || EvictionPolicy::new(views.clone()).for_node(N2).evictable(&[Digest::Sha256([1; 32])]);
    assert_eq!(evictable(), [false], "a node that is not in the state yet must not evict");
    fleet.admit("r", N2).await;
    assert_eq!(evictable(), [false], "a joining node must not evict, because the owners may lack its blobs");
    fleet.set_state(N2, NodeState::Active);
    assert_eq!(evictable(), [true]);
}

/// A blob without a record may have been pushed in log entries that the node has not applied yet.
#[tokio::test(start_paused = true)]
async fn a_node_evicts_no_unknown_blob_until_it_has_caught_up() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = [Digest::Sha256([1; 32]), fleet.add_cached_blobs(N1, 1).await[0]];
    let (publisher, caught_up) = flotilla_runtime::Publisher::new(false);
    let refetch = EvictionPolicy::new(fleet.world().views.clone()).for_node(N1).with_caught_up(caught_up);
    assert_eq!(refetch.evictable(&blobs), [false, true]);
    publisher.publish(true);
    assert_eq!(refetch.evictable(&blobs), [true, true]);
}

#[tokio::test(start_paused = true)]
async fn cached_blobs_are_evicted_to_meet_a_rules_budget() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let durable = fleet.add_durable_blobs(N1, 3).await;
    let cached = fleet.add_cached_blobs(N1, 8).await;
    let node = fleet.node(N1);
    spawn_budget_eviction(&node.host, node.blobs.clone(), fleet.world().views.clone());
    tokio::time::sleep(PAST_PROTECTION * 10).await;
    assert_eq!(held(&fleet, &cached).await, [true; 8], "a rule without a budget must not evict anything");
    let content = CacheRuleContent {
        prefix: "hub".parse().unwrap(),
        allow_push: false,
        offline: false,
        on_upstream_missing: OnUpstreamMissing::Serve,
        max_bytes: Some(ByteLen(LEN * 5)),
    };
    fleet.run(Op::PutDocument { expect_revision: 0, document: Box::new(Document::CacheRuleContent(content)) });
    wait_until_usage_at_most(&fleet, LEN * 7).await;
    assert_eq!(held(&fleet, &durable).await, [true; 3]);
    let left = held(&fleet, &cached).await.into_iter().filter(|is_held| *is_held).count();
    assert_eq!(left, 4, "eviction must stop at the low watermark's share of the budget");
}

/// A store that counts the reads of single rows.
struct CountedStore(InMemoryStore, AtomicUsize);

impl Rows for CountedStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(table, key)
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        self.0.page(table, from, limit)
    }
}

impl Store for CountedStore {
    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        self.0.write(batch)
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        self.0.make_durable()
    }

    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError> {
        self.0.freeze()
    }
}

#[tokio::test(start_paused = true)]
async fn the_decision_about_a_blob_does_not_read_every_repository() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let create = |name: String| Op::CreateRepository { name: name.parse().unwrap(), settings: Box::default() };
    for number in 0..200 {
        fleet.run(create(format!("team/app{number}")));
    }
    fleet.run(create("hub/by-hand".into()));
    fleet.import("by-hand", None);
    let of_an_image = fleet::digest_of(b"by-handNone");
    fleet.run(fleet.link("by-hand", of_an_image, &[]));
    let blobs = [of_an_image, fleet.add_cached_blobs(N1, 1).await[0]];
    let decide = || {
        let store = Arc::new(CountedStore((*fleet.world().store).clone(), AtomicUsize::new(0)));
        let (_publisher, view) = flotilla_runtime::Publisher::new(View::load(store.clone()).unwrap());
        store.1.store(0, Ordering::Relaxed);
        let answers = EvictionPolicy::new(view).evictable(&blobs);
        let reads = store.1.load(Ordering::Relaxed);
        assert!(reads < 20, "{reads} rows were read");
        answers
    };
    assert_eq!(decide(), [true, true]);
    fleet.run(Op::DeleteCacheRule { prefix: "hub".parse().unwrap() });
    assert_eq!(decide(), [false, false]);
}
