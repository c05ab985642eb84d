//! Pure functions that classify missing blobs and decide the order in which they are copied.

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;

use super::copy_check::MIN_COPIES;

/// A blob that the hash ring assigns to this node, but that is not on its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MissingBlob {
    pub digest: Digest,
    pub len: ByteLen,
    /// Whether this region must keep the blob permanently. Other blobs can be fetched again from elsewhere.
    pub is_durable: bool,
    /// Whether this region only caches the blob on demand. The repair job then copies it only from nodes of this
    /// region. If none of them has it, the blob stays missing until a client asks for it.
    ///
    /// Always `false` in a disaster recovery region, because such a region copies even cached blobs from other regions.
    pub is_shared: bool,
    /// The nodes that have a complete copy, best source first.
    pub holders: Vec<NodeId>,
    /// Whether all nodes that may have the blob responded.
    pub is_complete: bool,
    /// Whether the blob can only be copied from another region, under a bandwidth limit.
    pub is_throttled: bool,
    /// Whether the bucket has an intact object of the blob.
    pub has_object: bool,
    /// Set if this region keeps the blob in place of its homes.
    pub stand_in: Option<StandIn>,
    /// Whether this region must keep the blob and has no copy, as after its absence or the loss of its disks.
    pub is_missed_by_region: bool,
}

/// Describes how a region keeps a blob whose homes have too few nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StandIn {
    /// Whether this node must keep a copy. The region's other owners merely cache the blob.
    pub is_keeper: bool,
    /// Whether a home has had two nodes, or waits for one. A home that always had one node must rely on other regions.
    pub has_home_shrunk: bool,
}

impl StandIn {
    /// Returns whether one more copy than those on `holders` would be a spare one.
    pub(crate) fn is_spare_beside(self, holders: &[NodeId]) -> bool {
        self.has_home_shrunk || holders.len() >= MIN_COPIES
    }
}

/// How urgently a missing blob must be copied to this node. The most urgent variant comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// Only one copy is left.
    Endangered,
    Durable,
    Cached,
}

impl Tier {
    pub(crate) const ALL: [Self; 3] = [Self::Endangered, Self::Durable, Self::Cached];
}

/// The available remedy for a missing blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairAction {
    Copy(Tier),
    /// Copy the blob from another region, under a bandwidth limit. Such copies are slow, so a separate task
    /// (`cross_region_repair`) makes them and the other blobs need not wait.
    CopyThrottled,
    /// No holder was found, but some nodes that may have the blob did not respond.
    HoldersUnreachable,
    /// No node that was asked has the blob. That is harmless, because this region only caches it. The next pull fetches
    /// it again.
    Nowhere,
    /// The blob must be kept permanently, but no node has it.
    Lost,
}

impl MissingBlob {
    /// Returns whether this node must keep the blob, but only as far as its room for another region's blobs goes.
    pub(crate) fn is_spare(&self) -> bool {
        self.stand_in.is_some_and(|it| it.is_keeper && it.is_spare_beside(&self.holders))
    }

    pub(crate) fn is_endangered(&self) -> bool {
        self.holders.len() == 1 && !self.has_object
    }

    pub(crate) fn action(&self) -> RepairAction {
        match (self.holders.len(), self.is_complete, self.is_durable) {
            (0, _, true) if self.has_object => RepairAction::Copy(Tier::Durable),
            (0, _, false) if self.has_object => RepairAction::Nowhere,
            (0, false, _) => RepairAction::HoldersUnreachable,
            (0, true, true) => RepairAction::Lost,
            (0, true, false) => RepairAction::Nowhere,
            _ if self.is_throttled => RepairAction::CopyThrottled,
            // The last tier comes late enough to find the blob on the neighbour that keeps it.
            _ if self.stand_in.is_some_and(|it| !it.is_keeper) => RepairAction::Copy(Tier::Cached),
            _ if self.is_endangered() => RepairAction::Copy(Tier::Endangered),
            (.., true) => RepairAction::Copy(Tier::Durable),
            (.., false) => RepairAction::Copy(Tier::Cached),
        }
    }
}

/// Selects the blobs in `page` that belong to `tier`, and sorts them into the order in which to copy them.
///
/// Blobs that must be kept permanently come first. Small blobs come before large ones, so that as many blobs as
/// possible get their copy early.
pub(crate) fn plan(page: Vec<MissingBlob>, tier: Tier) -> Vec<MissingBlob> {
    let mut copies: Vec<MissingBlob> =
        page.into_iter().filter(|missing| missing.action() == RepairAction::Copy(tier)).collect();
    copies.sort_by_key(|copy| (!copy.is_durable, copy.len, copy.digest));
    copies
}

#[cfg(test)]
mod tests {
    use flotilla_oci::Algorithm;

    use super::*;

    fn missing(n: u8, len: u64, is_durable: bool, holders: &[u64]) -> MissingBlob {
        let digest = Digest::from_hash(Algorithm::Sha256, &[n; 32]).unwrap();
        let holders = holders.iter().map(|id| NodeId(*id)).collect();
        let (len, is_shared) = (ByteLen(len), !is_durable);
        MissingBlob {
            digest,
            len,
            is_durable,
            is_shared,
            holders,
            is_complete: true,
            is_throttled: false,
            has_object: false,
            stand_in: None,
            is_missed_by_region: false,
        }
    }

    #[test]
    fn endangered_blobs_are_copied_first_and_durable_ones_before_cached_ones() {
        let page = vec![
            missing(1, 10, false, &[1, 2]),
            missing(2, 90, false, &[1]),
            missing(3, 95, true, &[2]),
            missing(4, 5, true, &[1, 2]),
            missing(5, 7, true, &[]),
            missing(6, 7, false, &[]),
            missing(7, 80, false, &[3]),
            missing(8, 9, false, &[1, 3]),
        ];
        let order = |tier| plan(page.clone(), tier).iter().map(|copy| copy.len.0).collect::<Vec<_>>();
        assert_eq!(order(Tier::Endangered), [95, 80, 90]);
        assert_eq!(order(Tier::Durable), [5]);
        assert_eq!(order(Tier::Cached), [9, 10]);
        assert_eq!([page[4].action(), page[5].action()], [RepairAction::Lost, RepairAction::Nowhere]);
        for (at, promised) in [(4, true), (5, false)] {
            let unheard = MissingBlob { is_complete: false, ..page[at].clone() };
            assert_eq!(
                (unheard.action(), unheard.is_durable),
                (RepairAction::HoldersUnreachable, promised),
                "a node that did not respond may have the blob"
            );
        }
        let [slow, lost] = [2, 4].map(|at| MissingBlob { is_throttled: true, ..page[at].clone() });
        assert_eq!([slow.action(), lost.action()], [RepairAction::CopyThrottled, RepairAction::Lost]);
        assert!(slow.is_endangered(), "a bandwidth limit makes no last copy safer");
    }
}
