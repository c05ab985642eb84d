//! Replicates the cluster's state with one Raft group, built on openraft. The entry point is [`Consensus`], and no
//! openraft type is exposed. Reads need no consensus and use `state::View`.
//!
//! Start reading at [`Consensus::propose`], and see `docs/protocols.md#raft`. A proposal takes these steps:
//! 1. `proposal::proposal_batcher` combines many operations into one entry.
//! 2. `proposal::leader_client` sends the entry to the leader.
//! 3. `proposal::writer` adds a timestamp and passes the entry to openraft.
//! 4. `log_store` writes it to disk.
//! 5. `state_machine` applies it and publishes the new state.
//!
//! Invariants (numbered as in `docs/invariants.md`):
//! - Votes and entries are on disk before any other node learns of them.
//! - An acknowledged change is applied on this node and survives a power loss (invariant 3).
//! - A committed entry is never skipped. An entry that cannot be applied halts the node (invariant 18).
//! - No entry exceeds `state::COMMAND_LIMIT`.
//! - The log is only purged up to a snapshot that is on disk.
//! - In a disaster recovery, one node may take over the cluster. Other nodes stop acknowledging changes when they learn
//!   of that (invariant 15).
//! - A cluster can require a time-limited permission to acknowledge changes (`promotion::lease`). A node then
//!   acknowledges nothing while its permission has lapsed.

mod boot;
mod catch_up;
mod clocks;
mod config;
mod consensus;
mod disk_watch;
mod election;
mod error;
mod halt;
mod log_check;
mod log_store;
mod lone_clock;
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
mod time_keeper;
mod types;

pub use catch_up::progress::CatchUpProgress;
pub use config::{ConsensusConfig, Profile};
pub use consensus::{Consensus, ConsensusParts};
pub use error::{DisasterRecoveryError, ProposeError, RefoundError, SnapshotError, StartError, Unavailable};
pub use halt::ConsensusHealth;
pub use log_check::history::LogSummary;
pub use network::{key_check::ClusterKeys, rollback_check::empty_greeting};
pub use promotion::{
    PromotionConsent, PromotionError,
    fence::RestartReason,
    former_log::{FormerLog, FormerLogError},
};
pub use proposal::writer::ISOLATED_AFTER;
pub use refound::refound;
pub use snapshot::{
    StateRows, TableRow,
    download::{DownloadError, download_state},
    export::ExportedState,
};
pub use status::{ConsensusStatus, MemberStatus};
