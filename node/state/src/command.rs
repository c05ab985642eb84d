//! The entries of the Raft log: batches of commands, each of which carries one [`Op`]. Other releases read them too.

use bytes::Bytes;
use flotilla_base::{
    ByteLen, OpId, Timestamp,
    codec::{self, CodecError},
};
use flotilla_registry::access::PrincipalArn;
use serde::{Deserialize, Serialize};

use crate::Op;

/// Maximum size of an encoded log entry. A larger entry would delay heartbeats on a slow link, and the other nodes
/// would then elect a new leader.
pub const COMMAND_LIMIT: ByteLen = ByteLen::kib(64);

/// The format version of log entries.
pub(crate) const COMMAND_VERSION: u8 = 1;

/// One log entry: commands that the leader batched and stamped with one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandBatch {
    /// The leader's clock when it made the batch. It is never earlier than the time already recorded in the state.
    pub at: Timestamp,
    /// The commands, which succeed or fail independently.
    pub commands: Vec<Command>,
}

/// One operation, with its proposer and the principal that requested it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Identifies the operation, so that a retry gets the stored reply instead of being applied again.
    pub id: OpId,
    /// The proposing node has received the replies to all its operations with a sequence number below this. It will not
    /// retry those operations, so their stored replies can be deleted.
    pub acked_below: u64,
    pub by: PrincipalArn,
    pub idempotency: Option<IdempotencyKey>,
    pub op: Op,
}

/// Identifies one client call across its retries. After the call has succeeded, a retry within 15 minutes (by the
/// state's clock) gets the same outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The `amz-sdk-invocation-id` header, at most 64 bytes.
    pub invocation: String,
    pub operation: String,
    /// BLAKE3 of the request's body.
    pub body: [u8; 32],
}

impl CommandBatch {
    /// Decodes a log entry produced by [`CommandBatch::encode`].
    ///
    /// # Errors
    /// Fails if the entry is malformed, or with `CodecError::Version` if a newer program wrote it.
    pub fn decode(entry: &[u8]) -> Result<Self, CodecError> {
        codec::decode_version(COMMAND_VERSION, COMMAND_LIMIT, entry)
    }

    /// Encodes the batch as one log entry.
    ///
    /// # Errors
    /// Fails with `CodecError::TooLong` if it exceeds [`COMMAND_LIMIT`].
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let bytes = codec::encode(COMMAND_VERSION, self)?;
        let len = ByteLen(bytes.len() as u64);
        if len > COMMAND_LIMIT {
            return Err(CodecError::TooLong { len, limit: COMMAND_LIMIT });
        }
        Ok(bytes.into())
    }
}
