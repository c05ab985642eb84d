//! Answers agents on a node, and defines the messages that both sides use. See `docs/design/agents.md`.
//!
//! Start reading at [`Ask`], then at [`Fleet`]. The caller has already decided that the pull is allowed.
//!
//! Invariants:
//! - Everything that a node knows about agents is in memory and bounded. None of it reaches Raft's log.
//! - Nothing that an agent says can give it, or another agent, a blob that its caller may not read.

mod census;
mod downloads;
mod fleet;
mod mesh;
mod messages;
mod metrics;
mod ticket;
mod tracker;

pub use census::FleetOverview;
pub use downloads::AgentDownloads;
pub use fleet::{AllowedBlob, Fleet, FleetParts, Reply};
pub use flotilla_transfer::{Blocks, MAX_BLOCK_BYTES, Meter, Progress, STRIPES, Selection};
pub use mesh::{IMPORTERS, Member};
pub use messages::{
    ANSWER_TYPE, ASK_HEADER, Answer, Ask, Contact, FEED_TYPE, Key, MAX_ANSWER_BYTES, MAX_LABEL_BYTES,
    MAX_REPORTED_DOWNLOADS, MAX_SKIPPED, MAX_UNSHARED, MIRROR_HEADER, Partner, Place, RESUME_HEADER, Received, Skip,
    SkipReason,
};
pub use ticket::{TICKET_LIFETIME, Terms, Ticket};
