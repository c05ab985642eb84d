use std::{future::Future, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_runtime::ByteStream;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::Fault;

/// A protocol's number on the wire. Numbers are never reused. The high byte names the crate: 0x00 peer, 0x01 consensus,
/// 0x02 transfer, 0x03 service, 0x04 jobs, 0x05 fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Kind(pub u16);

/// The traffic class of a request. Each class has its own connection, so Raft messages never queue behind bulk data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    Raft,
    Control,
    Bulk,
    /// Reaches the machine with the node's recorded key, under whichever id it runs. Only reads may use this class,
    /// because the two sides may belong to different cluster epochs.
    ByKey,
}

impl Class {
    /// The classes whose connections need both nodes to know each other by their ids.
    pub(crate) const BY_ID: [Self; 3] = [Self::Raft, Self::Control, Self::Bulk];

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Control => "control",
            Self::Bulk => "bulk",
            Self::ByKey => "by_key",
        }
    }
}

/// The other node, as authenticated by its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub node: NodeId,
}

/// Defines one kind of call between nodes.
///
/// Both the request and the response start with a small typed message, called the *head*. A body of raw bytes follows
/// it.
pub trait Protocol: Send + Sync + 'static {
    const KIND: Kind;
    const CLASS: Class;
    /// How long the caller waits for the typed part of the response. The body that follows has no deadline, and only
    /// times out when it stops making progress.
    const DEADLINE: Duration;
    /// Whether the receiver waits until its replicated state is as new as the caller's before it handles the request.
    /// The receiver then knows everything that the request refers to, such as a new cache rule. Raft's own messages
    /// must set this to `false`, because they are what brings the state up to date.
    const AFTER_SEEN: bool = true;
    type Request: Serialize + DeserializeOwned + Send + Sync + 'static;
    type Response: Serialize + DeserializeOwned + Send + Sync + 'static;
}

/// A response: its typed head and its body of raw bytes.
pub struct Answer<T> {
    pub head: T,
    pub body: ByteStream,
}

impl<T> Answer<T> {
    pub fn head(head: T) -> Self {
        Self { head, body: ByteStream::empty() }
    }
}

/// The handler of a protocol. Its future is dropped when the requester cancels, so it must be cancel safe.
pub trait Serve<P: Protocol>: Send + Sync + 'static {
    fn serve(
        self: Arc<Self>,
        from: Peer,
        request: P::Request,
        body: ByteStream,
    ) -> impl Future<Output = Result<Answer<P::Response>, Fault>> + Send;
}
