use std::collections::BTreeSet;

use flotilla_base::NodeId;

use super::ring::{keys, node};
use crate::{ClusterMap, RingKey, RingNode};

fn node_in_region(region: &str, id: u64, zone: usize) -> RingNode {
    RingNode { region: region.into(), ..node(id, zone, 1) }
}

fn region(name: &str, ids: std::ops::Range<u64>) -> Vec<RingNode> {
    ids.map(|id| node_in_region(name, id, id as usize % 2)).collect()
}

#[test]
fn an_empty_map_has_no_owners_or_lease_members() {
    let map = ClusterMap::default();
    let key = RingKey(1);
    assert_eq!((map.epoch(), map.nodes().len(), map.regions().count()), (0, 0, 0));
    assert!(map.candidates("a", key, 3).is_empty() && map.lease_members(key, None).is_empty());
    assert!(map.read_set(key, 2).is_empty() && !map.is_owner(NodeId(1), key, 2));
    assert_eq!((map.share(NodeId(1)), map.copies("a", 2)), (0.0, 0));
}

#[test]
fn a_region_has_a_ring_of_its_own() {
    let map = ClusterMap::new(vec![(3, [region("a", 0..4), region("b", 10..12)].concat())]);
    assert_eq!(map.regions().collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(map.region_of(NodeId(11)), Some("b"));
    for key in keys(100) {
        assert!(map.owners("a", key, 2).iter().all(|node| node.0 < 10));
        let far: BTreeSet<u64> = map.owners("b", key, 5).iter().map(|node| node.0).collect();
        assert_eq!(far, [10, 11].into());
        assert!(!map.is_owner(NodeId(10), key, 0));
    }
}

#[test]
fn a_node_with_zero_weight_owns_nothing_but_has_a_region() {
    let idle = RingNode { weight: 0, ..node_in_region("c", 20, 0) };
    let map = ClusterMap::new(vec![(1, [region("a", 0..3), vec![idle]].concat())]);
    assert_eq!((map.region_of(NodeId(20)), map.share(NodeId(20))), (Some("c"), 0.0));
    assert_eq!(map.regions().collect::<Vec<_>>(), ["a"]);
    for key in keys(50) {
        assert!(!map.is_owner(NodeId(20), key, 3) && !map.read_set(key, 8).contains(&NodeId(20)));
        assert_eq!(
            map.candidates("c", key, 2),
            map.candidates("a", key, 2),
            "a region without weight must use the cluster's ring"
        );
    }
}

#[test]
fn owners_of_unsettled_epochs_stay_owners_and_are_in_the_read_set() {
    let leaving = RingNode { weight: 0, ..node_in_region("a", 1, 1) };
    let (old, new) = (region("a", 0..4), [region("a", 2..8), vec![leaving]].concat());
    let map = ClusterMap::new(vec![(4, old.clone()), (5, new.clone())]);
    let (before, now) = (ClusterMap::new(vec![(4, old)]), ClusterMap::new(vec![(5, new)]));
    assert!(!map.is_settled() && now.is_settled());
    assert_eq!((map.epoch(), map.epochs().collect::<Vec<_>>()), (5, vec![5, 4]));
    for key in keys(200) {
        assert_eq!(map.owners("a", key, 2), now.owners("a", key, 2));
        for id in (0..8).map(NodeId) {
            let expected = before.is_owner(id, key, 2) || now.is_owner(id, key, 2);
            assert_eq!(map.is_owner(id, key, 2), expected, "{id}");
        }
        let asked = map.read_set(key, 2);
        assert_eq!(asked.iter().collect::<BTreeSet<_>>().len(), asked.len(), "the read set must name each node once");
        let mut expected: BTreeSet<NodeId> = now.candidates("a", key, 4).iter().collect();
        expected.extend(before.candidates("a", key, 4).iter().filter(|node| node.0 != 0));
        assert_eq!(asked.iter().copied().collect::<BTreeSet<_>>(), expected);
        assert_eq!(
            &asked[..4],
            now.candidates("a", key, 4).as_slice(),
            "the current epoch's candidates must come first"
        );
    }
}

#[test]
fn a_lease_has_three_members_or_one() {
    for (count, members) in [(1, 1), (2, 1), (3, 3), (7, 3)] {
        let map = ClusterMap::new(vec![(1, region("a", 0..count))]);
        for key in keys(20) {
            assert_eq!(map.lease_members(key, None).len(), members);
            assert_eq!(
                map.lease_members(key, None),
                map.lease_members(key, Some("a")),
                "a single region must have the same lease members as the cluster"
            );
        }
    }
}

#[test]
fn recovery_nodes_are_lease_members_only_for_their_own_region() {
    let dr = region("dr", 10..14).into_iter().map(|node| RingNode { dr: true, ..node });
    let dr: Vec<RingNode> = dr.collect();
    let map = ClusterMap::new(vec![(1, [region("a", 0..3), region("b", 5..6), dr.clone()].concat())]);
    let mut deciding = BTreeSet::new();
    for key in keys(200) {
        let members = map.lease_members(key, None);
        assert!(members.len() == 3 && members.iter().all(|node| node.0 < 10));
        deciding.extend(members.iter());
        assert!(map.lease_members(key, Some("dr")).iter().all(|node| node.0 >= 10));
        assert_eq!(map.lease_members(key, Some("b")).as_slice(), [NodeId(5)]);
        assert!(map.read_set(key, 2).iter().any(|node| node.0 >= 10), "the read set must include the recovery region");
    }
    assert_eq!(deciding.len(), 4, "every node outside the recovery region must vote on some lease");
    let alone = ClusterMap::new(vec![(1, dr)]);
    assert_eq!(alone.lease_members(RingKey(1), None).len(), 3);
}

#[test]
fn an_unchanged_ring_is_reused() {
    let first = ClusterMap::new(vec![(1, [region("a", 0..3), region("b", 5..8)].concat())]);
    let next = first.rebuild(vec![(2, [region("a", 0..3), region("b", 5..9)].concat()), (1, first.nodes().to_vec())]);
    let ring = |map: &ClusterMap, epoch: usize, region: &str| map.ring_at(epoch, region);
    assert!(std::sync::Arc::ptr_eq(&ring(&first, 0, "a"), &ring(&next, 0, "a")));
    assert!(std::sync::Arc::ptr_eq(&ring(&first, 0, "b"), &ring(&next, 1, "b")));
    assert!(!std::sync::Arc::ptr_eq(&ring(&first, 0, "b"), &ring(&next, 0, "b")));
}
