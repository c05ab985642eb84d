//! Replica repair and rebalancing: copies the blobs that the hash ring assigns to this node and that it lacks, and
//! finds and replaces damaged copies. Start at `replicas`, and see `docs/protocols.md#replica-repair`.

pub(crate) mod cross_region_repair;
pub(crate) mod damage;
pub(crate) mod drain_verification;
pub(crate) mod immediate;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod replicas;
pub(crate) mod run;
pub(crate) mod scrub;
pub(crate) mod walk;
