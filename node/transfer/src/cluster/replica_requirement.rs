//! Pure functions that decide which regions must store copies of a blob.
//!
//! Invariant: a durable blob must be stored on at least two nodes, if the cluster has two.
//!
//! Normally only a blob's *home regions* must store it. They are listed in the blob's record. But if they have fewer
//! than two nodes in total, every other region *stands in*: it must store as many copies as the homes lack. A region that
//! uses the bucket need not store a blob that has an intact object there. Nor does another region take over such a blob
//! from a lost user of the bucket.

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_placement::ClusterMap;
use flotilla_registry::document::BucketUse;
use flotilla_state::{BlobRecord, Placement, View};

use super::blob_key;

/// Number of copies of a durable blob in each region that must keep it. A smaller region stores one per node.
pub const DURABLE_COPIES: usize = 3;

/// Minimum number of nodes in all home regions of a durable blob. With fewer, a single failure could lose it.
const MIN_HOME_NODES: usize = 2;

/// Whether, and for how long, a region must store a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRequirement {
    /// This region must store the blob permanently. These replicas are never evicted.
    Durable,
    /// The blob is only cached, but this is a disaster recovery region. It stores the blob if it has room, even if none
    /// of its own clients has requested it.
    DisasterRecovery,
    /// The region stores the blob only after one of its clients requested it. These copies can be evicted, because the
    /// blob can be fetched again.
    Cached,
}

/// Returns whether, and why, `region` must store the blob that `record` describes.
pub fn replica_requirement(
    map: &ClusterMap,
    bucket: Option<&BucketUse>,
    region: &str,
    record: &BlobRecord,
) -> ReplicaRequirement {
    let is_for_recovery = is_recovery_region(map, region);
    let is_in_bucket = record.intact_object().is_some() && uses_bucket(map, bucket, region);
    // A region's disks need not have room for what another keeps in the bucket.
    let may_take_over = record.intact_object().is_none() || !has_lost_user(map, bucket);
    if record.is_durable() && !is_in_bucket && (is_for_recovery || is_home(map, region, record, may_take_over)) {
        ReplicaRequirement::Durable
    } else if is_for_recovery {
        ReplicaRequirement::DisasterRecovery
    } else {
        ReplicaRequirement::Cached
    }
}

/// Returns whether `region` must keep the blob only because its homes have too few nodes.
pub fn stands_in(map: &ClusterMap, bucket: Option<&BucketUse>, region: &str, record: &BlobRecord) -> bool {
    !record.homes.is_empty()
        && !record.homes.iter().any(|home| home == region)
        && !is_recovery_region(map, region)
        && replica_requirement(map, bucket, region, record) == ReplicaRequirement::Durable
}

/// Returns whether a node of `region` asks for the bucket, so that the region's disks are a cache of it.
pub fn uses_bucket(map: &ClusterMap, bucket: Option<&BucketUse>, region: &str) -> bool {
    bucket.is_some_and(|bucket| bucket.nodes.iter().any(|node| map.region_of(*node) == Some(region)))
}

fn has_lost_user(map: &ClusterMap, bucket: Option<&BucketUse>) -> bool {
    bucket.is_some_and(|bucket| bucket.nodes.iter().any(|user| map.nodes().iter().all(|node| node.id != *user)))
}

/// Returns whether `region` is a disaster recovery region. One marked node that stores blobs suffices, so that a node
/// whose mark was forgotten cannot end the region's copies.
pub(crate) fn is_recovery_region(map: &ClusterMap, region: &str) -> bool {
    map.ring_members(region).iter().any(|node| node.dr)
}

/// Returns the blob's keepers: the nodes that must store it permanently, in all regions.
pub fn keepers(map: &ClusterMap, bucket: Option<&BucketUse>, digest: &Digest, record: &BlobRecord) -> Vec<NodeId> {
    map.regions().flat_map(|region| keepers_in(map, bucket, region, digest, record)).collect()
}

/// Returns the blob's keepers in one region. If that region stands in, its other owners merely cache the blob.
pub fn keepers_in(
    map: &ClusterMap,
    bucket: Option<&BucketUse>,
    region: &str,
    digest: &Digest,
    record: &BlobRecord,
) -> Vec<NodeId> {
    let copies = if stands_in(map, bucket, region, record) {
        MIN_HOME_NODES.saturating_sub(record.homes.iter().map(|home| map.ring_members(home).len()).sum())
    } else if replica_requirement(map, bucket, region, record) == ReplicaRequirement::Durable {
        DURABLE_COPIES
    } else {
        return Vec::new();
    };
    map.owners(region, blob_key(digest), copies).as_slice().to_vec()
}

