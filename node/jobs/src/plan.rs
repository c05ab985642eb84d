//! Pure functions that classify missing blobs and decide the order in which they are copied.

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;

/// A blob that this node owns and does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Missing {
    pub digest: Digest,
    pub len: ByteLen,
    /// Whether this region must keep the blob durably. Other blobs can be fetched again from elsewhere.
    pub promised: bool,
    /// Whether the blob is only copied within this region. If no node here has it, no client here has needed it.
    pub is_shared: bool,
    /// The nodes that have a complete copy, best source first.
    pub holders: Vec<NodeId>,
    /// Whether all nodes that may have the blob responded.
    pub is_complete: bool,
    /// Whether all holders are in other regions, behind a bandwidth limit.
    pub is_slow: bool,
}

/// The urgency of a copy. Tiers are copied in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// Only one copy is left.
    Endangered,
    Promised,
    Cached,
}

/// What can be done about a missing blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Copied(Tier),
    /// The blob is copied separately, so that it does not delay the others (see `cross_region_repair`).
    Slow,
    /// No holder was found, but some nodes that may have the blob did not respond.
    Unheard,
    /// The blob is not durable here, and none of the queried nodes has it. The next pull fetches it again.
    Nowhere,
    /// The blob is durable, and no node has it.
    Lost,
}

impl Missing {
    pub(crate) fn fate(&self) -> Fate {
        match (self.holders.len(), self.is_complete, self.promised) {
            (0, false, _) => Fate::Unheard,
            (0, true, true) => Fate::Lost,
            (0, true, false) => Fate::Nowhere,
            _ if self.is_slow => Fate::Slow,
            (1, ..) => Fate::Copied(Tier::Endangered),
            (.., true) => Fate::Copied(Tier::Promised),
            (.., false) => Fate::Copied(Tier::Cached),
        }
    }
}

/// Returns the page's blobs that belong to `tier`, in copy order: durable blobs first, and small before large, so that
/// many are safe early.
pub(crate) fn plan(page: Vec<Missing>, tier: Tier) -> Vec<Missing> {
    let mut copies: Vec<Missing> = page.into_iter().filter(|missing| missing.fate() == Fate::Copied(tier)).collect();
    copies.sort_by_key(|copy| (!copy.promised, copy.len, copy.digest));
    copies
}

#[cfg(test)]
mod tests {
    use flotilla_oci::Algorithm;

    use super::*;

    fn missing(n: u8, len: u64, promised: bool, holders: &[u64]) -> Missing {
        let digest = Digest::from_hash(Algorithm::Sha256, &[n; 32]).unwrap();
        let holders = holders.iter().map(|id| NodeId(*id)).collect();
        let (len, is_shared) = (ByteLen(len), !promised);
        Missing { digest, len, promised, is_shared, holders, is_complete: true, is_slow: false }
    }

    #[test]
    fn what_is_in_danger_goes_first_and_of_it_what_was_promised() {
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
        assert_eq!(order(Tier::Promised), [5]);
        assert_eq!(order(Tier::Cached), [9, 10]);
        assert_eq!([page[4].fate(), page[5].fate()], [Fate::Lost, Fate::Nowhere]);
        for (at, promised) in [(4, true), (5, false)] {
            let unheard = Missing { is_complete: false, ..page[at].clone() };
            assert_eq!((unheard.fate(), unheard.promised), (Fate::Unheard, promised), "whoever is away may have it");
        }
        let [slow, lost] = [2, 4].map(|at| Missing { is_slow: true, ..page[at].clone() });
        assert_eq!([slow.fate(), lost.fate()], [Fate::Slow, Fate::Lost]);
    }
}
