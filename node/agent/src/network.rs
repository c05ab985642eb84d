//! The agent's interfaces to the nodes and to other agents, and the messages between agents.

use std::{io, net::SocketAddr, ops::Range, pin::Pin, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_fleet::{Answer, Ask, Key, Partner, Ticket};
use flotilla_runtime::{BoxFuture, ByteStream};
use futures_util::{Sink, stream::BoxStream};
use serde::{Deserialize, Serialize};

use crate::plan::Progress;

/// The nodes, as one caller's pull of one blob reaches them.
pub trait Nodes: Send + Sync + 'static {
    /// Sends an ask with the caller's credentials. Each further `attempt` should reach another node.
    fn ask(&self, ask: &Ask, attempt: usize) -> BoxFuture<'static, Result<NodeReply, AskError>>;
}

pub enum NodeReply {
    Answer(Box<Answer>),
    Stream(ByteStream),
    /// The node has declined or does not know the ask, or the ask needs no answer.
    Empty,
}

#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error("the cluster no longer allows the pull: it answered {0}")]
    Refused(u16),
    /// A node cannot deliver the blob, so a direct download would probably have ended too.
    #[error("{0}")]
    Failed(String),
    /// The request got no node's decision. A running download would not have noticed that.
    #[error("{0}")]
    Unanswered(String),
}

/// The network between agents.
pub trait Network: Send + Sync + 'static {
    /// Returns where other agents reach this one, and the fingerprint of its certificate.
    fn identity(&self) -> BoxFuture<'_, (SocketAddr, Key)>;

    fn connect(&self, partner: &Partner) -> BoxFuture<'static, io::Result<Connection>>;
}

pub struct Connection {
    /// Takes messages that share their packets. Only the last of them may be a block.
    pub sender: Pin<Box<dyn Sink<Vec<Message>, Error = io::Error> + Send>>,
    pub receiver: BoxStream<'static, io::Result<Message>>,
    pub round_trip: Duration,
}

/// A message between two agents. A change of its encoding needs a new ALPN.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Message {
    /// Opens an exchange for the blocks of `span`. Both sides then send a note, unless the receiver closes the
    /// connection.
    Hello {
        ticket: Ticket,
        /// The blob's length at the sender, which decides what the number of a block means.
        len: ByteLen,
        span: Range<u32>,
    },
    Note(Note),
    /// Answers a want. The bytes follow the encoded message.
    Block {
        number: u32,
        /// The hash of the block's piece at the sender. Honest agents disagree on it if an upstream has sent wrong
        /// bytes to one download, and other bytes to the next.
        piece_hash: [u8; 32],
        path: Vec<[u8; 32]>,
        #[serde(skip)]
        bytes: Bytes,
    },
    /// Answers a want with the blocks that the sender has lost since it offered them.
    Lacks(Range<u32>),
    /// Announces that the sender's upload limit holds its next block back for so long.
    Throttled {
        milliseconds: u32,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Note {
    /// `None` once the sender wants nothing more. The exchange ends when both sides have said that.
    pub progress: Option<Progress>,
    pub offers: Vec<Range<u32>>,
    pub wants: Vec<u32>,
}
