//! Answers enrolment requests on the peer port of a node that belongs to no cluster yet, so that the seeds of a new
//! cluster can find out that all of them are empty.

use std::{
    io,
    net::UdpSocket,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quinn::{
    AsyncTimer, AsyncUdpSocket, Endpoint, Incoming, Runtime, ServerConfig, TokioRuntime, VarInt,
    crypto::rustls::QuicServerConfig,
};
use tokio::{task::JoinSet, time::timeout};

use super::{Enrol, MAX_PAYLOAD_BYTES, ProvenIdentity, server};
use crate::{
    BindError, NodeKey, PeerConfig,
    identity::{empty_server_config, spki_pin},
    quic::{bind, peer_certificate},
};

/// Maximum number of connections per address of this node. Further ones are refused.
const MAX_CONNECTIONS: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Responder {
    tasks: Arc<OwnedTasks>,
}

impl Responder {
    /// Opens the peer ports with a self-signed certificate for `key`, and passes their requests to `handler`.
    ///
    /// # Errors
    /// Fails if a port cannot be bound.
    pub fn start(config: &PeerConfig, key: &NodeKey, handler: &Arc<dyn Enrol>) -> Result<Self, BindError> {
        let tls = QuicServerConfig::try_from(empty_server_config(key)?)
            .expect("aws-lc-rs supports the cipher suite that QUIC requires");
        let mut server = ServerConfig::with_crypto(Arc::new(tls));
        server.transport_config(config.transport(None, None)).max_incoming(MAX_CONNECTIONS);
        let responder = Self { tasks: Arc::new(OwnedTasks(Mutex::new(Some(JoinSet::new())))) };
        for &address in &config.listen {
            let open = |socket| Endpoint::new(config.endpoint(), Some(server.clone()), socket, responder.tasks.clone());
            let endpoint = bind(address).and_then(open).map_err(|source| BindError::Bind { address, source })?;
            responder.tasks.spawn(Box::pin(accept(endpoint, responder.tasks.clone(), handler.clone())));
        }
        Ok(responder)
    }

    /// Stops answering. The ports are free when this returns.
    pub async fn close(self) {
        if let Some(mut tasks) = self.tasks.take() {
            tasks.shutdown().await;
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        drop(self.tasks.take());
    }
}

/// Runs quinn's background tasks so that they can be ended. Otherwise they would keep a socket open for as long as an
/// abandoned handshake lingers, and the node could not open its peer port as a member.
#[derive(Debug)]
struct OwnedTasks(Mutex<Option<JoinSet<()>>>);

impl OwnedTasks {
    fn take(&self) -> Option<JoinSet<()>> {
        self.0.lock().take()
    }
}

impl Runtime for OwnedTasks {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        if let Some(tasks) = self.0.lock().as_mut() {
            while tasks.try_join_next().is_some() {}
            tasks.spawn(future);
        }
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }
}

async fn accept(endpoint: Endpoint, tasks: Arc<OwnedTasks>, handler: Arc<dyn Enrol>) {
    while let Some(incoming) = endpoint.accept().await {
        if endpoint.open_connections() < MAX_CONNECTIONS {
            let answered = timeout(CONNECTION_TIMEOUT, answer(incoming, handler.clone()));
            tasks.spawn(Box::pin(async move { answered.await.unwrap_or_default() }));
        }
    }
}

async fn answer(incoming: Incoming, handler: Arc<dyn Enrol>) {
    let Ok(connection) = incoming.await else { return };
    let Some(spki) = peer_certificate(&connection).and_then(|certificate| spki_pin(&certificate).ok()) else { return };
    connection.set_receive_window(VarInt::from_u32(MAX_PAYLOAD_BYTES as u32));
    let proven = ProvenIdentity { node: None, spki };
    if server::handle_request(&handler, &connection, connection.remote_address(), proven).await == Ok(true) {
        connection.closed().await;
    }
}
