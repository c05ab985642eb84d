//! Decides which agents of a rollout are *partners*. The tracker and the agents use the same rules.
//!
//! The members of a zone stand on several circles, each in another order, and exchange with the two beside them on
//! each. All therefore have about equally many partners, in whatever order they arrive.
//!
//! If each newcomer took random earlier members, the first would have many partners and the last too few.

use flotilla_base::NodeId;
use serde::{Deserialize, Serialize};

/// Number of *importers* in a zone: the members that bring a blob there, each some of its stripes.
pub const IMPORTERS: usize = 8;
/// Every partner has a block on its way, so more circles would overflow the links' queues.
const MAX_CIRCLES: usize = 4;
/// A small blob has fewer circles, so that its handshakes cost little beside its bytes.
const BLOCKS_PER_CIRCLE: usize = 16;

/// An agent's standing in a rollout, as the tracker has decided it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    /// Zones are numbered in the order of their arrival, and each imports from the one before it.
    pub zone: u32,
    /// Number of members that were in the zone before this one.
    pub number: u32,
    pub is_importer: bool,
}

impl Member {
    /// Returns a number that looks random, and that every machine computes alike.
    pub fn draw(&self, occasion: u64) -> u64 {
        let mix = |value: u64| (value ^ value >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mix(mix(mix(self.id.0) ^ occasion)).rotate_left(32)
    }

    /// Returns this member's partners on the circles among `others`, or its whole zone if that is small.
    pub fn nearest(&self, blocks: usize, others: impl Iterator<Item = Self>) -> Vec<Self> {
        let own: [u64; MAX_CIRCLES] = std::array::from_fn(|circle| self.draw(circle as u64));
        let (mut sides, mut first) = ([[(u64::MAX, *self); 2]; MAX_CIRCLES], Vec::new());
        let circles = (blocks / BLOCKS_PER_CIRCLE).clamp(2, MAX_CIRCLES);
        for other in others.filter(|other| other.zone == self.zone && other.id != self.id) {
            first.extend((first.len() <= 2 * circles).then_some(other));
            for (circle, sides) in sides.iter_mut().enumerate().take(circles) {
                let ahead = other.draw(circle as u64).wrapping_sub(own[circle]);
                for (side, distance) in sides.iter_mut().zip([ahead, ahead.wrapping_neg()]) {
                    if distance < side.0 {
                        *side = (distance, other);
                    }
                }
            }
        }
        if first.len() <= 2 * circles {
            return first;
        }
        let mut nearest = Vec::from_iter(sides[..circles].as_flattened().iter().map(|(_, member)| *member));
        nearest.sort_unstable_by_key(|member| member.id);
        nearest.dedup();
        nearest
    }

    /// Returns whether both are importers, of one zone or of two in a row. Those are partners too.
    pub fn imports_with(&self, other: &Self) -> bool {
        self.is_importer && other.is_importer && self.zone.abs_diff(other.zone) <= 1
    }
}
