//! Gets operations into the Raft log. They are numbered, batched, forwarded to the leader and timestamped.
//!
//! This module also lets callers wait until a change has been applied, on this node or on the others.

pub(crate) mod leader_client;
pub(crate) mod op_ids;
pub(crate) mod proposal_batcher;
pub(crate) mod read_barrier;
pub(crate) mod visibility;
pub(crate) mod writer;
