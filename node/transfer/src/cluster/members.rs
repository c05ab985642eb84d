//! The member's side of a lease: an in-memory table of the leases that this node has granted. The table is neither
//! stored nor replicated, and callers pass in the current time. See `docs/protocols.md#fills`.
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
    protocol::{ClaimAnswer, ClaimRequest, FillId, ReleaseRequest},
    ring_key,
};
use crate::LeaseKey;

/// How long a grant lasts, counted from when the member receives the claim. The holder counts
/// [`super::lease::HOLDER_VALIDITY`] from when it sent the claim, so the two clocks may differ in speed by a tenth.
pub(crate) const TERM: Duration = Duration::from_secs(3);
pub(crate) const WARMING: Duration = TERM;

/// How long a key's last holder and expired claim ids are remembered. This is longer than any message stays in flight.
const LINGER: Duration = Duration::from_secs(60);
/// Maximum number of expired claim ids remembered per key.
const SPENT_MOST: usize = 4;
/// Maximum number of keys in the table (about 10 MiB).
const KEYS_MOST: usize = 65_536;

/// The leases that this node has granted as a member, by key.
pub(crate) struct Members {
    me: NodeId,
    started: Instant,
    map: ClusterMap,
    /// Recently replaced cluster maps, each with the time when it was replaced.
    former: VecDeque<(ClusterMap, Instant)>,
    slots: HashMap<LeaseKey, Slot>,
    sweep_at: usize,
    rules: Rules,
}

/// Safety rules that the simulator can switch off, to check that it detects the resulting bugs.
#[derive(Clone, Copy)]
pub(crate) struct Rules {
    pub warming: bool,
    pub spent: bool,
}

struct Slot {
    held: Option<(FillId, Instant)>,
    /// The node that last finished the work for this key, and until when it is reported to new holders.
    last_holder: Option<(NodeId, Instant)>,
    spent: VecDeque<FillId>,
    until: Instant,
}

impl Slot {
    /// Expires the lease, the last holder and the remembered claim ids if their time is over.
    fn expire(&mut self, now: Instant) {
        if let Some((fill_id, expires)) = self.held
            && expires <= now
        {
            self.spend(fill_id, now);
        }
        self.last_holder = self.last_holder.filter(|(_, until)| *until > now);
        if self.held.is_none() && self.until <= now {
            self.spent.clear();
        }
    }

    fn spend(&mut self, fill_id: FillId, now: Instant) {
        if self.held.is_some_and(|(held, _)| held == fill_id) {
            self.held = None;
        }
        if !self.spent.contains(&fill_id) {
            if self.spent.len() >= SPENT_MOST {
                self.spent.pop_front();
            }
            self.spent.push_back(fill_id);
        }
        self.until = now + LINGER;
    }

    fn last_holder(&self) -> Option<NodeId> {
        self.last_holder.map(|(node, _)| node)
    }

    fn is_over(&self, now: Instant) -> bool {
        self.held.is_none() && self.until <= now
    }
}

impl Members {
    pub(crate) fn new(me: NodeId, now: Instant, map: ClusterMap) -> Self {
        let rules = Rules { warming: true, spent: true };
        Self { me, started: now, map, former: VecDeque::new(), slots: HashMap::new(), sweep_at: 1_024, rules }
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules
    }

    /// Returns the number of granted leases that have not expired.
    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn held(&self, now: Instant) -> usize {
        self.slots.values().filter(|slot| slot.held.is_some_and(|(_, expires)| expires > now)).count()
    }

    #[cfg(test)]
    pub(crate) fn keys(&self) -> usize {
        self.slots.len()
    }

    /// Updates the table's ring. Call this soon after a ring change: the warm-up starts at the call, so a late call
    /// prolongs it.
    pub(crate) fn observe(&mut self, map: &ClusterMap, now: Instant) {
        if map.epoch() == self.map.epoch() {
            return;
        }
        let former = std::mem::replace(&mut self.map, map.clone());
        self.former.push_back((former, now));
        self.former.retain(|(_, replaced)| now.saturating_duration_since(*replaced) < WARMING);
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
        let is_warming = !claim.renew && self.rules.warming && self.is_warming(&claim.key, now);
        if let Some(slot) = self.slots.get_mut(&claim.key) {
            slot.expire(now);
            match slot.held {
                // This earlier grant never reached a majority. The members that refused it are no longer asked, so
                // repeating it could create one.
                Some((held, _)) if held == claim.fill_id && is_warming => return ClaimAnswer::Warming,
                Some((held, _)) if held == claim.fill_id => {
                    slot.held = Some((held, now + TERM));
                    return ClaimAnswer::Ok { last_holder: slot.last_holder() };
                }
                Some((held, _)) => return ClaimAnswer::Running { fill_id: held },
                None if self.rules.spent && slot.spent.contains(&claim.fill_id) => return ClaimAnswer::Spent,
                None => {}
            }
        }
        if is_warming {
            return ClaimAnswer::Warming;
        }
        let Some(slot) = self.slot(&claim.key, now) else { return ClaimAnswer::Full };
        slot.held = Some((claim.fill_id, now + TERM));
        ClaimAnswer::Ok { last_holder: slot.last_holder() }
    }

    /// Releases a lease. The release may arrive before its claim, so the claim id is marked as expired either way.
    pub(crate) fn release(&mut self, release: &ReleaseRequest, now: Instant) {
        let Some(slot) = self.slot(&release.key, now) else { return };
        slot.expire(now);
        slot.spend(release.fill_id, now);
        if release.done {
            slot.last_holder = Some((release.fill_id.node, now + LINGER));
        }
    }

    fn is_warming(&self, key: &LeaseKey, now: Instant) -> bool {
        let is_recent = |since: Instant| now.saturating_duration_since(since) < WARMING;
        // A single node needs no warm-up after a start: its earlier grants were to its own previous process.
        let alone = self.map.nodes().len() <= 1;
        let count = |map: &ClusterMap| map.lease_members(ring_key(key), None).len();
        // The warm-up also applies when the group of members shrinks, because the former members may have granted the
        // lease.
        let is_new = |map: &ClusterMap| !is_member(map, self.me, key) || count(map) > count(&self.map);
        let became = self.former.iter().any(|(map, replaced)| is_recent(*replaced) && is_new(map));
        became || (is_recent(self.started) && !alone)
    }

    fn slot(&mut self, key: &LeaseKey, now: Instant) -> Option<&mut Slot> {
        if !self.slots.contains_key(key) {
            if self.slots.len() >= self.sweep_at {
                self.slots.retain(|_, slot| {
                    slot.expire(now);
                    !slot.is_over(now)
                });
                self.sweep_at = (self.slots.len() * 2).clamp(1_024, KEYS_MOST);
            }
            if self.slots.len() >= KEYS_MOST {
                return None;
            }
        }
        let new = || Slot { held: None, last_holder: None, spent: VecDeque::new(), until: now };
        Some(self.slots.entry(key.clone()).or_insert_with(new))
    }
}

/// Returns whether `node` is a member of the lease for `key`. Before the cluster is founded, each node decides for
/// itself.
fn is_member(map: &ClusterMap, node: NodeId, key: &LeaseKey) -> bool {
    let members = map.lease_members(ring_key(key), None);
    members.is_empty() || members.contains(node)
}
