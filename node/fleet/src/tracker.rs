//! Introduces the agents that want a blob to each other, and makes their tickets. A blob's *tracker* is its region
//! head. It only answers asks, so its loss stops no transfer.

mod avoided;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_runtime::TtlCache;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::avoided::Avoided;
use crate::{Blocks, Contact, IMPORTERS, Member, Partner, Place, Skip, SkipReason, TICKET_LIFETIME, Terms, Ticket};

/// How long an agent is offered as a partner after its last ask.
const CONTACT_TTL: Duration = Duration::from_secs(24 * 3600);
const MAX_CONTACTS: usize = 32_768;
const MAX_ROLLOUTS: usize = 4_096;
/// Maximum number of members in all rollouts together. They take about 15 MiB.
const MAX_MEMBERS: usize = 131_072;
/// How long an importer keeps its seat against newcomers. It may have finished or left by then, and does not say so.
const SEAT_TIME: Duration = Duration::from_secs(30);
/// Maximum number of zones in a rollout. All further ones count as one.
const MAX_ZONES: usize = 16;
/// Maximum number of importers that a rollout remembers, for all its zones and offsets.
const MAX_SEATS: usize = 256;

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
    /// The offset of the first wanted byte.
    pub from: u64,
    pub skipped: Vec<Skip>,
}

struct KnownAgent {
    contact: Contact,
    machine: Machine,
    asked_at: Instant,
}

/// A blob, and the repository whose proof it was when the rollout began.
type RolloutKey = (Digest, Option<String>);

struct Rollout {
    zones: Vec<String>,
    members: BTreeMap<NodeId, Joined>,
    /// The importers, oldest first, each with the offset that it wants and the time of its appointment.
    seats: Vec<(Member, u64, Instant)>,
    used_at: Instant,
}

struct Joined {
    member: Member,
    allowed_at: Instant,
    /// The agent that has missed this one. One agent's word is not enough, because it may be cut off itself.
    missed_by: Option<NodeId>,
}

pub(crate) struct Tracker {
    agents: TtlCache<NodeId, Arc<KnownAgent>>,
    /// The latest agent of each machine.
    latest: TtlCache<Machine, NodeId>,
    rollouts: HashMap<RolloutKey, Rollout>,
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
        // The agent has restarted, so its former self cannot be a partner.
        self.latest.get(&machine).inspect(|former| self.agents.remove(former));
        self.latest.put(machine, id, CONTACT_TTL);
        self.agents.put(
            id,
            Arc::new(KnownAgent { contact: request.contact.clone(), machine, asked_at: now }),
            CONTACT_TTL,
        );
        let (key, is_avoided) = (self.key_of(request), self.avoided.contains(&machine));
        self.make_room(&key);
        let new = || Rollout { zones: Vec::new(), members: BTreeMap::new(), seats: Vec::new(), used_at: now };
        let (rollout, mut accused) = (self.rollouts.entry(key).or_insert_with(new), Vec::new());
        let may_report = !is_avoided && rollout.members.contains_key(&id);
        for skip in request.skipped.iter().filter(|_| may_report) {
            let Some(joined) = rollout.members.get_mut(&skip.agent) else { continue };
            if skip.reason != SkipReason::Gone {
                let machine = self.agents.get(&skip.agent).map(|agent| agent.machine);
                accused.extend(machine.filter(|machine| self.avoided.add(*machine, request.client)));
            } else if joined.missed_by.replace(id).is_some_and(|other| other != id) {
                rollout.members.remove(&skip.agent);
            }
        }
        let usable = |id| self.agents.get(&id).filter(|agent| !self.avoided.contains(&agent.machine));
        rollout
            .seats
            .retain(|(importer, ..)| rollout.members.contains_key(&importer.id) && usable(importer.id).is_some());
        let member = rollout.join(request, !is_avoided);
        let chosen = rollout.partners(member, request, |id| usable(id).is_some());
        let partner = |other: Member| {
            let (known, joined) = (usable(other.id)?, rollout.members.get(&other.id)?);
            let terms = Terms {
                digest: request.digest.to_string(),
                unproven_for: (!request.is_proven).then(|| request.repository.clone()),
                holder: member,
                is_avoided,
                expires_ms: known.contact.uptime_ms.saturating_add(millis(known.asked_at.elapsed() + TICKET_LIFETIME)),
            };
            let Contact { address, fingerprint, secret, .. } = known.contact;
            let may_take = joined.allowed_at.elapsed() < TICKET_LIFETIME;
            Some(Partner { member: other, address, fingerprint, ticket: Ticket::new(&secret, &terms), may_take })
        };
        (Place { member, partners: chosen.into_iter().filter_map(partner).collect() }, accused)
    }

    /// Returns the rollout for `request`. One that began as a proof goes on once the proof is complete.
    fn key_of(&self, request: &PlaceRequest) -> RolloutKey {
        let of_proof = (request.digest, Some(request.repository.clone()));
        if !request.is_proven || self.rollouts.contains_key(&of_proof) { of_proof } else { (request.digest, None) }
    }

    /// Forgets the least recently used rollouts other than `key`, until another member fits.
    fn make_room(&mut self, key: &RolloutKey) {
        let members = |all: &HashMap<_, Rollout>| all.values().map(|rollout| rollout.members.len()).sum::<usize>();
        while self.rollouts.len() >= MAX_ROLLOUTS || members(&self.rollouts) >= MAX_MEMBERS {
            let others = self.rollouts.iter().filter(|(other, _)| *other != key);
            let Some((oldest, _)) = others.min_by_key(|(_, rollout)| rollout.used_at) else { return };
            self.rollouts.remove(&oldest.clone());
        }
    }
}

