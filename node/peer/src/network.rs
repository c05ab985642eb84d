use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{AppliedPosition, NodeId};
use flotilla_runtime::{BoxFuture, ByteStream};
use tokio::sync::mpsc;

use crate::{Class, Fault, Kind, PeerError, Router};

/// A request between nodes, in its encoded form. `head` is the typed message, and `body` is the raw bytes that follow
/// it. The receiver checks `kind`, `class` and `seen` before it decodes `head`.
pub struct Request {
    pub kind: Kind,
    pub class: Class,
    pub seen: AppliedPosition,
    pub head: Bytes,
    pub body: ByteStream,
}

pub type Response = Result<(Bytes, ByteStream), Fault>;

/// The transport between nodes: QUIC in production, in-memory in tests.
///
/// Using a trait object is cheap here. It adds one allocation per request and one virtual call per body chunk.
pub trait PeerNetwork: Send + Sync + 'static {
    /// Sends a request and waits for the response. Cancel safe: dropping the future, or the response's body, resets the
    /// stream and cancels the handler on the other node.
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>>;

    /// Starts accepting requests. Outgoing requests already work before this call.
    fn serve(&self, router: Arc<Router>);

    /// Returns a channel that reports each node whose connection closes. There can be only one subscriber.
    ///
    /// The default returns `None`. It is for implementations that do not use connections, such as the in-memory
    /// network.
    fn disconnects(&self) -> Option<mpsc::Receiver<NodeId>> {
        None
    }
}
