use crate::{ClusterMap, Owners, RingKey};

/// Number of keys sampled for an estimate. This gives an error of about 1 %.
const SAMPLES: u64 = 4_096;

/// The effect of a ring change on one key's owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerChange {
    /// The nodes that became owners.
    pub gained: Owners,
    /// The nodes that are no longer owners.
    pub lost: Owners,
}

/// Returns how the key's owners differ between two maps, or `None` if they are the same set.
pub fn ring_diff(
    before: &ClusterMap,
    after: &ClusterMap,
    region: &str,
    key: RingKey,
    copies: usize,
) -> Option<OwnerChange> {
    let (old, new) = (before.owners(region, key, copies), after.owners(region, key, copies));
    let gained: Owners = new.iter().filter(|node| !old.contains(*node)).collect();
    let lost: Owners = old.iter().filter(|node| !new.contains(*node)).collect();
    (!gained.is_empty() || !lost.is_empty()).then_some(OwnerChange { gained, lost })
}

/// Estimates the fraction of all copies that a ring change assigns to a different node, and that must therefore be
/// transferred.
pub fn moved_share(before: &ClusterMap, after: &ClusterMap, region: &str, copies: usize) -> f64 {
    let (mut moved, mut all) = (0, 0);
    for key in (0..SAMPLES).map(|n| RingKey::of(&n.to_le_bytes())) {
        all += after.owners(region, key, copies).len();
        moved += ring_diff(before, after, region, key, copies).map_or(0, |diff| diff.gained.len());
    }
    if all == 0 { 0.0 } else { moved as f64 / all as f64 }
}