impl Rollout {
    fn join(&mut self, request: &PlaceRequest, may_import: bool) -> Member {
        let (id, now, name) = (request.contact.id(), Instant::now(), &request.contact.zone);
        let zone = self.zones.iter().position(|zone| zone == name).unwrap_or(self.zones.len());
        if zone == self.zones.len() && zone < MAX_ZONES {
            self.zones.push(name.clone());
        }
        let in_zone = || self.members.values().filter(|joined| joined.member.zone == zone as u32).count() as u32;
        let number = self.members.get(&id).map_or_else(in_zone, |joined| joined.member.number);
        let member = Member { id, zone: zone as u32, number, is_importer: false };
        self.members.insert(id, Joined { member, allowed_at: now, missed_by: None });
        self.used_at = now;

        self.seats.retain(|(importer, from, _)| (importer.id, *from) != (id, request.from));
        let is_rival = |at: &usize| (self.seats[*at].0.zone, self.seats[*at].1) == (member.zone, request.from);
        let taken = Vec::from_iter((0..self.seats.len()).filter(is_rival));
        let oldest = (taken.len() >= IMPORTERS).then(|| taken[0]);
        if !may_import || oldest.is_some_and(|at| self.seats[at].2.elapsed() < SEAT_TIME) {
            return member;
        }
        if let Some(at) = oldest.or((self.seats.len() >= MAX_SEATS).then_some(0)) {
            self.seats.remove(at);
        }
        let importer = Member { is_importer: true, ..member };
        self.seats.push((importer, request.from, now));
        importer
    }

    fn partners(&mut self, own: Member, request: &PlaceRequest, is_usable: impl Fn(NodeId) -> bool) -> Vec<Member> {
        let is_wanted =
            |other: &Member| other.id != own.id && request.skipped.iter().all(|skip| skip.agent != other.id);
        let blocks = Blocks::of(request.len).count() as usize;
        // Checking every member would take too long, so those that are no longer usable leave when they are chosen.
        let mut chosen = loop {
            let nearest = own.nearest(blocks, self.members.values().map(|it| it.member).filter(is_wanted));
            if nearest.iter().filter(|it| !is_usable(it.id)).filter_map(|it| self.members.remove(&it.id)).count() == 0 {
                break nearest;
            }
        };
        let seated = self.seats.iter().filter(|(_, from, _)| *from == request.from).map(|(importer, ..)| *importer);
        for importer in seated.filter(|other| is_wanted(other) && own.imports_with(other)) {
            chosen.retain(|other| other.id != importer.id);
            chosen.push(importer);
        }
        chosen
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
