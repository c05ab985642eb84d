use flotilla_base::ByteLen;
use flotilla_placement::RingNode;

use super::*;

fn node(id: u64, region: &str) -> RingNode {
    RingNode { id: NodeId(id), region: region.to_owned(), zone: format!("z{id}"), weight: 1, dr: false }
}

fn map(ids: &[u64]) -> ClusterMap {
    ClusterMap::new(vec![(1, ids.iter().map(|id| node(*id, "r")).collect())])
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

#[test]
fn removal_depends_on_the_record_the_ring_and_the_read_barrier() {
    let map = map(&[1, 2, 3, 4, 5, 6]);
    let digest = Digest::Sha256([3; 32]);
    let order = map.candidates("r", blob_key(&digest), 8);
    let (owner, edge) = (order.as_slice()[0], order.as_slice()[5]);
    let on = |node| BlobPlacement { map: &map, bucket: None, node, is_off_ring: false, digest: &digest };
    let (old, young) = (false, true);
    let [unsure, needed, too_young] =
        [Removal::Unconfirmed, Removal::Needed, Removal::TooRecent].map(RemovalDecision::Keep);

    assert_eq!(
        on(owner).decide(None, old, true),
        RemovalDecision::Delete,
        "an old blob without a record must be deleted"
    );
    assert_eq!(on(owner).decide(None, young, true), too_young);
    assert_eq!(on(edge).decide(None, old, false), unsure, "a missing record must not count without the barrier");

    for node in [owner, edge] {
        assert_eq!(on(node).decide(Some(&cached()), old, true), needed, "only eviction may remove a cached blob");
        assert_eq!(on(node).decide(Some(&cached()), old, false), unsure, "an edge copy may be the only one");
    }
    let promised = BlobRecord { homes: vec!["r".to_owned()], ..cached() };
    assert_eq!(on(owner).decide(Some(&promised), old, true), needed);

    let pushed = BlobRecord { pushed_references: 1, placement: Placement::Placed, ..cached() };
    assert_eq!(on(owner).decide(Some(&pushed), old, true), needed);
    let owners = order.as_slice()[..3].to_vec();
    assert_eq!(on(edge).decide(Some(&pushed), old, true), RemovalDecision::DeleteIfStoredOn(owners));
    assert_eq!(on(edge).decide(Some(&pushed), old, false), unsure);
    let named = BlobRecord { placement: Placement::Copies(vec![edge]), ..pushed };
    assert_eq!(on(edge).decide(Some(&named), old, true), needed);
    let unreferenced = BlobRecord { links: 0, cached_references: 0, ..cached() };
    assert_eq!(on(owner).decide(Some(&unreferenced), old, true), needed, "a blob must stay until it is condemned");
    let condemned = BlobRecord { condemned: true, ..unreferenced };
    assert_eq!(on(owner).decide(Some(&condemned), young, true), too_young);
    assert_eq!(on(owner).decide(Some(&condemned), old, true), RemovalDecision::Delete);
}

#[test]
fn a_copy_of_a_blob_homed_in_another_region_is_not_removed_as_surplus() {
    let nodes = (1..=5).map(|id| node(id, "r")).chain((6..=10).map(|id| node(id, "far")));
    let map = ClusterMap::new(vec![(1, nodes.collect())]);
    let digest = Digest::Sha256([3; 32]);
    let last = |region: &str| map.candidates(region, blob_key(&digest), 5).as_slice()[4];
    let (edge, far) = (last("r"), last("far"));
    let on = |node| BlobPlacement { map: &map, bucket: None, node, is_off_ring: false, digest: &digest };
    let homes = |homes: &[&str]| homes.iter().map(|home| (*home).to_owned()).collect();
    let pushed = BlobRecord { pushed_references: 1, placement: Placement::Placed, homes: homes(&["r"]), ..cached() };
    let owners = |region: &str| map.owners(region, blob_key(&digest), DURABLE_COPIES).as_slice().to_vec();
    assert_eq!(
        on(far).decide(Some(&pushed), false, true),
        RemovalDecision::Keep(Removal::Needed),
        "only eviction may remove a copy outside the home regions"
    );
    assert_eq!(on(edge).decide(Some(&pushed), false, true), RemovalDecision::DeleteIfStoredOn(owners("r")));
    let of_both = BlobRecord { homes: homes(&["far", "r"]), ..pushed };
    assert_eq!(on(far).decide(Some(&of_both), false, true), RemovalDecision::DeleteIfStoredOn(owners("far")));
}
