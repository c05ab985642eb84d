//! Makes every outgoing connection of this crate, and therefore of the node: resolves the name, checks the addresses,
//! connects and performs the TLS handshake, directly or through a proxy.
//!
//! Invariant: only a checked address is connected to. The name is not resolved again after the check.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use http::HeaderValue;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    HttpError, Resolver,
    net::{
        destinations::{Destinations, NamedBy},
        origin::UrlOrigin,
        proxy::{Proxies, Proxy},
        tunnel,
    },
};

/// Delay before the next address is tried in parallel (RFC 8305, "Connection Attempt Delay").
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Time limit for resolving a host name when a proxy makes the connection. This node resolves the name only to check
/// that the address is allowed. The limit is short, because in some networks only the proxy can resolve names.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    /// A connection to a proxy, or a tunnel through it.
    Proxied(Box<dyn Io>),
    ProxiedTls(Box<TlsStream<Box<dyn Io>>>),
}

/// A connection to a proxy, with or without TLS.
pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// The other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemoteEnd {
    Direct(SocketAddr),
    /// The connection goes through a proxy. The value says who named the destination host. Stricter checks apply if
    /// that was not the operator.
    Proxied(NamedBy),
}

pub(crate) struct Connector {
    /// Time limit for resolving, connecting and the handshake together.
    pub(crate) timeout: Duration,
    pub(crate) destinations: Destinations,
    pub(crate) resolver: Resolver,
    pub(crate) proxies: Proxies,
    /// The TLS configuration for connections to proxies.
    pub(crate) proxy_tls: Arc<ClientConfig>,
    pub(crate) user_agent: HeaderValue,
}

impl RemoteEnd {
    /// Returns whether the server runs on this machine. Only such a server may redirect this node to a loopback
    /// address.
    pub(crate) fn is_loopback(self) -> bool {
        matches!(self, Self::Direct(address) if address.ip().to_canonical().is_loopback())
    }
}

impl Connector {
    /// Opens a connection to `origin`, if the destination rules allow it. Cancel safe.
    pub(crate) async fn connect(
        &self,
        origin: &UrlOrigin,
        tls: &Arc<ClientConfig>,
        named_by: NamedBy,
    ) -> Result<(Stream, RemoteEnd), HttpError> {
        let blocked = |reason| HttpError::Blocked { target: origin.to_string().into(), reason };
        self.destinations.may_connect().map_err(blocked)?;
        let connected = timeout(self.timeout, async {
            match self.proxy(origin, named_by) {
                None => self.connect_direct(origin, tls, named_by).await,
                Some(proxy) => self.connect_via_proxy(proxy, origin, tls, named_by).await,
            }
        });
        connected.await.unwrap_or_else(|_| Err(HttpError::ConnectTimeout { target: origin.to_string().into() }))
    }

    /// Returns the proxy for a request, or `None` for a direct connection.
    pub(crate) fn proxy(&self, origin: &UrlOrigin, named_by: NamedBy) -> Option<&Arc<Proxy>> {
        self.proxies.of(origin).filter(|_| named_by != NamedBy::CredentialSource)
    }

    /// Returns whether an existing connection may be reused for a request to `origin`.
    ///
    /// This prevents reuse from bypassing the address rules, which depend on who chose the destination (`named_by`).
    /// For example, a private address is allowed if the operator configured it. The same address can be forbidden as
    /// the target of an upstream's redirect.
    pub(crate) fn permits(&self, named_by: NamedBy, origin: &UrlOrigin, peer: RemoteEnd) -> bool {
        match peer {
            RemoteEnd::Direct(address) => self.destinations.check_address(named_by, origin, address).is_ok(),
            RemoteEnd::Proxied(checked) => checked == named_by,
        }
    }

    async fn connect_direct(
        &self,
        origin: &UrlOrigin,
        tls: &Arc<ClientConfig>,
        named_by: NamedBy,
    ) -> Result<(Stream, RemoteEnd), HttpError> {
        let (tcp, address) = self.dial(origin, named_by).await?;
        let stream = match origin.https {
            false => Stream::Plain(tcp),
            true => Stream::Tls(Box::new(handshake(origin, tls, tcp).await?)),
        };
        Ok((stream, RemoteEnd::Direct(address)))
    }

    async fn connect_via_proxy(
        &self,
        proxy: &Proxy,
        origin: &UrlOrigin,
        tls: &Arc<ClientConfig>,
        named_by: NamedBy,
    ) -> Result<(Stream, RemoteEnd), HttpError> {
        self.check_proxied_destination(origin, named_by).await?;
        let (tcp, _) = self.dial(&proxy.origin, NamedBy::Operator).await?;
        let mut stream: Box<dyn Io> = match proxy.origin.https {
            false => Box::new(tcp),
            true => Box::new(handshake(&proxy.origin, &self.proxy_tls, tcp).await?),
        };
        let stream = match origin.https {
            // Plain HTTP needs no tunnel: each request sends its full URL to the proxy.
            false => Stream::Proxied(stream),
            true => {
                tunnel::open(&mut stream, proxy, origin, &self.user_agent).await?;
                Stream::ProxiedTls(Box::new(handshake(origin, tls, stream).await?))
            }
        };
        Ok((stream, RemoteEnd::Proxied(named_by)))
    }

