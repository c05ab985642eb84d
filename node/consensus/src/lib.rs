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

mod alone;
mod applied_mark;
mod barrier;
mod boot;
mod builder;
mod candidacy;
mod catch_up;
mod clocks;
mod collector;
mod config;
mod consensus;
mod contacts;
mod error;
mod export;
mod fence;
mod former_log;
mod greeting;
mod halt;
mod hand_over;
mod hashes;
mod heard;
mod home;
mod keeper;
mod lease;
mod log_store;
mod looks;
mod marks;
mod members;
mod metrics;
mod network;
mod numbers;
mod promise;
mod promotion;
mod protocol;
mod receive;
mod recent;
mod record;
mod recover;
mod refound;
mod serve;
mod snapshot;
mod start;
mod state_machine;
mod status;
mod sync;
#[cfg(test)]
mod tests;
mod types;
mod visibility;
mod way;
mod witness;
mod word;
mod writer;

pub use config::{ConsensusConfig, Profile};
pub use consensus::{Consensus, Parts};
pub use error::{Apart, ProposeError, RefoundError, SnapshotError, StartError, Unavailable};
pub use export::ExportedState;
pub use fence::Turn;
pub use former_log::{FormerLog, FormerLogError};
pub use halt::Health;
pub use promotion::{Consent, PromotionError};
pub use refound::refound;
pub use snapshot::{StateRows, TableRow};
pub use status::{MemberStatus, Status};
