//! Room that is made before a fill needs it.

use flotilla_oci::Digest;
use flotilla_registry::document::{CacheRuleContent, Document, OnUpstreamMissing};
use flotilla_state::Op;
use flotilla_storage::Evictable;
use flotilla_transfer::Refetch;

use super::*;
use crate::{keep_budgets, keep_watermarks};

/// Longer than what has just come stays in any case.
const A_WHILE: Duration = Duration::from_secs(10);

/// Waits until no more than `most` bytes are held there.
async fn shrunk(fleet: &Fleet, most: u64) {
    let shrunk = async {
        while fleet.node(N1).blobs.usage().used.0 > most {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(AGES, shrunk).await.expect("cached blobs go");
}

async fn held(fleet: &Fleet, blobs: &[Digest]) -> Vec<bool> {
    let mut held = Vec::new();
    for blob in blobs {
        held.push(fleet.holders(blob).await == [N1]);
    }
    held
}

#[tokio::test(start_paused = true)]
async fn above_the_high_watermark_the_oldest_cached_blobs_go_and_promised_ones_stay() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.room(N1, ByteLen(LEN * 10));
    assert!(fleet.node(N1).host.tasks.finish(A_WHILE).await);
    fleet.restart(N1).await;
    let promised = fleet.promised(N1, 2).await;
    let mut cached = Vec::new();
    for _ in 0..7 {
        cached.extend(fleet.blobs(N1, 1).await);
        tokio::time::sleep(A_WHILE).await;
    }
    keep_watermarks(&fleet.node(N1).host, fleet.node(N1).blobs.clone());
    // Between two looks of the job: one during the next write would count that blob's reservation too.
    tokio::time::sleep(A_WHILE + Duration::from_secs(1)).await;
    assert_eq!(held(&fleet, &cached).await, [true; 7], "at the watermark is not above it");
    cached.extend(fleet.blobs(N1, 1).await);
    shrunk(&fleet, LEN * 8).await;
    assert_eq!(held(&fleet, &promised).await, [true; 2]);
    assert_eq!(held(&fleet, &cached).await, [false, false, true, true, true, true, true, true]);
}

/// Its disk is as full as it was, and its state knows nothing yet of what is on it (7).
#[tokio::test(start_paused = true)]
async fn a_node_that_comes_back_with_its_blobs_evicts_none_until_it_has_its_share() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let views = fleet.world().views.clone();
    let may_go = || Refetch::new(views.clone()).on(N2).evictable(&[Digest::Sha256([1; 32])]);
    assert_eq!(may_go(), [false], "the state is of a time before it came");
    fleet.admit("r", N2).await;
    assert_eq!(may_go(), [false], "it may have what the owners lack");
    fleet.set(N2, NodeState::Active);
    assert_eq!(may_go(), [true]);
}

/// A blob without a record may have been pushed in entries that the node has still to apply.
#[tokio::test(start_paused = true)]
async fn a_node_evicts_no_unknown_blob_until_it_has_caught_up() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = [Digest::Sha256([1; 32]), fleet.blobs(N1, 1).await[0]];
    let (publisher, caught_up) = flotilla_runtime::Publisher::new(false);
    let refetch = Refetch::new(fleet.world().views.clone()).on(N1).once(caught_up);
    assert_eq!(refetch.evictable(&blobs), [false, true]);
    publisher.publish(true);
    assert_eq!(refetch.evictable(&blobs), [true, true]);
}

#[tokio::test(start_paused = true)]
async fn a_rule_keeps_its_budget() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let promised = fleet.promised(N1, 3).await;
    let cached = fleet.blobs(N1, 8).await;
    let node = fleet.node(N1);
    keep_budgets(&node.host, node.blobs.clone(), fleet.world().views.clone());
    tokio::time::sleep(A_WHILE * 10).await;
    assert_eq!(held(&fleet, &cached).await, [true; 8], "there is none");
    let content = CacheRuleContent {
        prefix: "hub".parse().unwrap(),
        allow_push: false,
        offline: false,
        on_upstream_missing: OnUpstreamMissing::Serve,
        max_bytes: Some(ByteLen(LEN * 5)),
    };
    fleet.run(Op::PutDocument { expect_revision: 0, document: Box::new(Document::CacheRuleContent(content)) });
    shrunk(&fleet, LEN * 7).await;
    assert_eq!(held(&fleet, &promised).await, [true; 3]);
    let left = held(&fleet, &cached).await.into_iter().filter(|is_held| *is_held).count();
    assert_eq!(left, 4, "down to the part of it that the low watermark is");
}
