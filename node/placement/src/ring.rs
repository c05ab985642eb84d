//! A consistent-hashing ring, which assigns keys to nodes. Each node has many points on the ring. A ring covers either
//! one region or the whole cluster.

use std::{collections::BTreeMap, fmt};

use flotilla_base::NodeId;
use serde::{Deserialize, Serialize};

use crate::{MAX_OWNERS, Owners, RingKey};

/// Number of points that a node gets on the ring for each unit of its weight. More points spread the keys more evenly.
///
/// The goal is that each node gets its fair share of the keys, give or take 10 %. With 2,048 points, a share typically
/// deviates by about 2.2 %, so the goal is almost always met. With 1,024 points, nodes in small zones would sometimes
/// miss it.
pub const POINTS_PER_WEIGHT: u32 = 2_048;

/// The maximum weight of a node; higher weights count as this. It bounds a ring's size: 32 nodes with this weight have
/// a million points.
pub const MAX_WEIGHT: u32 = 16;

/// The properties of a node that determine its place on a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingNode {
    pub id: NodeId,
    pub region: String,
    pub zone: String,
    /// The node's relative share of the keys, or 0 for none. Values above [`crate::MAX_WEIGHT`] are capped.
    pub weight: u32,
    /// Whether the node is in a disaster recovery region. The ring that spans all regions leaves such nodes out, unless
    /// the cluster has no other nodes.
    pub dr: bool,
}

/// A consistent-hashing ring. Invariants: `points` is sorted and includes every member, and `members` is sorted by id.
pub(crate) struct Ring {
    members: Vec<RingNode>,
    /// The zone number of each member. Members with the same number are in the same zone.
    zones: Vec<u16>,
    /// The points on the ring. Each member has many of them (its "virtual nodes"). A point is a position on the ring
    /// and the member's index in `members`.
    points: Vec<(u64, u16)>,
    /// How many nodes a lookup can pick in each round. A lookup picks nodes in rounds, taking one from every zone that
    /// has any left.
    ///
    /// Element `n` is therefore the number of zones with more than `n` members. For two zones with 3 and 1 members, the
    /// array starts with 2, 1, 1.
    zones_above: [usize; MAX_OWNERS],
}

/// The nodes that a ring lookup has picked so far, with their zones.
#[derive(Default)]
struct Picked {
    owners: Owners,
    zones: [u16; MAX_OWNERS],
}

impl Ring {
    /// Builds a ring. `members` must be distinct, sorted by id, and have a weight above 0. Zones with the same name in
    /// different regions are different zones.
    pub(crate) fn new(members: Vec<RingNode>) -> Self {
        let mut numbers: BTreeMap<(&str, &str), (u16, usize)> = BTreeMap::new();
        let mut zones = Vec::with_capacity(members.len());
        for member in &members {
            let next = u16::try_from(numbers.len()).unwrap_or(u16::MAX);
            let (number, count) = numbers.entry((&member.region, &member.zone)).or_insert((next, 0));
            *count += 1;
            zones.push(*number);
        }
        let zones_above = std::array::from_fn(|n| numbers.values().filter(|(_, count)| *count > n).count());
        let mut points: Vec<(u64, u16)> = Vec::new();
        for (index, member) in (0..=u16::MAX).zip(&members) {
            points.extend(positions(member).into_iter().map(|position| (position, index)));
        }
        // Points at the same position end up ordered by node id, because the members are sorted by id.
        points.sort_unstable();
        Self { members, zones, points, zones_above }
    }

    pub(crate) fn members(&self) -> &[RingNode] {
        &self.members
    }

    /// Picks distinct nodes for `key` by walking the ring from the key's position. The first pass takes one node from
    /// each zone, the next pass takes a second one, and so on.
    ///
    /// Returns at most `limit` nodes, and never more than [`MAX_OWNERS`].
    pub(crate) fn candidates(&self, key: RingKey, limit: usize) -> Owners {
        let limit = limit.min(MAX_OWNERS).min(self.members.len());
        let start = self.points.partition_point(|(position, _)| *position < key.0);
        let (before, after) = self.points.split_at(start);
        let mut picked = Picked::default();
        for (round, zones) in self.zones_above.into_iter().enumerate() {
            let mut left = zones;
            for (_, member) in after.iter().chain(before) {
                if left == 0 || picked.owners.len() >= limit {
                    break;
                }
                left -= usize::from(self.pick(&mut picked, *member, round));
            }
        }
        picked.owners
    }

    fn pick(&self, picked: &mut Picked, member: u16, round: usize) -> bool {
        let index = usize::from(member);
        let (Some(node), Some(zone)) = (self.members.get(index), self.zones.get(index)) else { return false };
        let len = picked.owners.len();
        let of_zone = picked.zones.iter().take(len).filter(|held| *held == zone).count();
        let Some(place) = picked.zones.get_mut(len) else { return false };
        if of_zone > round || picked.owners.contains(node.id) {
            return false;
        }
        *place = *zone;
        picked.owners.push(node.id);
        true
    }

    /// Returns the fraction of all keys for which a lookup returns `node` first.
    pub(crate) fn share(&self, node: NodeId) -> f64 {
        let mut before = self.points.last().map_or(0, |(position, _)| *position);
        let mut sum = 0.0;
        for (position, member) in &self.points {
            let arc = position.wrapping_sub(before);
            before = *position;
            if self.members.get(usize::from(*member)).is_some_and(|member| member.id == node) {
                sum += arc as f64;
            }
        }
        match self.members.as_slice() {
            [only] if only.id == node => 1.0,
            _ => sum / 2f64.powi(64),
        }
    }
}

impl fmt::Debug for Ring {
    /// Prints only the members. The thousands of points are derived from them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ring").field(&self.members).finish()
    }
}

/// Returns the member's pseudo-random positions on the ring.
///
/// BLAKE3 turns the member's id into an endless stream of bytes, and every 8 bytes give one position. A higher weight
/// just reads more of the stream, so the existing positions do not move.
fn positions(member: &RingNode) -> Vec<u64> {
    // Read the stream in one call, which is many times faster than reading each position on its own.
    let mut bytes = vec![0; (member.weight.min(MAX_WEIGHT) * POINTS_PER_WEIGHT) as usize * size_of::<u64>()];
    blake3::Hasher::new().update(&member.id.0.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}
