//! The agent's interfaces to the nodes and to other agents, and the messages between agents.

use std::{io, net::SocketAddr};

use flotilla_fleet::{Answer, Ask, Key, Parent, Ticket};
use flotilla_runtime::{BoxFuture, ByteStream};
use serde::{Deserialize, Serialize};

/// Number of attempts, from the first on, whose connections are kept. Each of those reaches the same node every time.
pub const KEPT_WAYS: usize = 3;

/// The nodes, as one caller's pull of one blob reaches them.
pub trait Nodes: Send + Sync + 'static {
    /// Sends an ask with the caller's credentials. Each further `attempt` should reach another node.
    fn ask(&self, ask: &Ask, attempt: usize) -> BoxFuture<'static, Result<NodeReply, AskError>>;
}

pub enum NodeReply {
    Answer(Box<Answer>),
    Feed(ByteStream),
    /// The node has declined, or the ask needs no answer.
    Empty,
}

#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error("the cluster no longer allows the pull: it answered {0}")]
    Refused(u16),
    #[error("{0}")]
    Failed(String),
}

/// The network between agents.
pub trait Network: Send + Sync + 'static {
    /// Returns where other agents reach this one, and the fingerprint of its certificate.
    fn identity(&self) -> BoxFuture<'_, (SocketAddr, Key)>;

    /// Connects to a parent's machine, without waiting for the agent there.
    fn connect(&self, parent: &Parent) -> BoxFuture<'static, io::Result<Box<dyn Connection>>>;
}

pub trait Connection: Send {
    /// Sends the connection's only request. After [`ParentReply::Has`], the stream is the blob's
    /// [`unit_stream`](flotilla_fleet::unit_stream).
    fn call(self: Box<Self>, request: Request) -> BoxFuture<'static, io::Result<(ParentReply, ByteStream)>>;
}

/// A request to a parent. It is JSON, like the messages of `flotilla-fleet`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    pub ticket: Ticket,
    pub purpose: Purpose,
    /// The offset of the first wanted unit.
    pub from: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// Makes the requester a child.
    Download,
    /// Asks for a moment's bytes, to measure the rate.
    Test,
    /// Asks only how much the parent has. An expired ticket is enough.
    Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ParentReply {
    /// The parent has this many bytes of the blob.
    Has(u64),
    /// The parent has no room for the requester.
    Busy,
    /// The requester's own child has taken its place.
    Replaced,
    Expired,
    /// The ticket is not valid here, or the parent does not have the blob.
    Missing,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Released agents send these texts, so they must never change.
    #[test]
    fn the_first_format_is_understood_even_with_unknown_members() {
        let ticket = r#"{"terms":"{}","seal":"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE"}"#;
        for (text, purpose) in [("download", Purpose::Download), ("test", Purpose::Test), ("status", Purpose::Status)] {
            let request = format!(r#"{{"ticket":{ticket},"purpose":"{text}","from":0,"later":1}}"#);
            assert_eq!(serde_json::from_str::<Request>(&request).unwrap().purpose, purpose);
        }
        let replies =
            [ParentReply::Has(1), ParentReply::Busy, ParentReply::Replaced, ParentReply::Expired, ParentReply::Missing];
        assert_eq!(serde_json::to_string(&replies).unwrap(), r#"[{"has":1},"busy","replaced","expired","missing"]"#);
    }
}
