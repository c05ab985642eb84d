//! Arranges the agents that want a blob in a [`Rollout`], and makes their tickets. A blob's *tracker* is its region
//! head. It only answers asks, so its loss stops no transfer.

mod avoided;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_placement::{Rank, Rollout, fan_out};
use flotilla_runtime::TtlCache;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::avoided::Avoided;
use crate::{Contact, MAX_SKIPPED, Parent, Place, Skip, SkipReason, TICKET_LIFETIME, Terms, Ticket};

/// Stands for the nodes in a rollout of agents. No agent has this id, or this zone.
const NODES: (NodeId, &str) =
    (NodeId(0), "the nodes are in no zone, because an agent cannot choose which of them it reaches");
/// How long an agent is offered as a parent after its last ask.
const CONTACT_TTL: Duration = Duration::from_secs(24 * 3600);
const MAX_CONTACTS: usize = 32_768;
const MAX_ROLLOUTS: usize = 4_096;
/// Maximum number of members in all rollouts together. They take about 15 MiB.
const MAX_MEMBERS: usize = 131_072;
/// A rollout's first wave lasts until its first agent has made progress, but at most this long.
const MAX_FIRST_WAVE: Duration = Duration::from_secs(4);
/// An agent counts as this many nodes in the choice between a chain and a tree. A blob then forms a tree, which takes
/// twice one link's time, about where a chain would take longer.
const CHAIN_WEIGHT: usize = 3;
/// Number of agents of the same zone that are offered before one of another zone.
const SPARES_IN_ZONE: usize = 2;

/// Identifies a machine across restarts of its agent. The address that the node saw is part of it, so that an agent
/// cannot get another machine avoided by advertising that one's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub seen: IpAddr,
    pub advertised: SocketAddr,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PlaceRequest {
    pub digest: Digest,
    pub len: ByteLen,
    pub repository: String,
    /// Whether the caller may get the blob's bytes from any source.
    pub is_proven: bool,
    pub client: IpAddr,
    pub contact: Contact,
    pub keeps_rank: bool,
    pub skipped: Vec<Skip>,
}

struct KnownAgent {
    contact: Contact,
    machine: Machine,
    asked_at: Instant,
}

/// A blob, and the repository whose proof it was when the rollout began.
type RolloutKey = (Digest, Option<String>);

struct Tracked {
    rollout: Rollout,
    first_wave_ends: Instant,
    used_at: Instant,
}

pub(crate) struct Tracker {
    agents: TtlCache<NodeId, Arc<KnownAgent>>,
    /// The latest agent of each machine.
    latest: TtlCache<Machine, NodeId>,
    rollouts: HashMap<RolloutKey, Tracked>,
    pub avoided: Avoided,
}

impl Default for Tracker {
    fn default() -> Self {
        let (agents, latest) = (TtlCache::new(MAX_CONTACTS), TtlCache::new(MAX_CONTACTS));
        Self { agents, latest, rollouts: HashMap::new(), avoided: Avoided::default() }
    }
}

impl Tracker {
    /// Places an agent. Also returns the machines that are avoided from now on because of its reports.
    pub(crate) fn place(&mut self, request: &PlaceRequest) -> (Place, Vec<Machine>) {
        let (id, now) = (request.contact.id(), Instant::now());
        let machine = Machine { seen: request.client, advertised: request.contact.address };
        // The agent has restarted, so its former self cannot be a parent.
        self.latest.get(&machine).inspect(|former| self.agents.remove(former));
        self.latest.put(machine, id, CONTACT_TTL);
        self.agents.put(
            id,
            Arc::new(KnownAgent { contact: request.contact.clone(), machine, asked_at: now }),
            CONTACT_TTL,
        );
        let (key, is_avoided) = (self.key_of(request), self.avoided.contains(&machine));
        self.make_room(&key);
        let Tracked { rollout, first_wave_ends, used_at } = self.rollouts.entry(key).or_insert_with(|| Tracked {
            rollout: Rollout::new(NODES.0, NODES.1),
            first_wave_ends: now + MAX_FIRST_WAVE,
            used_at: now,
        });
        *used_at = now;
        let former = if request.keeps_rank || !request.skipped.is_empty() { rollout.rank_of(id) } else { None };
        let mut accused = Vec::new();
        for skip in request.skipped.iter().filter(|skip| skip.reason != SkipReason::Gone && !is_avoided) {
            if rollout.rank_of(skip.agent).zip(former).is_some_and(|(parent, child)| parent < child)
                && let Some(parent) = self.agents.get(&skip.agent)
                && self.avoided.add(parent.machine, request.client)
            {
                accused.push(parent.machine);
            }
        }
        let rank = match former.filter(|rank| request.keeps_rank && rank.is_background == is_avoided) {
            Some(rank) => {
                // The first agent asks again once it has an eighth of the blob. From then on, grouping a newcomer with
                // its zone would make the other zones wait too long.
                if request.skipped.is_empty() && rollout.predecessors(rank, |_| true) == [NODES.0] {
                    *first_wave_ends = now.min(*first_wave_ends);
                }
                rank
            }
            None => {
                let clock_ms = millis(now.saturating_duration_since(*first_wave_ends));
                rollout.join(id, &request.contact.zone, is_avoided, clock_ms)
            }
        };
        (Offer { agents: &self.agents, avoided: &self.avoided, rollout, request, rank }.place(), accused)
    }

