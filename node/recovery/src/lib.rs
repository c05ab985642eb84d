//! Disaster recovery on one machine: the commands `backup`, `restore`, `dr drill` and `dr divergence`.
//!
//! Start at [`backup`] for the first three, and at [`divergence`] for the last. A drill needs a running node, which the
//! binary supplies as a [`StartNode`].
//!
//! The binary also calls this crate while it starts a node. [`root_keys`] creates the root access key of a new or
//! restored cluster. When a node sets its Raft log aside to rejoin the cluster, [`divergence_point`] records where that
//! log diverged from the cluster's.

pub mod backup;
pub mod divergence;
pub mod divergence_point;
mod retry;
pub mod root_keys;
mod running_node;
#[cfg(test)]
mod test_node;

pub use running_node::{RunningNode, StartNode, StartNodeError, StartingNode};
