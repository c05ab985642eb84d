//! One ring: the virtual nodes of those that share the keys of a region, or of the whole cluster.

use std::{collections::BTreeMap, fmt};

use flotilla_base::NodeId;
use serde::{Deserialize, Serialize};

use crate::{OWNERS_MAX, Owners, RingKey};

/// Virtual nodes per unit of weight: a node's share deviates by 1 ÷ √n of it, and a tenth is 4.5 times that. With the 1,024
/// that two copies on one ring need (`protocols.md` §0), small zones are beyond a tenth now and then.
pub const POINTS_PER_WEIGHT: u32 = 2_048;

/// Largest weight that counts: a ring of 32 such nodes has a million points.
pub const WEIGHT_MAX: u32 = 16;

/// What a ring knows of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingNode {
    pub id: NodeId,
    pub region: String,
    pub zone: String,
    /// 0: no share. At most [`crate::WEIGHT_MAX`] counts.
    pub weight: u32,
    /// Of a region for disaster recovery: it decides for no other.
    pub dr: bool,
}

/// Invariants: `points` is sorted and names every member; members are sorted by id.
pub(crate) struct Ring {
    members: Vec<RingNode>,
    /// Of each member; nodes with the same number share a zone.
    zones: Vec<u16>,
    /// Position, member.
    points: Vec<(u64, u16)>,
    /// By n: how many zones have more than n members.
    zones_above: [usize; OWNERS_MAX],
}

/// What is picked so far, with the zones.
#[derive(Default)]
struct Picked {
    owners: Owners,
    zones: [u16; OWNERS_MAX],
}

impl Ring {
    /// `members` have a share, are sorted by id and distinct. A zone is one only within its region.
    pub(crate) fn of(members: Vec<RingNode>) -> Self {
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
            points.extend(positions(member).map(|position| (position, index)));
        }
        // Two nodes at one position are ordered by id: the members are.
        points.sort_unstable();
        Self { members, zones, points, zones_above }
    }

    pub(crate) fn members(&self) -> &[RingNode] {
        &self.members
    }

    /// The first distinct nodes from `key` on: one of each zone, then a second one of each, and so on. At most
    /// [`OWNERS_MAX`].
    pub(crate) fn candidates(&self, key: RingKey, most: usize) -> Owners {
        let most = most.min(OWNERS_MAX).min(self.members.len());
        let start = self.points.partition_point(|(position, _)| *position < key.0);
        let (before, after) = self.points.split_at(start);
        let mut picked = Picked::default();
        for (round, zones) in self.zones_above.into_iter().enumerate() {
            let mut left = zones;
            for (_, member) in after.iter().chain(before) {
                if left == 0 || picked.owners.len() >= most {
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

    /// The part of all keys whose first candidate is `node`, of 1.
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
    /// Without thousands of points, which follow from the members.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Ring").field(&self.members).finish()
    }
}

/// Of a node's virtual nodes: the stream that BLAKE3 makes of its id, 8 bytes each. More weight only adds some.
fn positions(member: &RingNode) -> impl Iterator<Item = u64> {
    let mut stream = blake3::Hasher::new().update(&member.id.0.to_le_bytes()).finalize_xof();
    let count = member.weight.min(WEIGHT_MAX) * POINTS_PER_WEIGHT;
    (0..count).map(move |_| {
        let mut position = [0; 8];
        stream.fill(&mut position);
        u64::from_le_bytes(position)
    })
}
