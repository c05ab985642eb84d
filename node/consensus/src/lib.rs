//! One Raft group (openraft) over the replicated state. Nothing of openraft shows outside: the face is [`Consensus`], and
//! reading needs no consensus at all (`state::View`).
//!
//! A proposal's way: [`Consensus::propose`] → `collector` (one entry of many) → `way` (to the leader, wherever it is) →
//! `writer` (stamped) → openraft → `log_store` (durable) → `state_machine` (applied, published) → its answer.
//!
//! Invariants: vote and entries are durable before anyone hears of them; what was acknowledged is applied here and survives
//! loss of power (3); a committed entry is never skipped: one that cannot be applied stops the node (18); no entry
//! exceeds `state::COMMAND_LIMIT`; the log is cut only below a durable snapshot; whoever knows that others went on without
//! him acknowledges nothing (15), and where a lease is wanted (`lease`) neither does who may not know it.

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
