//! Tests the properties of a single region's ring, through `ClusterMap`.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::NodeId;
use proptest::prelude::*;

use crate::{ClusterMap, MAX_OWNERS, RingKey, RingNode, moved_share, ring_diff};

const REGION: &str = "local";

pub(super) fn node(id: u64, zone: usize, weight: u32) -> RingNode {
    RingNode { id: NodeId(id), region: REGION.into(), zone: format!("z{zone}"), weight, dr: false }
}

pub(super) fn map(nodes: &[RingNode]) -> ClusterMap {
    ClusterMap::new(vec![(1, nodes.to_vec())])
}

pub(super) fn keys(count: u64) -> impl Iterator<Item = RingKey> {
    (0..count).map(|n| RingKey::of(&n.to_be_bytes()))
}

/// Generates up to `limit` nodes with random ids and weights, in zones that may differ in size.
fn nodes(limit: usize) -> impl Strategy<Value = Vec<RingNode>> {
    prop::collection::btree_map(any::<u64>(), (0usize..4, 1u32..4), 1..=limit)
        .prop_map(|nodes| nodes.into_iter().map(|(id, (zone, weight))| node(id, zone, weight)).collect())
}

fn ids(seed: u64, count: usize) -> impl Iterator<Item = u64> {
    (0..count).map(move |n| RingKey::of(&[seed.to_le_bytes(), n.to_le_bytes()].concat()).0)
}

fn zone_of(nodes: &[RingNode], id: NodeId) -> &str {
    &nodes.iter().find(|node| node.id == id).unwrap().zone
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn shares_are_proportional_to_weights(ids in prop::collection::btree_set(any::<u64>(), 8)) {
        let nodes: Vec<RingNode> = ids.iter().zip([1, 2, 3, 4, 1, 2, 3, 4]).map(|(id, weight)| node(*id, 0, weight)).collect();
        let map = map(&nodes);
        for node in &nodes {
            let fair = f64::from(node.weight) / 20.0;
            let share = map.share(node.id);
            prop_assert!((share / fair - 1.0).abs() < 0.15, "the share is {share}, but fair is {fair}");
        }
    }

    #[test]
    fn owners_are_distinct_nodes_of_distinct_zones(nodes in nodes(9), copies in 1usize..6, start: u64) {
        let map = map(&nodes);
        let zones: BTreeSet<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
        for key in keys(50).map(|key| RingKey(key.0 ^ start)) {
            let owners = map.owners(REGION, key, copies);
            let distinct: BTreeSet<NodeId> = owners.iter().collect();
            prop_assert_eq!(distinct.len(), copies.min(nodes.len()), "the owners must be distinct nodes");
            prop_assert_eq!(owners.len(), map.copies(REGION, copies));
            let used: BTreeSet<&str> = owners.iter().map(|owner| zone_of(&nodes, owner)).collect();
            prop_assert_eq!(used.len(), zones.len().min(owners.len()));
            prop_assert!(owners.iter().all(|owner| map.is_owner(owner, key, copies)));
        }
    }

    #[test]
    fn a_shorter_candidate_list_is_a_prefix_of_a_longer_one(nodes in nodes(12), start: u64) {
        let map = map(&nodes);
        for key in keys(20).map(|key| RingKey(key.0 ^ start)) {
            let all = map.candidates(REGION, key, usize::MAX);
            prop_assert_eq!(all.len(), nodes.len().min(MAX_OWNERS));
            for limit in 0..=MAX_OWNERS {
                let some = map.candidates(REGION, key, limit);
                prop_assert_eq!(some.as_slice(), &all.as_slice()[..limit.min(all.len())]);
            }
        }
    }

    #[test]
    fn the_order_of_records_does_not_matter(nodes in nodes(10).prop_shuffle(), copies in 1usize..4) {
        let mut sorted = nodes.clone();
        sorted.sort_by_key(|node| node.id);
        let (nodes, sorted) = (map(&nodes), map(&sorted));
        for key in keys(50) {
            prop_assert_eq!(nodes.owners(REGION, key, copies), sorted.owners(REGION, key, copies));
        }
    }

    #[test]
    fn removing_a_node_moves_about_its_share_of_keys(
        ids in prop::collection::btree_set(any::<u64>(), 3..12),
        zones in 1usize..4,
        copies in 1usize..4,
    ) {
        let nodes: Vec<RingNode> = ids.iter().enumerate().map(|(n, id)| node(*id, n % zones, 1)).collect();
        let (last, rest) = nodes.split_last().unwrap();
        prop_assume!(rest.len() >= copies);
        let (with, without) = (map(&nodes), map(rest));
        let mut moved = 0;
        for key in keys(2_000) {
            // Every key that changes owners gains as many as it loses. With a single zone, only the removed node loses
            // keys.
            let Some(diff) = ring_diff(&with, &without, REGION, key, copies) else { continue };
            prop_assert_eq!(diff.gained.len(), diff.lost.len());
            moved += diff.gained.len();
            if zones == 1 {
                prop_assert_eq!(diff.lost.as_slice(), &[last.id]);
            }
        }
        // With several zones, each zone holds an equal share however few nodes it has, so one node may hold a whole
        // zone's share.
        let fair = if zones == 1 { 1.0 / nodes.len() as f64 } else { 1.0 / zones.min(nodes.len()) as f64 };
        let part = moved as f64 / (2_000 * copies) as f64;
        prop_assert!(part <= fair * 1.35 + 0.02, "{part} moved, fair is {fair}");
        // Both values are sampled from a few thousand keys. With three nodes, the standard deviation of their
        // difference is 0.013.
        let estimate = moved_share(&with, &without, REGION, copies);
        prop_assert!((estimate - part).abs() < 0.09, "{estimate} estimated, {part} counted");
    }

    /// The epoch of a node's loss may replace an unsettled epoch. This property ensures that reads still reach the
    /// remaining owners of the replaced ring.
    #[test]
    fn remaining_owners_stay_owners_when_other_nodes_leave(nodes in nodes(10), gone in prop::collection::vec(any::<bool>(), 10), copies in 1usize..4) {
        let rest: Vec<RingNode> = nodes.iter().zip(&gone).filter(|(_, gone)| !**gone).map(|(node, _)| node.clone()).collect();
        prop_assume!(!rest.is_empty());
        let (before, after) = (map(&nodes), map(&rest));
        for key in keys(100) {
            let staying = before.owners(REGION, key, copies).iter().filter(|id| rest.iter().any(|node| node.id == *id)).collect::<Vec<_>>();
            let now = after.owners(REGION, key, copies);
            prop_assert!(staying.iter().all(|node| now.contains(*node)), "{staying:?}, {now:?}");
        }
    }

    #[test]
    fn added_nodes_take_only_their_share_of_keys(each in 2usize..5, zones in 1usize..4, seed: u64) {
        // Add one node to each zone, so that the zones stay equal in size.
        let ids = ids(seed, zones * (each + 1)).enumerate();
        let all: Vec<RingNode> = ids.map(|(n, id)| node(id, n % zones, 1)).collect();
        let before = map(&all[..zones * each]);
        let part = moved_share(&before, &map(&all), REGION, 2);
        let fair = 1.0 / (each + 1) as f64;
        prop_assert!(part <= fair * 1.2 + 0.02, "{part} moved, fair is {fair}");
    }
}

