use std::{
    collections::BTreeMap,
    io,
    net::{self, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::Arc,
};

use flotilla_admin::Authorities;
use flotilla_runtime::Host;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UnixListener};
use tokio_rustls::TlsAcceptor;

use super::{
    BindError, HttpConfig, ListenerKind, ListenersConfig, PublicUrl,
    public_url::parse_public_url,
    reloadable::ReloadableSettings,
    socket,
    tls::{Certificates, issuer::CertificateIssuer},
};

/// Length of the kernel's accept queue. Large enough that a fleet restarting at once sees no refused connections.
const BACKLOG: i32 = 1024;

/// The HTTP listeners during startup: their configuration is validated and their sockets are bound, but they do not
/// accept connections yet.
pub struct BoundListeners {
    pub(super) config: HttpConfig,
    pub(super) settings: ReloadableSettings,
    pub(super) tls: Option<(Arc<Certificates>, TlsAcceptor)>,
    /// Issues this node's TLS certificate if `http.tls` is `"internal"`. `None` until the cluster exists.
    pub(super) issuer: Option<CertificateIssuer>,
    pub(super) listeners: Vec<BoundListener>,
    pub(super) socket: Option<UnixListener>,
}

/// One bound TCP listener.
pub(super) struct BoundListener {
    pub(super) listener: TcpListener,
    pub(super) address: SocketAddr,
    pub(super) listener_kind: ListenerKind,
}

impl ListenersConfig {
    /// Makes the checks of [`BoundListeners::bind`] that need no file and no port.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    pub fn check(&self) -> Result<(), BindError> {
        self.checked_settings().map(drop)
    }

    fn checked_settings(&self) -> Result<ReloadableSettings, BindError> {
        let (max, addresses) = (self.http.max_connections(), self.http.listen.len() + self.mirror.listen.len());
        if max <= addresses {
            return Err(BindError::TooFewConnections { max, addresses });
        }
        if self.http.listen.is_empty() {
            return Err(BindError::NoAddress);
        }
        Ok(ReloadableSettings::new(self)?)
    }
}

impl BoundListeners {
    /// Binds all configured addresses. If one of them fails, none stays bound.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or an address cannot be bound.
    pub fn bind(config: ListenersConfig) -> Result<Self, BindError> {
        Self::take_over(config, Vec::new())
    }

    /// Like [`Self::bind`], but reuses the listening `sockets` of an earlier server, so that clients that are waiting
    /// to connect are not dropped. The sockets come from [`Server::hand_over`](crate::Server::hand_over). Those whose
    /// addresses are no longer configured are closed.
    ///
    /// # Errors
    /// Same as [`Self::bind`].
    pub fn take_over(config: ListenersConfig, sockets: Vec<net::TcpListener>) -> Result<Self, BindError> {
        let settings = config.checked_settings()?;
        let ListenersConfig { http: config, mirror, admin } = config;
        let tls = config.tls.as_ref().map(Certificates::read).transpose()?;
        let wanted = config.listen.iter().map(|address| (address, ListenerKind::Registry));
        let wanted = wanted.chain(mirror.listen.iter().map(|address| (address, ListenerKind::Mirror)));
        let wanted = wanted.chain(admin.listen.iter().map(|address| (address, ListenerKind::Admin)));
        let sockets = sockets.into_iter().filter_map(|socket| Some((socket.local_addr().ok()?, socket)));
        // Close the sockets that are no longer configured before binding new ones. An old socket may hold a port that
        // is now needed on another address.
        let mut sockets: BTreeMap<_, _> = sockets.filter(|(at, _)| wanted.clone().any(|(one, _)| one == at)).collect();
        let mut listeners = Vec::new();
        for (&address, listener_kind) in wanted {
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
            listeners.push(BoundListener { listener, address, listener_kind });
        }
        Ok(Self { config, settings, tls, issuer: None, listeners, socket: None })
    }

    /// Starts issuing this node's own TLS certificate, if `http.tls` is `"internal"`.
    ///
    /// Returns even if no certificate can be issued yet, and keeps trying in the background. That happens if the
    /// cluster's certificate authority for HTTPS must first be created, and there is no leader to do so.
    pub(crate) async fn with_internal_certificate(mut self, authorities: &Authorities, host: &Host) -> Self {
        if let Some((certificates, _)) = &self.tls
            && certificates.are_issued()
        {
            self.issuer = Some(
                CertificateIssuer::start(certificates.clone(), authorities.clone(), host.clone(), &self.settings.names)
                    .await,
            );
        }
        self
    }

