//! An in-memory table of the leases that this node has granted. A lease is the right to ask an upstream for something
//! on behalf of the cluster, and the nodes that vote on it are its *members*. The table is neither stored nor
//! replicated, and callers pass in the current time. See `docs/protocols.md#fills`.
//!
//! Invariants:
//! - Each key has at most one lease at a time.
//! - A claim id that was released or has expired is not granted again while messages with it could still be in flight.
//! - After this node starts, or becomes a member for a key, it grants no new lease for [`WARM_UP`]. An earlier grant by
//!   this node or by the previous member may still be valid.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_placement::ClusterMap;
use tokio::time::Instant;

use super::{
    protocol::{ClaimAnswer, ClaimId, ClaimRequest, ReleaseRequest},
    ring_key,
};
use crate::LeaseKey;

/// How long a lease lasts, counted from when this node receives the request for it. The node that holds the lease gives
/// it up sooner, after [`super::lease::HOLDER_VALIDITY`]. This margin is enough even if one node's clock runs 10 %
/// faster than the other's.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(3);
pub(crate) const WARM_UP: Duration = LEASE_TTL;

/// How long the table remembers who last held a lease, and which claims have expired. No message is in flight for this
/// long, so a delayed claim is still recognised as expired.
const HISTORY_TTL: Duration = Duration::from_secs(60);
/// Maximum number of expired claim ids remembered per key.
const MAX_EXPIRED_IDS: usize = 4;
/// Maximum number of keys in the table (about 10 MiB).
const MAX_KEYS: usize = 65_536;

/// The leases that this node has voted to grant, by key.
pub(crate) struct LeaseTable {
    me: NodeId,
    started: Instant,
    map: ClusterMap,
    /// Recently replaced cluster maps, each with the time when it was replaced. They show whether this node has only
    /// just become a voter for a key. If so, it waits before granting that lease, because the former voters may have
    /// granted one that is still valid.
    previous_maps: VecDeque<(ClusterMap, Instant)>,
    slots: HashMap<LeaseKey, Slot>,
    sweep_at: usize,
    rules: LeaseRules,
}

/// Safety rules that the simulator can switch off, to check that it detects the resulting bugs.
#[derive(Clone, Copy)]
pub(crate) struct LeaseRules {
    pub warm_up: bool,
    pub unique_ids: bool,
}

struct Slot {
    held: Option<(ClaimId, Instant)>,
    /// The last node that held this lease and finished its work, and when to forget it. Until then, a new holder is
    /// told about that node, because it has the result.
    last_holder: Option<(NodeId, Instant)>,
    expired_ids: VecDeque<ClaimId>,
    keep_until: Instant,
}

impl Slot {
    /// Drops whatever has expired by `now`: the lease itself, the record of its last holder, and the ids of earlier
    /// claims.
    fn expire(&mut self, now: Instant) {
        if let Some((fill_id, expires)) = self.held
            && expires <= now
        {
            self.retire_id(fill_id, now);
        }
        self.last_holder = self.last_holder.filter(|(_, until)| *until > now);
        if self.held.is_none() && self.keep_until <= now {
            self.expired_ids.clear();
        }
    }

    fn retire_id(&mut self, fill_id: ClaimId, now: Instant) {
        if self.held.is_some_and(|(held, _)| held == fill_id) {
            self.held = None;
        }
        if !self.expired_ids.contains(&fill_id) {
            if self.expired_ids.len() >= MAX_EXPIRED_IDS {
                self.expired_ids.pop_front();
            }
            self.expired_ids.push_back(fill_id);
        }
        self.keep_until = now + HISTORY_TTL;
    }

    fn last_holder(&self) -> Option<NodeId> {
        self.last_holder.map(|(node, _)| node)
    }

    fn is_removable(&self, now: Instant) -> bool {
        self.held.is_none() && self.keep_until <= now
    }
}