/// Uses zones of equal size, in which no node's fair share exceeds `1 / copies`. The seeds are fixed because staying
/// within 10 % is likely but not guaranteed.
#[test]
fn every_node_keeps_its_share_within_a_tenth() {
    const KEYS: u64 = 100_000;
    let keys: Vec<RingKey> = keys(KEYS).collect();
    for (zones, each, copies) in (1..=3).flat_map(|zones| (2..=6).map(move |each| (zones, each, 2 + each % 2))) {
        let seed = (zones * 10 + each) as u64;
        let nodes: Vec<RingNode> = ids(seed, zones * each).enumerate().map(|(n, id)| node(id, n % zones, 1)).collect();
        if nodes.len() < copies {
            continue;
        }
        let map = map(&nodes);
        let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        for key in &keys {
            for owner in map.owners(REGION, *key, copies).iter() {
                *counts.entry(owner).or_default() += 1;
            }
        }
        let fair = (KEYS * copies as u64) as f64 / nodes.len() as f64;
        for node in &nodes {
            let part = counts.get(&node.id).copied().unwrap_or_default() as f64 / fair;
            assert!(
                (part - 1.0).abs() < 0.1,
                "{part} of the fair share with {each} in each of {zones}, {copies} copies"
            );
        }
        let shares: f64 = nodes.iter().map(|node| map.share(node.id)).sum();
        assert!((shares - 1.0).abs() < 1e-9, "{shares}");
    }
}

#[test]
fn keys_at_both_ends_of_the_ring_have_owners() {
    let map = map(&[node(1, 0, 1), node(2, 0, 1)]);
    for key in [0, 1, u64::MAX] {
        assert_eq!(map.owners(REGION, RingKey(key), 2).len(), 2);
    }
}

/// Placement must never change between releases, because all nodes of a mixed-version cluster must compute the same
/// owners.
#[test]
fn owners_match_the_recorded_values() {
    let map = map(&[node(1, 0, 1), node(2, 1, 1), node(3, 1, 2), node(4, 2, 1)]);
    let owners: Vec<Vec<u64>> =
        keys(4).map(|key| map.candidates(REGION, key, 4).iter().map(|node| node.0).collect()).collect();
    assert_eq!(RingKey::of(b"a"), RingKey(0x53a4_69d9_dd2f_7617), "{:x}", RingKey::of(b"a").0);
    assert_eq!(owners, [[3, 1, 4, 2], [4, 1, 3, 2], [3, 1, 4, 2], [4, 1, 3, 2]]);
}

#[test]
fn a_large_ring_can_be_built() {
    let nodes: Vec<RingNode> = (0..32).map(|n| node(RingKey::of(&[n]).0, usize::from(n) % 3, 16)).collect();
    let map = map(&nodes);
    assert_eq!(map.owners(REGION, RingKey(7), 3).len(), 3);
}
