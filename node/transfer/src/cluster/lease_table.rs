//! This node's votes as a member of [`crate::Lease`]s. See `docs/protocols.md#fills`.
//!
//! The table exists only in memory. Callers pass in the current time.
//!
//! Invariants:
//! - Each key has at most one lease at a time.
//! - A delayed message cannot revive a claim that was released or has expired.
//! - After this node starts or becomes a member for a key, it waits for [`WARM_UP`] before it grants a new lease. An
//!   earlier lease that it does not know about may be valid for that long.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_placement::ClusterMap;
use tokio::time::Instant;

use super::{
    lease_votes::{Electorate, FormerMembers, majority_of},
    protocol::{ClaimAnswer, ClaimId, ClaimRequest, ReleaseRequest},
    ring_key,
};
use crate::LeaseKey;

/// How long a granted lease stays reserved for its holder, counted from the arrival of the request.
///
/// The holder stops using the lease earlier, after [`super::lease::HOLDER_VALIDITY`]. So two nodes never use it at
/// once, even if one clock runs 10 % faster than another.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(3);
pub(crate) const WARM_UP: Duration = LEASE_TTL;

/// How long the table remembers the holder and claim id of an ended lease. This is longer than any network delay, so a
/// late duplicate of the claim is still recognised.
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
    /// Recent cluster maps, each with the time at which it was replaced. They show whether this node has only just
    /// become a member for a key, and which rings have only just ceased to count.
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
    /// The node that last finished its work under this lease, and when that is forgotten. The next holder is told, so
    /// that it can copy the result instead of asking the upstream again.
    last_holder: Option<(NodeId, Instant)>,
    expired_ids: VecDeque<ClaimId>,
    keep_until: Instant,
}

impl Slot {
    /// Clears the lease, the last holder and the past claim ids if they have expired by `now`.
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

    /// Updates the ring. For keys of which this node becomes a member, [`WARM_UP`] starts with this call, so call it
    /// soon after the ring changes.
    pub(crate) fn observe(&mut self, map: &ClusterMap, now: Instant) {
        if map.epochs().eq(self.map.epochs()) {
            return;
        }
        let former = std::mem::replace(&mut self.map, map.clone());
        self.previous_maps.push_back((former, now));
        self.previous_maps.retain(|(_, replaced)| is_recent(*replaced, now));
    }

    /// Returns the nodes that decide a claim on `key`. Before the cluster is founded, that is only this node.
    pub(super) fn electorate(&self, key: &LeaseKey, now: Instant) -> Electorate {
        let members = self.map.lease_members(ring_key(key), None).as_slice().to_vec();
        let is_present = |node: &NodeId| self.map.nodes().binary_search_by_key(node, |node| node.id).is_ok();
        let recent = self.previous_maps.iter().filter(|(_, replaced)| is_recent(*replaced, now)).map(|(map, _)| map);
        let former = recent
            .chain([&self.map])
            .flat_map(|map| map.lease_members_by_epoch(ring_key(key)))
            .filter(|former| former.as_slice() != members)
            .map(|former| FormerMembers {
                present: former.iter().filter(is_present).collect(),
                majority: majority_of(former.len()),
            })
            .collect();
        Electorate {
            epoch: self.map.epoch(),
            members: if members.is_empty() { vec![self.me] } else { members },
            former,
        }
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
            return self.answer_as_former_member(claim, now);
        }
        let is_warming_up = !claim.renew && self.rules.warm_up && self.is_warming_up(&claim.key, now);
        if let Some(slot) = self.slots.get_mut(&claim.key) {
            slot.expire(now);
            match slot.held {
                // The members changed only recently, so refuse a new claim even if this node voted for it before. It
                // has not won yet, and a rival that the new members do not know may hold the lease. Together with this
                // node, they could grant it to a second holder.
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

    /// Releases a lease, and refuses its claim id from now on. That holds even if the claim has not arrived yet,
    /// because the release may have overtaken it.
    pub(crate) fn release(&mut self, release: &ReleaseRequest, now: Instant) {
        let Some(slot) = self.slot(&release.key, now) else { return };
        slot.expire(now);
        slot.retire_id(release.fill_id, now);
        if release.done {
            slot.last_holder = Some((release.fill_id.node, now + HISTORY_TTL));
        }
    }

    /// Answers `NotMember` only if no vote that this node gave under an earlier ring can still be valid.
    fn answer_as_former_member(&self, claim: &ClaimRequest, now: Instant) -> ClaimAnswer {
        match self.slots.get(&claim.key).and_then(|slot| slot.held) {
            Some((fill_id, expires)) if expires > now && fill_id != claim.fill_id => ClaimAnswer::HeldBy { fill_id },
            _ if self.rules.warm_up && is_recent(self.started, now) => ClaimAnswer::WarmingUp,
            _ => ClaimAnswer::NotMember,
        }
    }

    fn is_warming_up(&self, key: &LeaseKey, now: Instant) -> bool {
        // A restarted node has forgotten its votes, so it waits for them to expire. The only node of a cluster need
        // not: its old leases belonged to its own previous process.
        let alone = self.map.nodes().len() <= 1;
        let count = |map: &ClusterMap| map.lease_members(ring_key(key), None).len();
        // A ring change requires the same wait if the earlier members could have granted a lease without this node:
        // either it was not a member, or there were enough others to form a majority.
        let is_new = |map: &ClusterMap| !is_member(map, self.me, key) || count(map) > count(&self.map);
        let became = self.previous_maps.iter().any(|(map, replaced)| is_recent(*replaced, now) && is_new(map));
        became || (is_recent(self.started, now) && !alone)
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

/// Returns whether `node` is a member for `key`. Before the cluster is founded, each node grants its own leases.
fn is_member(map: &ClusterMap, node: NodeId, key: &LeaseKey) -> bool {
    let members = map.lease_members(ring_key(key), None);
    members.is_empty() || members.contains(node)
}

fn is_recent(since: Instant, now: Instant) -> bool {
    now.saturating_duration_since(since) < WARM_UP
}