impl LeaseTable {
    pub(crate) fn new(me: NodeId, now: Instant, map: ClusterMap) -> Self {
        let rules = LeaseRules { warm_up: true, unique_ids: true };
        Self { me, started: now, map, previous_maps: VecDeque::new(), slots: HashMap::new(), sweep_at: 1_024, rules }
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn set_rules(&mut self, rules: LeaseRules) {
        self.rules = rules;
    }

    pub(crate) fn rules(&self) -> LeaseRules {
        self.rules
    }

    /// Returns the number of granted leases that have not expired.
    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn active_leases(&self, now: Instant) -> usize {
        self.slots.values().filter(|slot| slot.held.is_some_and(|(_, expires)| expires > now)).count()
    }

    #[cfg(test)]
    pub(crate) fn keys(&self) -> usize {
        self.slots.len()
    }

    /// Updates the hash ring, which decides which nodes vote on the lease for each key.
    ///
    /// The new ring may make this node a voter for further keys. Leases from their former voters may still be valid, so
    /// this node grants none for those keys for [`WARM_UP`]. That pause starts with this call, so make it soon after a
    /// ring change.
    pub(crate) fn observe(&mut self, map: &ClusterMap, now: Instant) {
        if map.epoch() == self.map.epoch() {
            return;
        }
        let former = std::mem::replace(&mut self.map, map.clone());
        self.previous_maps.push_back((former, now));
        self.previous_maps.retain(|(_, replaced)| now.saturating_duration_since(*replaced) < WARM_UP);
    }

    pub(crate) fn claim(&mut self, claim: &ClaimRequest, now: Instant) -> ClaimAnswer {
        let epoch = self.map.epoch();
        if claim.epoch < epoch {
            return ClaimAnswer::Stale { epoch };
        }
        if claim.epoch > epoch {
            return ClaimAnswer::Behind;
        }
        if !is_member(&self.map, self.me, &claim.key) {
            return ClaimAnswer::NotMember;
        }
        let is_warming_up = !claim.renew && self.rules.warm_up && self.is_warming_up(&claim.key, now);
        if let Some(slot) = self.slots.get_mut(&claim.key) {
            slot.expire(now);
            match slot.held {
                // While warming up, do not even repeat an earlier vote. This claim is not a renewal, so it never won a
                // majority, and another claim may hold the lease. If the voters have changed, those that refused this
                // claim may be gone. Repeating the vote could then give the lease a second holder.
                Some((held, _)) if held == claim.fill_id && is_warming_up => return ClaimAnswer::WarmingUp,
                Some((held, _)) if held == claim.fill_id => {
                    slot.held = Some((held, now + LEASE_TTL));
                    return ClaimAnswer::Ok { last_holder: slot.last_holder() };
                }
                Some((held, _)) => return ClaimAnswer::HeldBy { fill_id: held },
                None if self.rules.unique_ids && slot.expired_ids.contains(&claim.fill_id) => {
                    return ClaimAnswer::IdExpired;
                }
                None => {}
            }
        }
        if is_warming_up {
            return ClaimAnswer::WarmingUp;
        }
        let Some(slot) = self.slot(&claim.key, now) else { return ClaimAnswer::Full };
        slot.held = Some((claim.fill_id, now + LEASE_TTL));
        ClaimAnswer::Ok { last_holder: slot.last_holder() }
    }

    /// Releases a lease. The claim's id is marked as expired even if this node has not seen that claim. A claim that
    /// arrives after its own release is then refused.
    pub(crate) fn release(&mut self, release: &ReleaseRequest, now: Instant) {
        let Some(slot) = self.slot(&release.key, now) else { return };
        slot.expire(now);
        slot.retire_id(release.fill_id, now);
        if release.done {
            slot.last_holder = Some((release.fill_id.node, now + HISTORY_TTL));
        }
    }

    fn is_warming_up(&self, key: &LeaseKey, now: Instant) -> bool {
        let is_recent = |since: Instant| now.saturating_duration_since(since) < WARM_UP;
        // After a restart, a node normally waits before it grants leases, because earlier ones may still be valid. A
        // single node need not wait: only its own previous process could have held a lease.
        let alone = self.map.nodes().len() <= 1;
        let count = |map: &ClusterMap| map.lease_members(ring_key(key), None).len();
        // Also pause new grants when the number of voters has shrunk, because the former voters may have granted a
        // lease that is still valid.
        let is_new = |map: &ClusterMap| !is_member(map, self.me, key) || count(map) > count(&self.map);
        let became = self.previous_maps.iter().any(|(map, replaced)| is_recent(*replaced) && is_new(map));
        became || (is_recent(self.started) && !alone)
    }

    fn slot(&mut self, key: &LeaseKey, now: Instant) -> Option<&mut Slot> {
        if !self.slots.contains_key(key) {
            if self.slots.len() >= self.sweep_at {
                self.slots.retain(|_, slot| {
                    slot.expire(now);
                    !slot.is_removable(now)
                });
                self.sweep_at = (self.slots.len() * 2).clamp(1_024, MAX_KEYS);
            }
            if self.slots.len() >= MAX_KEYS {
                return None;
            }
        }
        let new = || Slot { held: None, last_holder: None, expired_ids: VecDeque::new(), keep_until: now };
        Some(self.slots.entry(key.clone()).or_insert_with(new))
    }
}

/// Returns whether `node` is one of the nodes that vote on the lease for `key`. Before the cluster is founded there are
/// no voters, so each node grants its own leases.
fn is_member(map: &ClusterMap, node: NodeId, key: &LeaseKey) -> bool {
    let members = map.lease_members(ring_key(key), None);
    members.is_empty() || members.contains(node)
}
