//! The path of an operation into the Raft log: batching, numbering, forwarding to the leader and timestamping. Also the
//! waits that make a change visible to reads and to other nodes.

pub(crate) mod leader_client;
pub(crate) mod op_ids;
pub(crate) mod proposal_batcher;
pub(crate) mod read_barrier;
pub(crate) mod visibility;
pub(crate) mod writer;
