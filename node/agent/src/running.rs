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
use tokio::net::TcpListener;

use crate::{
    Agent, AgentParts,
    http::{self, Endpoints, Proxy},
    port::Port,
};

/// The TCP port on which agents serve each other.
pub const DEFAULT_PEER_PORT: u16 = 5002;
/// How long a stopping agent lets running responses finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub struct AgentConfig {
    pub endpoints: Vec<String>,
    pub ca_file: Option<PathBuf>,
    pub listen: SocketAddr,
    pub mirror_listen: Option<SocketAddr>,
    /// `None` stands for [`DEFAULT_PEER_PORT`] on all addresses, or for any free port if that one is taken.
    pub peer_listen: Option<SocketAddr>,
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
        let AgentConfig { endpoints, ca_file, listen, mirror_listen, peer_listen, folder, cache_size, zone } = config;
        if zone.len() > MAX_LABEL_BYTES || !zone.bytes().all(|c| c.is_ascii_graphic() || c == b' ') {
            return Err(AgentError::Zone);
        }
        let endpoints = Arc::new(Endpoints::new(&endpoints, ca_file, host.blocking)?);
        let lock = lock(&host, &folder)?;
        let (peers, peer_address) = match peer_listen {
            Some(address) => bind(address).await?,
            None => bind_default(&endpoints).await?,
        };
        let (port, mut registry) = (Arc::new(Port::new(peer_address, endpoints.clone())?), Registry::default());
        let parts = AgentParts { host: host.clone(), network: port.clone(), folder, cache_size, zone };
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

async fn bind_default(endpoints: &Endpoints) -> Result<(TcpListener, SocketAddr), AgentError> {
    let is_ipv6 = endpoints.local_address().await.is_some_and(|address| address.is_ipv6());
    let any = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    if let Ok(bound) = bind(SocketAddr::new(any, DEFAULT_PEER_PORT)).await {
        return Ok(bound);
    }
    tracing::warn!("port {DEFAULT_PEER_PORT} is taken, so other agents are served on a port that a firewall may block");
    bind(SocketAddr::new(any, 0)).await
}
