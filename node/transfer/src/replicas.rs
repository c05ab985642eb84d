//! Manages the replicas of blobs: copying them between nodes, reaching the write quorum of a push, counting and
//! verifying copies, and deciding which copies may be evicted.

pub(crate) mod availability;
mod blobs_in_use;
pub(crate) mod census;
pub(crate) mod copy;
pub(crate) mod disaster_recovery;
pub(crate) mod eviction_policy;
pub(crate) mod foreign_room;
pub(crate) mod handover;
pub(crate) mod holdings;
pub(crate) mod refetch;
pub(crate) mod reuse;
pub(crate) mod write_quorum;