/// Returns whether the blob is kept permanently by other regions, or by other nodes of a region that stands in. The copy
/// on `node` can then be treated like a cached blob.
///
/// The keepers may not have the blob yet, so two of them must still verify it before this copy is evicted. Waiting for
/// all of them would let one full node fill the disks of every other region.
pub(crate) fn is_kept_elsewhere(map: &ClusterMap, node: NodeId, digest: &Digest, record: &BlobRecord) -> bool {
    // A lost node is in no region, but its blobs count again as soon as it resumes.
    let Some(region) = map.region_of(node) else { return false };
    let has_other_copies = match &record.placement {
        Placement::Placed => true,
        Placement::Copies(copies) => copies.len() > 1 && !copies.contains(&node) && !record.homes.is_empty(),
        Placement::Cached | Placement::Bucket(_) => false,
    };
    let is_further_copy =
        || stands_in(map, None, region, record) && !keepers_in(map, None, region, digest, record).contains(&node);
    has_other_copies
        && (replica_requirement(map, None, region, record) != ReplicaRequirement::Durable || is_further_copy())
}

/// Returns whether the bucket keeps the blob in place of the region of `node`. An object under other keys than the
/// blob's does not count, because those keys may be deleted.
pub(crate) fn is_kept_by_bucket(view: &View, node: NodeId, digest: &Digest, record: &BlobRecord) -> bool {
    let map = &view.cluster.map;
    let required = || replica_requirement(map, view.bucket(), map.region_of(node).unwrap_or_default(), record);
    view.has_current_object(digest, record) && required() != ReplicaRequirement::Durable
}

/// Returns whether `region` must keep the blob: it is a home, or it `may_take_over` from homes with fewer than
/// [`MIN_HOME_NODES`] nodes that store blobs. Without `record.homes`, the regions of the recorded copies count as homes.
fn is_home(map: &ClusterMap, region: &str, record: &BlobRecord, may_take_over: bool) -> bool {
    let homes: Vec<&str> = match &record.placement {
        _ if !record.homes.is_empty() => record.homes.iter().map(String::as_str).collect(),
        Placement::Copies(copies) => copies.iter().filter_map(|node| map.region_of(*node)).collect(),
        Placement::Cached | Placement::Placed | Placement::Bucket(_) => Vec::new(),
    };
    let keeping = map.nodes().iter().filter(|node| node.weight > 0 && homes.contains(&node.region.as_str()));
    homes.contains(&region) || may_take_over && keeping.count() < MIN_HOME_NODES
}

#[cfg(test)]
mod tests {
    use flotilla_base::ByteLen;
    use flotilla_placement::RingNode;

    use super::*;

