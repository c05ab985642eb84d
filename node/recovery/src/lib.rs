//! Disaster recovery on one machine: the commands `backup`, `restore`, `dr drill` and `dr divergence`.
//!
//! Start at [`backup`] for the first three, and at [`divergence`] for the last. A drill needs a running node, which the
//! binary supplies as a [`StartNode`].
//!
//! The binary also calls this crate while it starts a node: [`root_keys`] creates the root access key of a founded or
//! restored cluster, and [`divergence_point`] records where a log that was set aside diverged.

pub mod backup;
pub mod divergence;
pub mod divergence_point;
mod retry;
pub mod root_keys;
mod running_node;
#[cfg(test)]
mod test_node;

pub use running_node::{RunningNode, StartNode, StartNodeError, StartingNode};
