//! Operations that administer the cluster: status, membership, keys, upgrades, backups and disaster recovery.

mod agents;
mod attention;
pub(super) mod backup;
mod durability;
pub(super) mod joining;
pub(super) mod nodes;
pub(super) mod recovery;
pub(super) mod rotation;
pub(super) mod scrub;
pub(super) mod status;
pub(super) mod upgrade;