    /// Node ids and their regions: two nodes each in `a`, `b` and `dr`, and one in `c`.
    const NODES: [(u64, &str); 7] = [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c"), (6, "dr"), (7, "dr")];

    const DIGEST: Digest = Digest::Sha256([3; 32]);

    fn map_without(gone: &[u64]) -> ClusterMap {
        ClusterMap::new(vec![(1, ring_without(gone))])
    }

    fn ring_without(gone: &[u64]) -> Vec<RingNode> {
        let node = |(id, region): (u64, &str)| RingNode {
            id: NodeId(id),
            region: region.to_owned(),
            zone: format!("z{id}"),
            weight: u32::from(!gone.contains(&id)),
            dr: region == "dr",
        };
        NODES.into_iter().map(node).collect()
    }

    fn cached() -> BlobRecord {
        BlobRecord {
            size: Some(ByteLen(1)),
            links: 1,
            cached_references: 1,
            pushed_references: 0,
            homes: Vec::new(),
            unreferenced_since: None,
            condemned: false,
            placement: Placement::Cached,
        }
    }

    fn pushed_to(homes: &[&str]) -> BlobRecord {
        let homes = homes.iter().map(|home| (*home).to_owned()).collect();
        BlobRecord { pushed_references: 1, homes, placement: Placement::Placed, ..cached() }
    }

    /// Returns the replica requirements of the regions `a`, `b`, `c` and `dr`, in that order.
    fn requirements_by_region(map: &ClusterMap, record: &BlobRecord) -> [ReplicaRequirement; 4] {
        ["a", "b", "c", "dr"].map(|region| replica_requirement(map, None, region, record))
    }

    #[test]
    fn home_regions_keep_their_durable_blobs_and_a_recovery_region_keeps_all_blobs() {
        use ReplicaRequirement::{Cached, DisasterRecovery, Durable};
        let map = map_without(&[]);
        assert_eq!(requirements_by_region(&map, &cached()), [Cached, Cached, Cached, DisasterRecovery]);
        assert_eq!(requirements_by_region(&map, &pushed_to(&["a"])), [Durable, Cached, Cached, Durable]);
        assert_eq!(requirements_by_region(&map, &pushed_to(&["a", "c"])), [Durable, Cached, Durable, Durable]);
        let acknowledged = BlobRecord { placement: Placement::Copies(vec![NodeId(3), NodeId(4)]), ..cached() };
        assert_eq!(
            requirements_by_region(&map, &acknowledged),
            [Cached, Durable, Cached, Durable],
            "without homes, the regions of the recorded copies must keep the blob"
        );
    }

    #[test]
    fn a_node_without_the_mark_does_not_end_a_recovery_region() {
        let mut ring = ring_without(&[]);
        ring.last_mut().unwrap().dr = false;
        let map = ClusterMap::new(vec![(1, ring)]);
        assert_eq!(replica_requirement(&map, None, "dr", &pushed_to(&["a"])), ReplicaRequirement::Durable);
    }

    #[test]
    fn all_regions_keep_a_blob_whose_homes_have_fewer_than_two_nodes() {
        let all = [ReplicaRequirement::Durable; 4];
        assert_eq!(
            requirements_by_region(&map_without(&[]), &pushed_to(&["c"])),
            all,
            "a home with one node must not suffice"
        );
        assert_eq!(
            requirements_by_region(&map_without(&[2]), &pushed_to(&["a"])),
            all,
            "a home with one node left must not suffice"
        );
        assert_eq!(requirements_by_region(&map_without(&[]), &pushed_to(&["gone"])), all);
        assert_eq!(
            requirements_by_region(&map_without(&[]), &pushed_to(&[])),
            all,
            "all regions must keep a homeless blob"
        );
        let two = [
            ReplicaRequirement::Durable,
            ReplicaRequirement::Cached,
            ReplicaRequirement::Durable,
            ReplicaRequirement::Durable,
        ];
        assert_eq!(requirements_by_region(&map_without(&[2]), &pushed_to(&["a", "c"])), two);
    }

    #[test]
    fn a_pushed_blob_counts_as_cached_only_if_other_regions_keep_it() {
        let map = map_without(&[]);
        let on = |node, record: &BlobRecord| is_kept_elsewhere(&map, NodeId(node), &DIGEST, record);
        let pushed = pushed_to(&["a"]);
        assert_eq!([1, 3, 5, 6].map(|node| on(node, &pushed)), [false, true, true, false]);
        let under_way = BlobRecord { placement: Placement::Copies(vec![NodeId(1), NodeId(2)]), ..pushed.clone() };
        assert!(on(3, &under_way), "a keeper without room must not pin the copies of other regions");
        let second_copy = BlobRecord { placement: Placement::Copies(vec![NodeId(1), NodeId(3)]), ..pushed.clone() };
        assert!(!on(3, &second_copy), "a copy that acknowledged the push must stay until the keepers have the blob");
        let mut keepers = keepers(&map, None, &DIGEST, &pushed);
        keepers.sort_unstable();
        assert_eq!(keepers, [1, 2, 6, 7].map(NodeId));
    }

    #[test]
    fn a_region_that_stands_in_keeps_as_many_copies_as_the_home_lacks() {
        for (gone, expected) in [(&[][..], 0), (&[2], 1), (&[1, 2], 2)] {
            let (map, pushed) = (map_without(gone), pushed_to(&["a"]));
            let keepers = keepers_in(&map, None, "b", &DIGEST, &pushed);
            assert_eq!(keepers.len(), expected);
            for node in [3, 4].map(NodeId) {
                assert_eq!(is_kept_elsewhere(&map, node, &DIGEST, &pushed), !keepers.contains(&node));
            }
        }
    }

    #[test]
    fn copies_are_kept_for_a_lost_region_but_not_for_an_unsettled_one() {
        let (lost, again) = (ring_without(&[1, 2]), ring_without(&[]));
        let pushed = pushed_to(&["a"]);
        let may_go = |epochs| is_kept_elsewhere(&ClusterMap::new(epochs), NodeId(3), &DIGEST, &pushed);
        assert!(!may_go(vec![(1, lost.clone())]), "every region must keep a blob whose home is lost");
        assert!(may_go(vec![(1, lost), (2, again.clone())]), "a ring never settles while one of its nodes is full");
        assert!(may_go(vec![(2, again)]));
    }
}
