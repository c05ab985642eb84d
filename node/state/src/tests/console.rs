//! Used tokens and the traffic history.

use flotilla_base::Timestamp;
use flotilla_registry::Refusal;

use crate::{
    KEPT_TRAFFIC_BUCKETS, MAX_TRAFFIC_BUCKETS, Op, TRAFFIC_BUCKET_MS, Traffic,
    format::{KEY_TOTAL, USED_TOKEN_COUNTS, USED_TOKENS, encode_row},
    tests::support::*,
};

const EXPIRY: Timestamp = Timestamp(START.0 + 15 * MINUTE);

fn use_token(id: u128, owner: &str) -> Op {
    Op::UseToken { id, expires_at: EXPIRY, owner: owner.into() }
}

fn traffic(n: u64) -> Traffic {
    Traffic { pulls: n, hits: 2 * n, misses: 3 * n, served_bytes: 4 * n, upstream_bytes: 5 * n }
}

#[test]
fn a_token_is_used_only_once_even_after_its_record_is_pruned() {
    let mut world = World::new();
    world.ok(use_token(1, "a"));
    assert_eq!(world.run(use_token(1, "b")), Err(Refusal::Moved));
    assert_eq!([1, 2].map(|id| world.tables().is_token_used(id, EXPIRY).unwrap()), [true, false]);
    world.now = Timestamp(EXPIRY.0 + 9 * MINUTE);
    world.ok(Op::Tick);
    assert!(
        world.tables().is_token_used(1, EXPIRY).unwrap(),
        "the token must count as used, because a slow clock would still accept it"
    );
    world.now = Timestamp(EXPIRY.0 + 10 * MINUTE);
    world.ok(Op::Tick);
    assert!(world.replica.rows(USED_TOKENS).is_empty() && world.replica.rows(USED_TOKEN_COUNTS).is_empty());
    assert_eq!(world.run(use_token(1, "a")), Err(Refusal::Moved));
}

#[test]
fn one_owner_cannot_fill_the_table_of_used_tokens_and_pruning_is_bounded() {
    let mut world = World::new();
    (0..1_000).for_each(|id| drop(world.ok(use_token(id, "a"))));
    assert!(matches!(world.run(use_token(1_000, "a")), Err(Refusal::Limit { limit: 1_000, .. })));
    world.ok(use_token(1_000, "b"));
    world.now = Timestamp(EXPIRY.0 + 10 * MINUTE);
    world.ok(Op::Tick);
    assert_eq!(world.tables().row(USED_TOKEN_COUNTS, KEY_TOTAL).unwrap(), Some(1_001u64 - 512));
    world.ok(Op::UseToken { id: 0, expires_at: world.now, owner: "a".into() });
}

#[test]
fn the_table_of_used_tokens_has_a_limit_in_total() {
    use flotilla_base::store::{Batch, Store};
    let (mut world, mut batch) = (World::new(), Batch::default());
    batch.put(USED_TOKEN_COUNTS, KEY_TOTAL, encode_row(&99_999u64));
    world.replica.store.write(batch).unwrap();
    world.ok(use_token(1, "a"));
    assert!(matches!(world.run(use_token(2, "b")), Err(Refusal::Limit { limit: 100_000, .. })));
}

#[test]
fn traffic_is_summed_by_bucket_and_kept_for_30_days() {
    let (mut world, now) = (World::new(), START.0 / TRAFFIC_BUCKET_MS);
    let oldest = now - KEPT_TRAFFIC_BUCKETS;
    world.ok(Op::CountTraffic(vec![(oldest - 1, traffic(9)), (oldest, traffic(1)), (now, traffic(2))]));
    world.ok(Op::CountTraffic(vec![(u64::MAX, traffic(3))]));
    world.ok(Op::Tick);
    assert_eq!(world.tables().traffic_since(0).unwrap(), [(oldest, traffic(1)), (now, traffic(5))]);
    assert_eq!(world.tables().traffic_since(now).unwrap(), [(now, traffic(5))]);
    world.now = Timestamp(START.0 + TRAFFIC_BUCKET_MS);
    world.ok(Op::Tick);
    assert_eq!(world.tables().traffic_since(0).unwrap(), [(now, traffic(5))]);
    assert!(world.run(Op::CountTraffic(vec![(now, traffic(1)); MAX_TRAFFIC_BUCKETS + 1])).is_err());
}

#[test]
fn the_largest_traffic_operations_fit_into_the_log_and_are_read_across_pages() {
    let (mut world, now) = (World::new(), START.0 / TRAFFIC_BUCKET_MS);
    let buckets: Vec<_> = (now - 1_499..=now).map(|bucket| (bucket, traffic(u64::MAX / 5))).collect();
    buckets.chunks(MAX_TRAFFIC_BUCKETS).for_each(|chunk| drop(world.ok(Op::CountTraffic(chunk.to_vec()))));
    assert_eq!(world.tables().traffic_since(0).unwrap(), buckets);
}