    /// Checks that a destination may be contacted through a proxy.
    ///
    /// The proxy does not report which address it connects to. So this node resolves the host name too, and requires
    /// all its addresses to be allowed. Host names that the operator configured are not checked.
    ///
    /// If the name cannot be resolved here, the check passes and only the proxy's own rules apply.
    async fn check_proxied_destination(&self, origin: &UrlOrigin, named_by: NamedBy) -> Result<(), HttpError> {
        let addresses = match (origin.address(), named_by) {
            (Some(address), _) => vec![SocketAddr::new(address, origin.port)],
            (None, NamedBy::Operator | NamedBy::CredentialSource) => return Ok(()),
            (None, NamedBy::Upstream { .. } | NamedBy::Caller) => {
                let found = timeout(PROXIED_LOOKUP_TIMEOUT, self.resolver.resolve(&origin.host, origin.port)).await;
                found.ok().and_then(Result::ok).unwrap_or_default()
            }
        };
        let checked =
            addresses.into_iter().try_for_each(|address| self.destinations.check_address(named_by, origin, address));
        checked.map_err(|reason| HttpError::Blocked { target: origin.to_string().into(), reason })
    }

    /// Connects to one of the allowed addresses of `origin`.
    async fn dial(&self, origin: &UrlOrigin, named_by: NamedBy) -> Result<(TcpStream, SocketAddr), HttpError> {
        let target: Arc<str> = origin.to_string().into();
        let mut addresses = self.resolve(origin, &target).await?;
        let mut refused = None;
        addresses.retain(|address| match self.destinations.check_address(named_by, origin, *address) {
            Ok(()) => true,
            Err(reason) => {
                refused = refused.or(Some(reason));
                false
            }
        });
        if let (Some(reason), true) = (refused, addresses.is_empty()) {
            return Err(HttpError::Blocked { target, reason });
        }
        let failed = |error| HttpError::Connect { target: target.clone(), source: Arc::new(error) };
        let tcp = dial(interleave_families(addresses)).await.map_err(failed)?;
        tcp.set_nodelay(true).map_err(failed)?;
        let peer = tcp.peer_addr().map_err(failed)?;
        Ok((tcp, peer))
    }

    async fn resolve(&self, origin: &UrlOrigin, target: &Arc<str>) -> Result<Vec<SocketAddr>, HttpError> {
        if let Some(address) = origin.address() {
            return Ok(vec![SocketAddr::new(address, origin.port)]);
        }
        let found = self.resolver.resolve(&origin.host, origin.port).await;
        found.map_err(|error| HttpError::Resolve { target: target.clone(), source: Arc::new(error) })
    }
}

async fn handshake<S: Io>(origin: &UrlOrigin, tls: &Arc<ClientConfig>, stream: S) -> Result<TlsStream<S>, HttpError> {
    let failed = |error| HttpError::Tls { target: origin.to_string().into(), source: Arc::new(error) };
    let name = ServerName::try_from(origin.host.to_string()).map_err(|error| failed(io::Error::other(error)))?;
    TlsConnector::from(tls.clone()).connect(name, stream).await.map_err(failed)
}

/// Reorders the addresses so that IPv4 and IPv6 alternate, keeping the first address first. If one of the two does not
/// work, the second connection attempt already uses the other.
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let v6_first = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|address| address.is_ipv6() == v6_first);
    let (mut first, mut second) = (first.into_iter(), second.into_iter());
    let mut interleaved = Vec::new();
    loop {
        match (first.next(), second.next()) {
            (None, None) => return interleaved,
            (a, b) => interleaved.extend(a.into_iter().chain(b)),
        }
    }
}

/// Tries `addresses` in order, and returns the first connection that succeeds.
///
/// Attempts can overlap. The next one starts after `ATTEMPT_DELAY`, or as soon as an earlier one fails.
#[expect(clippy::disallowed_methods, reason = "this is the connector")]
async fn dial(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    #[cfg(any(test, feature = "test-support"))]
    super::confinement::check(&addresses)?;
    let mut rest = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.extend(rest.next().map(TcpStream::connect));
        tokio::select! {
            done = attempts.next() => match done {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) if attempts.is_empty() && rest.len() == 0 => return Err(error),
                Some(Err(_)) => {}
                None => return Err(io::Error::other("no address to connect to")),
            },
            () = sleep(ATTEMPT_DELAY), if rest.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_and_ipv6_addresses_are_interleaved() {
        let addresses = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<SocketAddr>>();
        assert_eq!(
            interleave_families(addresses(&["[::1]:1", "[::2]:1", "[::3]:1", "1.1.1.1:1"])),
            addresses(&["[::1]:1", "1.1.1.1:1", "[::2]:1", "[::3]:1"])
        );
        assert_eq!(interleave_families(Vec::new()), []);
    }

    #[tokio::test]
    async fn a_refused_address_does_not_hide_a_good_one() {
        let good = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Bind the port without listening: connections are refused, and no other process can take the port.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let bad = closed.local_addr().unwrap();
        let good = good.local_addr().unwrap();
        assert_eq!(dial(vec![bad, good]).await.unwrap().peer_addr().unwrap(), good);
        assert!(dial(vec![bad, bad]).await.is_err());
        assert!(dial(Vec::new()).await.is_err());
    }
}
