use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use flotilla_base::{BootId, NodeId};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use parking_lot::Mutex;
use quinn::{
    ClientConfig, Endpoint, ServerConfig,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    BindError, PeerConfig, QuicParts, handshake_limiter::HandshakeLimiter, link::Link, refusal_log::RefusalLog,
    serve::IncomingConnection,
};
use crate::{
    Class, Directory, Enrol, Greeting, IdentityError, NodeIdentity, PeerMetrics, Router,
    enrol::JoinRateLimiter,
    identity::{BY_KEY_ALPN, TrustStore, client_config, server_config},
};

/// Maximum number of queued notifications about closed connections. Further ones are dropped. That is harmless, because
/// the failure detector also finds dead nodes by pinging them.
const MAX_QUEUED_DISCONNECTS: usize = 256;

/// The state shared by all tasks of the QUIC transport.
pub(super) struct QuicShared {
    pub(super) host: Host,
    pub(super) config: PeerConfig,
    pub(super) boot: BootId,
    pub(super) level: u16,
    pub(super) metrics: PeerMetrics,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) context: OnceLock<ClusterContext>,
    pub(super) router: OnceLock<Arc<Router>>,
    pub(super) enrol: OnceLock<Arc<dyn Enrol>>,
    pub(super) handshake_limiter: HandshakeLimiter,
    pub(super) join_limiter: JoinRateLimiter,
    pub(super) refusal_log: RefusalLog,
    pub(super) disconnects: DisconnectNotifier,
    pub(super) closing: CancellationToken,
    /// When this node last tried to catch up with the log because an unknown node connected. Used to limit how often
    /// that happens.
    pub(super) last_refresh: Mutex<Option<Instant>>,
    credentials: Mutex<Arc<TlsCredentials>>,
    links: Mutex<BTreeMap<(NodeId, Class), Arc<Link>>>,
    /// The incoming connections, at most one per peer and class.
    pub(super) incoming: Mutex<BTreeMap<(NodeId, Class), Arc<IncomingConnection>>>,
}

/// The dependencies that only become available once the node's state is open.
pub(super) struct ClusterContext {
    pub(super) view: Published<View>,
    pub(super) directory: Arc<dyn Directory>,
    pub(super) greeting: Arc<dyn Greeting>,
}

/// The identity and TLS configurations used for handshakes. They are always replaced together.
pub(super) struct TlsCredentials {
    pub(super) identity: NodeIdentity,
    pub(super) trust: Arc<TrustStore>,
    client: Arc<QuicClientConfig>,
    client_by_key: Arc<QuicClientConfig>,
    server: ServerConfig,
}

impl TlsCredentials {
    fn new(
        host: &Host,
        config: &PeerConfig,
        metrics: &PeerMetrics,
        identity: NodeIdentity,
    ) -> Result<Self, IdentityError> {
        let trust = Arc::new(identity.trust(host));
        let tls = client_config(&identity, trust.clone(), metrics.refusals.clone())?;
        let mut tls_by_key = tls.clone();
        tls_by_key.alpn_protocols = vec![BY_KEY_ALPN.to_vec()];
        let [client, client_by_key] = [tls, tls_by_key].map(|tls| {
            Arc::new(QuicClientConfig::try_from(tls).expect("aws-lc-rs supports the cipher suite that QUIC requires"))
        });
        let tls = server_config(&identity)?;
        let tls = QuicServerConfig::try_from(tls).expect("aws-lc-rs supports the cipher suite that QUIC requires");
        let mut server = ServerConfig::with_crypto(Arc::new(tls));
        server.transport_config(config.transport(None, None));
        server.max_incoming(super::handshake_limiter::MAX_QUEUED);
        server
            .incoming_buffer_size(super::handshake_limiter::MAX_QUEUED_BYTES)
            .incoming_buffer_size_total(super::handshake_limiter::MAX_TOTAL_QUEUED_BYTES);
        // Connection migration is disabled. A node whose address changes dials again.
        server.migration(false);
        Ok(Self { identity, trust, client, client_by_key, server })
    }
}

impl QuicShared {
    pub(super) fn new(parts: QuicParts, endpoints: Vec<Endpoint>) -> Result<Self, BindError> {
        let QuicParts { host, config, identity, boot, level, metrics } = parts;
        let credentials = TlsCredentials::new(&host, &config, &metrics, identity)?;
        Ok(Self {
            host,
            config,
            boot,
            level,
            metrics,
            endpoints,
            context: OnceLock::new(),
            router: OnceLock::new(),
            enrol: OnceLock::new(),
            handshake_limiter: HandshakeLimiter::default(),
            join_limiter: JoinRateLimiter::default(),
            refusal_log: RefusalLog::default(),
            disconnects: DisconnectNotifier::default(),
            closing: CancellationToken::new(),
            last_refresh: Mutex::default(),
            credentials: Mutex::new(Arc::new(credentials)),
            links: Mutex::default(),
            incoming: Mutex::default(),
        })
    }

    pub(super) fn credentials(&self) -> Arc<TlsCredentials> {
        self.credentials.lock().clone()
    }

    pub(super) fn client_config(&self, class: Class, peer: SocketAddr) -> ClientConfig {
        let credentials = self.credentials();
        let tls = if class == Class::ByKey { &credentials.client_by_key } else { &credentials.client };
        let mut config = ClientConfig::new(tls.clone());
        config.transport_config(self.config.transport(Some(class), Some(peer)));
        config
    }

    pub(super) fn server_config(&self, peer: SocketAddr) -> Arc<ServerConfig> {
        let mut config = self.credentials().server.clone();
        config.transport_config(self.config.transport(None, Some(peer)));
        Arc::new(config)
    }

    pub(super) fn set_identity(&self, identity: NodeIdentity) -> Result<(), IdentityError> {
        let new = TlsCredentials::new(&self.host, &self.config, &self.metrics, identity)?;
        *self.credentials.lock() = Arc::new(new);
        if self.router.get().is_some() {
            self.start_accepting();
        }
        Ok(())
    }

    pub(super) fn start_accepting(&self) {
        let server = self.credentials().server.clone();
        for endpoint in &self.endpoints {
            endpoint.set_server_config(Some(server.clone()));
        }
    }

    pub(super) fn link(&self, node: NodeId, class: Class) -> Arc<Link> {
        self.links.lock().entry((node, class)).or_insert_with(|| Arc::new(Link::new(node, class))).clone()
    }

    pub(super) fn links(&self) -> Vec<Arc<Link>> {
        self.links.lock().values().cloned().collect()
    }

    pub(super) fn drop_link(&self, link: &Link) {
        self.links.lock().remove(&(link.node, link.class));
    }
}

/// Notifies the failure detector of nodes whose connection has closed.
#[derive(Default)]
pub(super) struct DisconnectNotifier(Mutex<Option<mpsc::Sender<NodeId>>>);

impl DisconnectNotifier {
    pub(super) fn subscribe(&self) -> Option<mpsc::Receiver<NodeId>> {
        let (tx, rx) = mpsc::channel(MAX_QUEUED_DISCONNECTS);
        *self.0.lock() = Some(tx);
        Some(rx)
    }

    pub(super) fn notify(&self, node: NodeId) {
        if let Some(tx) = &*self.0.lock() {
            let _ = tx.try_send(node);
        }
    }
}
