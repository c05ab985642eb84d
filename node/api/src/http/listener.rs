use std::{
    collections::BTreeMap,
    io,
    net::{self, SocketAddr},
    path::Path,
    sync::Arc,
};

use flotilla_admin::Authorities;
use flotilla_runtime::Host;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UnixListener};
use tokio_rustls::TlsAcceptor;

use super::{BindError, DoorsConfig, Entrance, HttpConfig, issued::Issuer, live::Live, socket, tls::Certificates};

/// Connections that the kernel completes while we are busy: a fleet that restarts at once must not see refusals.
const BACKLOG: i32 = 1024;

/// Addresses that are taken, and everything checked that configuration can get wrong; nothing is accepted yet.
pub struct Bound {
    pub(super) config: HttpConfig,
    pub(super) live: Live,
    pub(super) tls: Option<(Arc<Certificates>, TlsAcceptor)>,
    /// Where `http.tls` is `"internal"`, once there is a cluster.
    pub(super) issuer: Option<Issuer>,
    pub(super) listeners: Vec<Listening>,
    pub(super) socket: Option<UnixListener>,
}

/// One address that is taken.
pub(super) struct Listening {
    pub(super) listener: TcpListener,
    pub(super) address: SocketAddr,
    pub(super) entrance: Entrance,
}

impl Bound {
    /// Takes every address of the configuration, or none.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn bind(config: DoorsConfig) -> Result<Self, BindError> {
        Self::take_over(config, Vec::new())
    }

    /// As [`Bound::bind`], with the sockets of [`Server::hand_over`](super::Server::hand_over) and the connections that wait in
    /// them. Those whose addresses are not configured any more are closed.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn take_over(config: DoorsConfig, sockets: Vec<net::TcpListener>) -> Result<Self, BindError> {
        let live = Live::new(&config)?;
        let DoorsConfig { http: config, mirror, admin } = config;
        let (max, addresses) = (config.max_connections(), config.listen.len() + mirror.listen.len());
        if max <= addresses {
            return Err(BindError::TooFewConnections { max, addresses });
        }
        let tls = config.tls.as_ref().map(Certificates::read).transpose()?;
        if config.listen.is_empty() {
            return Err(BindError::NoAddress);
        }
        let wanted = config.listen.iter().map(|address| (address, Entrance::Registry));
        let wanted = wanted.chain(mirror.listen.iter().map(|address| (address, Entrance::Mirror)));
        let wanted = wanted.chain(admin.listen.iter().map(|address| (address, Entrance::Admin)));
        let sockets = sockets.into_iter().filter_map(|socket| Some((socket.local_addr().ok()?, socket)));
        // The others are closed first: one may have the port that is wanted under another address.
        let mut sockets: BTreeMap<_, _> = sockets.filter(|(at, _)| wanted.clone().any(|(one, _)| one == at)).collect();
        let mut listeners = Vec::with_capacity(addresses + admin.listen.len());
        for (&address, entrance) in wanted {
            let bound = sockets.remove(&address).map_or_else(|| listen(address), Ok).and_then(|socket| {
                socket.set_nonblocking(true)?;
                Ok((socket.local_addr()?, TcpListener::from_std(socket)?))
            });
            let (address, listener) = bound.map_err(|source| {
                if source.kind() == io::ErrorKind::AddrInUse {
                    BindError::Busy(address)
                } else {
                    BindError::Listen { address, source }
                }
            })?;
            listeners.push(Listening { listener, address, entrance });
        }
        Ok(Self { config, live, tls, issuer: None, listeners, socket: None })
    }

    /// Where `http.tls` is `"internal"`: returns with the first certificate, or, when the cluster has no authority for clients
    /// yet and no leader either, without one; then it is tried again for as long as the doors are open.
    pub(crate) async fn certified_by(mut self, authorities: &Authorities, host: &Host) -> Self {
        if let Some((certificates, _)) = &self.tls
            && certificates.are_issued()
        {
            self.issuer =
                Some(Issuer::start(certificates.clone(), authorities.clone(), host.clone(), &self.live.names).await);
        }
        self
    }

    /// Also takes calls by the socket at `path`, in a folder that is this node's alone. Without it the node serves all the
    /// same.
    #[must_use]
    pub fn with_socket(self, path: &Path) -> Self {
        let listener = socket::listen(path).inspect_err(|error| {
            tracing::warn!(%error, path = %path.display(), "no socket for `flotilla admin`");
        });
        Self { socket: listener.ok(), ..self }
    }

    /// Those of the registry, as they are: with the ports that were given out.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses_of(Entrance::Registry)
    }

    /// Of every entrance.
    pub fn all_addresses(&self) -> Vec<SocketAddr> {
        self.listeners.iter().map(|one| one.address).collect()
    }

    pub(super) fn addresses_of(&self, entrance: Entrance) -> Vec<SocketAddr> {
        self.listeners.iter().filter(|one| one.entrance == entrance).map(|one| one.address).collect()
    }

    /// `http://` or `https://` and the configured host, or the first address.
    pub fn url(&self) -> String {
        let first = self.addresses().first().copied().unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 0)));
        self.live.hosts.origin(None, first, self.tls.is_some(), Entrance::Registry).to_string()
    }
}

fn listen(address: SocketAddr) -> io::Result<net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // Or `[::]` would take the port of `0.0.0.0` on some machines and not on others.
        socket.set_only_v6(true)?;
    }
    // A restart must not wait for connections of its predecessor to time out.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(listen: Vec<SocketAddr>) -> Result<Bound, BindError> {
        let http = HttpConfig { listen, ..HttpConfig::default() };
        Bound::bind(DoorsConfig { http, ..DoorsConfig::default() })
    }

    #[tokio::test]
    async fn a_busy_port_is_named() {
        let first = bind(vec!["127.0.0.1:0".parse().unwrap()]).unwrap();
        let address = first.addresses()[0];
        assert_eq!(first.url(), format!("http://{address}"));
        let error = bind(vec![address]).err().unwrap();
        assert_eq!(error.to_string(), format!("{address} is in use by another process"));
        assert!(matches!(bind(Vec::new()), Err(BindError::NoAddress)));
    }

    #[tokio::test]
    async fn a_socket_that_is_not_wanted_any_more_gives_way() {
        let before = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let wider = SocketAddr::from(([0, 0, 0, 0], before.local_addr().unwrap().port()));
        let http = HttpConfig { listen: vec![wider], ..HttpConfig::default() };
        let bound = Bound::take_over(DoorsConfig { http, ..DoorsConfig::default() }, vec![before]).unwrap();
        assert_eq!(bound.addresses(), [wider]);
    }

    #[tokio::test]
    async fn every_address_can_accept() {
        let listen = vec!["127.0.0.1:0".parse().unwrap(); 2];
        let with = |max| {
            let http = HttpConfig { listen: listen.clone(), max_connections: max, ..HttpConfig::default() };
            DoorsConfig { http, ..DoorsConfig::default() }
        };
        let error = Bound::bind(with(2.try_into().unwrap())).err().unwrap();
        assert!(matches!(error, BindError::TooFewConnections { max: 2, addresses: 2 }), "{error}");
        assert!(Bound::bind(with(3.try_into().unwrap())).is_ok());
    }
}