    pub(crate) fn known_agents(&self) -> usize {
        self.agents.len()
    }

    /// Returns the rollout for `request`. One that began as a proof goes on once the proof is complete.
    fn key_of(&self, request: &PlaceRequest) -> RolloutKey {
        let of_proof = (request.digest, Some(request.repository.clone()));
        if !request.is_proven || self.rollouts.contains_key(&of_proof) { of_proof } else { (request.digest, None) }
    }

    /// Forgets the least recently used rollouts other than `key`, until another member fits.
    fn make_room(&mut self, key: &RolloutKey) {
        let members = |all: &HashMap<_, Tracked>| all.values().map(|tracked| tracked.rollout.size()).sum::<usize>();
        while self.rollouts.len() >= MAX_ROLLOUTS || members(&self.rollouts) >= MAX_MEMBERS {
            let others = self.rollouts.iter().filter(|(other, _)| *other != key);
            let Some((oldest, _)) = others.min_by_key(|(_, tracked)| tracked.used_at) else { return };
            self.rollouts.remove(&oldest.clone());
        }
    }
}

/// Chooses the parents of one member.
struct Offer<'a> {
    agents: &'a TtlCache<NodeId, Arc<KnownAgent>>,
    avoided: &'a Avoided,
    rollout: &'a Rollout,
    request: &'a PlaceRequest,
    rank: Rank,
}

impl Offer<'_> {
    fn is_usable(&self, id: NodeId) -> bool {
        let is_trusted = |agent: Arc<KnownAgent>| self.rank.is_background || !self.avoided.contains(&agent.machine);
        self.request.skipped.iter().all(|skip| skip.agent != id) && self.agents.get(&id).is_some_and(is_trusted)
    }

    fn place(&self) -> Place {
        let Self { rollout, rank, request, .. } = *self;
        let fan_out = fan_out(request.len.0, self.agents.len() * CHAIN_WEIGHT);
        let mut before = rollout.predecessors(rank, |id| self.is_usable(id));
        before.truncate(2);
        // Checking every member of the zone would take too long. If the best one is not usable, the next are.
        let best = rollout.parents(rank, fan_out, false, |_| true).into_iter().take(1);
        let mut chosen: Vec<NodeId> = best.filter(|id| self.is_usable(*id)).collect();
        let mut follows = Vec::from_iter(before.first().copied().zip(before.get(1).copied()));
        if let Some(&best) = chosen.first().filter(|best| before.first() != Some(best)) {
            let earlier = rollout.rank_of(best).map(|best| rollout.predecessors(best, |id| self.is_usable(id)));
            let previous = earlier.and_then(|earlier| earlier.first().copied()).filter(|id| *id != NODES.0);
            follows.extend(previous.map(|previous| (best, previous)));
            // The zone's last agent may be feeding another zone, while earlier ones have finished.
            let zone: Vec<NodeId> = rollout.earlier_in_zone(rank).collect();
            let spare = |number: usize| zone.get((rank.node.0 >> (number * 16)) as usize % zone.len().max(1)).copied();
            chosen.extend((0..SPARES_IN_ZONE).filter_map(spare).filter(|id| self.is_usable(*id)));
            chosen.extend(previous);
        }
        let is_near_nodes = before.pop_if(|id| *id == NODES.0).is_some();
        let mut ids: Vec<NodeId> = Vec::new();
        for id in chosen.into_iter().chain(before) {
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        // An avoided agent takes no other's place. Two of them share a parent instead.
        let (fan_out, replaces) = if rank.is_background { (2, Vec::new()) } else { (fan_out, self.passed_over()) };
        let parent = |id: NodeId| {
            let known = self.agents.get(&id)?;
            let terms = Terms {
                digest: request.digest.to_string(),
                unproven_for: (!request.is_proven).then(|| request.repository.clone()),
                child: rank,
                fan_out,
                replaces: replaces.clone(),
                expires_ms: known.contact.uptime_ms.saturating_add(millis(known.asked_at.elapsed() + TICKET_LIFETIME)),
            };
            let Contact { address, fingerprint, secret, .. } = known.contact;
            let follows =
                follows.iter().find(|(later, earlier)| *later == id && *earlier != NODES.0).map(|pair| pair.1);
            Some(Parent { id, address, fingerprint, ticket: Ticket::new(&secret, &terms), follows })
        };
        let members = u32::try_from(rollout.size()).unwrap_or(u32::MAX);
        Place { rank, parents: ids.into_iter().filter_map(parent).collect(), is_near_nodes, members }
    }

    /// Returns the agents that the member has skipped, and the unusable ones just before it.
    fn passed_over(&self) -> Vec<NodeId> {
        let nearest = self.rollout.predecessors(self.rank, |_| true).into_iter();
        let unusable = nearest.take_while(|id| *id != NODES.0 && !self.is_usable(*id));
        let mut ids: Vec<NodeId> =
            unusable.chain(self.request.skipped.iter().take(MAX_SKIPPED).map(|skip| skip.agent)).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
