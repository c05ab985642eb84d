//! Commands that inspect and operate the cluster: status, nodes, join tokens, certificates, scrubs, upgrades and the
//! audit log.

mod agents;
pub(crate) mod audit;
pub(crate) mod authority;
pub(crate) mod doctor;
pub(crate) mod durability;
pub(crate) mod node;
pub(crate) mod ready;
pub(crate) mod scrub;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod upgrade;
