//! Decides which nodes own which keys, using consistent hashing, which nodes should vote and lead in Raft, and
//! which node forwards a blob to which.
//!
//! Ownership is a pure function of the node records, and their order does not matter. All nodes therefore compute the
//! same owners from the same records. A key is 64 bits of a BLAKE3 hash, and the caller decides what is hashed. Start
//! reading at [`ClusterMap`], and see `docs/protocols.md#the-ring`.
//!
//! Invariants:
//! - The owners of a key are distinct nodes, in distinct zones as long as there are enough zones.
//! - Looking up more nodes for a key only appends to the list. The first `n` stay the same.
//! - Adding or removing a node moves only that node's share of the keys.
//! - Whether a node is alive never changes a ring.

mod cluster_map;
mod diff;
mod leader;
mod owners;
mod ring;
mod rollout;
#[cfg(test)]
mod tests;
mod voters;

pub use cluster_map::ClusterMap;
pub use diff::{OwnerChange, moved_share, ring_diff};
pub use leader::better_leaders;
pub use owners::{MAX_OWNERS, Owners, RingKey};
pub use ring::{MAX_WEIGHT, POINTS_PER_WEIGHT, RingNode};
pub use rollout::{MAX_PARENTS, RELAY_UNIT_BYTES, Rank, Rollout, fan_out};
pub use voters::{MAX_VOTER_LAG, MAX_VOTERS, NodeDisposition, VoterCandidate, choose_voters, voters_for};