    /// Adds a listener on the Unix socket at `path`, which should be in a folder that is private to this node. A
    /// failure is only logged, because the node can serve without the socket.
    #[must_use]
    pub fn with_socket(self, path: &Path) -> Self {
        let listener = socket::listen(path).inspect_err(|error| {
            tracing::warn!(%error, path = %path.display(), "failed to create the socket for `flotilla admin`");
        });
        Self { socket: listener.ok(), ..self }
    }

    /// Returns the addresses of the registry listeners, with the ports actually assigned.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses_of(ListenerKind::Registry)
    }

    /// Returns the addresses of all TCP listeners.
    pub fn all_addresses(&self) -> Vec<SocketAddr> {
        self.listeners.iter().map(|one| one.address).collect()
    }

    pub(super) fn addresses_of(&self, listener_kind: ListenerKind) -> Vec<SocketAddr> {
        self.listeners.iter().filter(|one| one.listener_kind == listener_kind).map(|one| one.address).collect()
    }

    /// Returns the node's URL: `public_url` if it is set, or else the first registry address with its scheme.
    pub fn url(&self) -> String {
        let first = self.addresses().first().copied().unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 0)));
        self.settings.hosts.public_url(None, first, self.tls.is_some(), ListenerKind::Registry).to_string()
    }

    /// Returns the best address at which a browser can sign in. It is the first of `public_url`, `advertise` and the
    /// registry listeners that uses TLS or loopback, or else the first of them.
    pub fn browser_url(&self) -> Option<PublicUrl> {
        let configured = self.config.public_url.iter().chain(&self.config.advertise);
        let all = configured.filter_map(|url| parse_public_url(url).ok()).chain(self.bound_urls());
        all.min_by_key(|url| url.scheme != "https" && !url.is_loopback())
    }

    /// Returns the loopback address at which a forwarded port arrives, unless browsers can sign in at `public_url`.
    pub fn forwarded_url(&self) -> Option<PublicUrl> {
        let public = self.config.public_url.as_deref().and_then(|url| parse_public_url(url).ok());
        self.bound_urls().find(PublicUrl::is_loopback).filter(|_| public != self.browser_url())
    }

    /// Returns the URLs of the registry listeners. A listener on all addresses is named by the loopback address.
    fn bound_urls(&self) -> impl Iterator<Item = PublicUrl> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        self.addresses().into_iter().map(move |mut address| {
            if address.ip().is_unspecified() {
                address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
            }
            PublicUrl { scheme, authority: address.to_string() }
        })
    }
}

fn listen(address: SocketAddr) -> io::Result<net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // Listen on IPv6 only. On some machines, binding `[::]` would otherwise occupy the same port on `0.0.0.0` too.
        socket.set_only_v6(true)?;
    }
    // A restart must not wait for the previous process's connections to time out.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(listen: Vec<SocketAddr>) -> Result<BoundListeners, BindError> {
        let http = HttpConfig { listen, ..HttpConfig::default() };
        BoundListeners::bind(ListenersConfig { http, ..ListenersConfig::default() })
    }

    #[tokio::test]
    async fn the_error_for_a_busy_port_names_the_address() {
        let first = bind(vec!["127.0.0.1:0".parse().unwrap()]).unwrap();
        let address = first.addresses()[0];
        assert_eq!(first.url(), format!("http://{address}"));
        let error = bind(vec![address]).err().unwrap();
        assert_eq!(error.to_string(), format!("{address} is in use by another process"));
        assert!(matches!(bind(Vec::new()), Err(BindError::NoAddress)));
    }

    #[tokio::test]
    async fn an_unneeded_inherited_socket_is_closed_before_binding() {
        let before = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let wider = SocketAddr::from(([0, 0, 0, 0], before.local_addr().unwrap().port()));
        let http = HttpConfig { listen: vec![wider], ..HttpConfig::default() };
        let bound =
            BoundListeners::take_over(ListenersConfig { http, ..ListenersConfig::default() }, vec![before]).unwrap();
        assert_eq!(bound.addresses(), [wider]);
    }

    #[tokio::test]
    async fn max_connections_must_exceed_the_number_of_addresses() {
        let listen = vec!["127.0.0.1:0".parse().unwrap(); 2];
        let with = |max| {
            let http = HttpConfig { listen: listen.clone(), max_connections: max, ..HttpConfig::default() };
            ListenersConfig { http, ..ListenersConfig::default() }
        };
        let error = BoundListeners::bind(with(2.try_into().unwrap())).err().unwrap();
        assert!(matches!(error, BindError::TooFewConnections { max: 2, addresses: 2 }), "{error}");
        assert!(BoundListeners::bind(with(3.try_into().unwrap())).is_ok());
    }
}
