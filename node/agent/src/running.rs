//! Starts and stops an agent with its folder and its ports.

use std::{
    fs::File,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_fleet::MAX_LABEL_BYTES;
use flotilla_runtime::{Host, TASKS_DEADLINE, Tasks};
use flotilla_storage::{StorageError, lock_with_retry};
use prometheus_client::registry::Registry;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

use crate::{
    Agent, AgentParts,
    http::{self, Endpoints, Proxy},
    port::{Port, may_connect},
};

/// The TCP port on which agents serve each other.
pub const DEFAULT_PEER_PORT: u16 = 5002;
/// Below this rate, partners would take the agent for a stalled one.
const MIN_UPLOAD_LIMIT: ByteLen = ByteLen::kib(512);
/// How long a stopping agent lets running responses finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub struct AgentConfig {
    pub endpoints: Vec<String>,
    pub ca_file: Option<PathBuf>,
    pub listen: SocketAddr,
    pub mirror_listen: Option<SocketAddr>,
    /// `None` stands for [`DEFAULT_PEER_PORT`] on all addresses, or for any free port if that one is taken.
    pub peer_listen: Option<SocketAddr>,
    /// The address that other agents dial, if it is not that of the listener.
    pub peer_advertise: Option<SocketAddr>,
    pub upload_limit: Option<ByteLen>,
    pub folder: PathBuf,
    pub cache_size: ByteLen,
    pub zone: String,
}

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("an agent needs the cluster's URL: give --endpoint, or set FLOTILLA_ENDPOINT")]
    NoEndpoint,
    #[error("'{0}' is not an endpoint: write https://HOST or http://HOST:PORT")]
    Endpoint(String),
    #[error("a zone's name has at most {MAX_LABEL_BYTES} characters of printable ASCII")]
    Zone,
    #[error("other agents cannot dial {0}: give --peer-advertise this machine's address and port as they see them")]
    Advertised(SocketAddr),
    #[error("--upload-limit is in bytes per second, and must be at least {MIN_UPLOAD_LIMIT}")]
    UploadLimit,
    #[error("{} holds no certificate that can be trusted", .0.display())]
    NoCertificate(PathBuf),
    #[error("cannot use {}", path.display())]
    Path { path: PathBuf, source: io::Error },
    #[error("another agent is using {}", .0.display())]
    Locked(PathBuf),
    #[error("cannot listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot open the cache")]
    Cache(#[from] StorageError),
    #[error("cannot set up TLS")]
    Tls(#[from] rustls::Error),
}

/// An agent that is serving. Call [`RunningAgent::stop`] to end it.
pub struct RunningAgent {
    pub address: SocketAddr,
    pub mirror_address: Option<SocketAddr>,
    pub peer_address: SocketAddr,
    host: Host,
    /// The tasks that serve local clients. They end first, while fills still run.
    clients: Tasks,
    _lock: File,
}

impl RunningAgent {
    /// Opens the cache and the ports. It contacts no node, so it also starts while the cluster is down.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or if the folder or a port cannot be used.
    pub async fn start(config: AgentConfig, host: Host) -> Result<Self, AgentError> {
        let AgentConfig { endpoints, ca_file, listen, mirror_listen, peer_listen, folder, cache_size, zone, .. } =
            config;
        let AgentConfig { peer_advertise, upload_limit, .. } = config;
        if let Some(address) = peer_advertise.filter(|it| it.port() == 0 || !may_connect(it.ip(), it.ip())) {
            return Err(AgentError::Advertised(address));
        }
        if upload_limit.is_some_and(|limit| limit < MIN_UPLOAD_LIMIT) {
            return Err(AgentError::UploadLimit);
        }
        if zone.len() > MAX_LABEL_BYTES || !zone.bytes().all(|c| c.is_ascii_graphic() || c == b' ') {
            return Err(AgentError::Zone);
        }
        let endpoints = Arc::new(Endpoints::new(&endpoints, ca_file, host.blocking)?);
        let lock = lock(&host, &folder)?;
        let (peers, peer_address) = match peer_listen {
            Some(address) => bind(address).await?,
            None => bind_default().await?,
        };
        let (port, mut registry) =
            (Arc::new(Port::new(peer_advertise.unwrap_or(peer_address), endpoints.clone())?), Registry::default());
        let parts = AgentParts { host: host.clone(), network: port.clone(), folder, cache_size, zone, upload_limit };
        let agent = Agent::new(parts, &mut registry).await?;
        port.serve(peers, &agent);
        let (proxy, clients) = (Arc::new(Proxy { agent, endpoints, registry }), Tasks::default());
        let serve = async |address: SocketAddr, is_mirror| {
            let (listener, bound) = bind(address).await?;
            if !bound.ip().to_canonical().is_loopback() {
                tracing::warn!(address = %bound, "anyone who reaches this port can pull anonymously as this machine");
            }
            clients.spawn("clients", http::accept(listener, proxy.clone(), is_mirror, clients.drain()));
            Ok::<_, AgentError>(bound)
        };
        let mirror_address = match mirror_listen {
            Some(address) => Some(serve(address, true).await?),
            None => None,
        };
        let address = serve(listen, false).await?;
        Ok(Self { address, mirror_address, peer_address, host, clients, _lock: lock })
    }

    /// Closes the clients' ports, so that their engine turns to the nodes, and lets running responses finish.
    pub async fn stop(self) {
        if !self.clients.finish(DRAIN_TIMEOUT).await {
            tracing::warn!("aborting responses that did not finish in time");
        }
        self.host.tasks.finish(TASKS_DEADLINE).await;
    }
}

fn lock(host: &Host, folder: &Path) -> Result<File, AgentError> {
    let unusable = |source| AgentError::Path { path: folder.to_owned(), source };
    // The cache is closed to other users, who would otherwise read blobs without asking the cluster.
    host.disk
        .create_dir(folder)
        .and_then(|()| host.disk.create_private_dir(&folder.join("cache")))
        .map_err(unusable)?;
    let file = File::options().append(true).create(true).open(folder.join("agent.lock")).map_err(unusable)?;
    lock_with_retry(&file).map_err(|_| AgentError::Locked(folder.to_owned()))?;
    Ok(file)
}

async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), AgentError> {
    let bound = TcpListener::bind(address).await.and_then(|listener| listener.local_addr().map(|at| (listener, at)));
    bound.map_err(|source| AgentError::Listen { address, source })
}

/// Listens for IPv6 and IPv4, because the machine may get its addresses only later.
async fn bind_everywhere(port: u16) -> Result<(TcpListener, SocketAddr), AgentError> {
    let both = TcpSocket::new_v6().and_then(|socket| {
        SockRef::from(&socket).set_only_v6(false)?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
        let address = socket.local_addr()?;
        Ok((socket.listen(1_024)?, address))
    });
    match both {
        Ok(bound) => Ok(bound),
        Err(_) => bind((Ipv4Addr::UNSPECIFIED, port).into()).await,
    }
}

async fn bind_default() -> Result<(TcpListener, SocketAddr), AgentError> {
    if let Ok(bound) = bind_everywhere(DEFAULT_PEER_PORT).await {
        return Ok(bound);
    }
    tracing::warn!("port {DEFAULT_PEER_PORT} is taken, so other agents are served on a port that a firewall may block");
    bind_everywhere(0).await
}
