//! Several nodes in one region: one fetch for all, pushes, lost nodes, membership and upgrades.

pub(crate) mod added_hosts;
pub(crate) mod admission;
pub(crate) mod any_node;
pub(crate) mod bootstrap;
pub(crate) mod client_ca;
pub(crate) mod collection;
pub(crate) mod dev;
pub(crate) mod fill_once;
pub(crate) mod full_disk;
pub(crate) mod key_rotation;
pub(crate) mod log_disk;
pub(crate) mod maintenance;
pub(crate) mod node_loss;
pub(crate) mod push;
pub(crate) mod push_clients;
pub(crate) mod quorum;
mod second_copies;
mod short_contacts;
pub(crate) mod upgrade;
