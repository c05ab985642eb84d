//! The disaster recovery commands that run on one machine:
//! - [`backup`] implements `backup`, `restore` and `dr drill`. A drill needs a running node, which the binary supplies
//!   as a [`StartNode`].
//! - [`divergence`] implements `dr divergence`, which lists the changes that a disaster recovery lost.
//!
//! The binary also uses these when it starts a node:
//! - [`Schedule`] makes the backups that the configuration asks for.
//! - [`root_keys`] creates the root access key of a new or restored cluster.
//! - [`divergence_point`] records where a rejoining node's old Raft log begins to differ from the cluster's log.

pub mod backup;
pub mod divergence;
pub mod divergence_point;
mod retry;
pub mod root_keys;
mod running_node;
#[cfg(test)]
mod test_node;

pub use backup::{BackupConfig, BackupSettings, Schedule, ScheduleParts};
pub use running_node::{RunningNode, StartNode, StartNodeError, StartingNode};
