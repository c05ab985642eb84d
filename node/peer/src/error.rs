use flotilla_base::{NodeId, codec::CodecError};
use serde::{Deserialize, Serialize};

/// An error reported by the other node. Expected outcomes, such as a refusal or "not found", belong in the protocol's
/// response type instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{kind:?}: {message}")]
pub struct Fault {
    pub kind: FaultKind,
    /// A description for logs. No code may depend on it.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultKind {
    /// The other node has no handler for this protocol, for example because it runs an older release.
    UnknownProtocol,
    Malformed,
    /// The caller is no longer part of the cluster, because another node took over in a disaster recovery. The receiver
    /// detects this from the caller's outdated cluster epoch.
    Fenced,
    /// The other node did not catch up in time with the log entries that the caller had applied.
    Behind,
    /// The other node has reached a limit. Retry later.
    Busy,
    Failed,
    /// The other node has no room for the data that it was asked to store.
    Full,
}

impl Fault {
    pub fn new(kind: FaultKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub fn failed(error: &dyn std::error::Error) -> Self {
        Self::new(FaultKind::Failed, error.to_string())
    }
}

/// Why a request to another node failed. The variant `Fault` means that the node answered with an error. With any other
/// variant, the node may or may not have processed the request.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("node {node} is unreachable: {reason}")]
    Unreachable { node: NodeId, reason: String },
    #[error("node {0} did not answer in time")]
    TimedOut(NodeId),
    #[error("node {node} sent a malformed response")]
    Malformed { node: NodeId, source: CodecError },
    #[error("node {node} answered with an error")]
    Fault { node: NodeId, source: Fault },
}

impl PeerError {
    pub fn unreachable(node: NodeId, reason: impl Into<String>) -> Self {
        Self::Unreachable { node, reason: reason.into() }
    }

    /// Returns the kind of fault, if the other node reported one.
    pub fn fault(&self) -> Option<FaultKind> {
        match self {
            Self::Fault { source, .. } => Some(source.kind),
            _ => None,
        }
    }
}
