//! Reads a node's stream in portions of a given size.

use std::time::Duration;

use bytes::Bytes;
use flotilla_runtime::ByteStream;
use tokio::time::timeout;

use crate::{AskError, NodeReply, buffers::Buffer};

/// How long a node may send nothing of what it is known to have.
const MAX_SILENCE: Duration = Duration::from_secs(10);

pub(crate) struct Input {
    stream: ByteStream,
    ready: Bytes,
}

pub(crate) fn unexpected() -> AskError {
    AskError::Failed("a node is older than this agent, cannot store the blob, or has started it over".to_owned())
}

impl Input {
    pub(crate) fn of(reply: NodeReply) -> Result<Self, AskError> {
        match reply {
            NodeReply::Stream(stream) => Ok(Self { stream, ready: Bytes::new() }),
            NodeReply::Answer(_) | NodeReply::Empty => Err(unexpected()),
        }
    }

    pub(crate) async fn take(&mut self, size: usize) -> Result<Bytes, AskError> {
        // Blocks are kept for a while, and must not keep a network buffer with them.
        let mut taken = Buffer::get();
        while taken.0.len() < size {
            if self.ready.is_empty() {
                self.ready = match timeout(MAX_SILENCE, self.stream.chunk()).await {
                    Ok(Some(Ok(bytes))) => bytes,
                    Ok(_) => return Err(AskError::Failed("a node's response ended early".to_owned())),
                    Err(_) => return Err(AskError::Unanswered("a node's response fell silent".to_owned())),
                };
            }
            taken.0.extend_from_slice(&self.ready.split_to(self.ready.len().min(size - taken.0.len())));
        }
        Ok(Bytes::from_owner(taken))
    }
}
