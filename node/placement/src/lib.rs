//! Which node answers for which key. Pure functions of the node records: equal records give equal owners on every node,
//! whatever order they come in. Knows no digest: a key is 64 bits of BLAKE3, and what was hashed is its caller's
//! business.
//!
//! Invariants: the owners of a key are distinct nodes, of distinct zones while there are enough; the first `n` of more
//! candidates are the candidates for `n`; a node that comes or goes moves its own share and nothing else. Liveness never
//! changes a ring (`protocols.md` §3.7).

mod cluster_map;
mod diff;
mod leader;
mod owners;
mod ring;
#[cfg(test)]
mod tests;
mod voters;

pub use cluster_map::ClusterMap;
pub use diff::{Move, moved_share, ring_diff};
pub use leader::better_leaders;
pub use owners::{OWNERS_MAX, Owners, RingKey};
pub use ring::RingNode;
pub use ring::{POINTS_PER_WEIGHT, WEIGHT_MAX};
pub use voters::{Fate, VOTER_LAG_MAX, VoterCandidate, choose_voters};
