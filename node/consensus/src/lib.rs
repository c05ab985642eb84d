//! Replicates the cluster's state with one Raft group, built on openraft. No openraft type is exposed: the entry point
//! is [`Consensus`]. Reads need no consensus and use `state::View`.
//!
//! Start reading at [`Consensus::propose`]. A proposal passes through `proposal::proposal_batcher` (many operations
//! become one entry), `proposal::leader_client` (sent to the leader), `proposal::writer` (timestamped), openraft,
//! `log_store` (written to disk) and `state_machine` (applied and published). See also `docs/protocols.md#raft`.
//!
//! Invariants:
//! - Votes and entries are on disk before any other node learns of them.
//! - An acknowledged change is applied on this node and survives a power loss (invariant 3).
//! - A committed entry is never skipped. An entry that cannot be applied halts the node (invariant 18).
//! - No entry exceeds `state::COMMAND_LIMIT`.
//! - The log is only purged up to a snapshot that is on disk.
//! - A node that knows it was left behind by a forced promotion acknowledges nothing (invariant 15). If the cluster
//!   uses a disaster recovery lease (`promotion::lease`), the same holds for a node whose lease has lapsed.

mod boot;
mod catch_up;
mod clocks;
mod config;
mod consensus;
mod election;
mod error;
mod halt;
mod log_store;
mod maintenance;
mod membership;
mod metrics;
mod network;
mod promotion;
mod proposal;
mod recover;
mod refound;
mod snapshot;
mod start;
mod state_machine;
mod status;
#[cfg(test)]
mod tests;
mod ticker;
mod types;

pub use config::{ConsensusConfig, Profile};
pub use consensus::{Consensus, ConsensusParts};
pub use error::{DisasterRecoveryError, ProposeError, RefoundError, SnapshotError, StartError, Unavailable};
pub use halt::ConsensusHealth;
pub use promotion::{
    PromotionConsent, PromotionError,
    fence::RestartReason,
    former_log::{FormerLog, FormerLogError},
};
pub use refound::refound;
pub use snapshot::{StateRows, TableRow, export::ExportedState};
pub use status::{ConsensusStatus, MemberStatus};
