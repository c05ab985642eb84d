//! The real network between agents: one TCP connection with TLS for each exchange.

mod accept;
mod frames;
mod tls;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use flotilla_fleet::{Key, Partner};
use flotilla_runtime::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    time::Instant,
};
use tokio_rustls::TlsConnector;

use self::tls::Identity;
use crate::{Agent, Connection, Network, http::Endpoints};

pub(crate) struct Port {
    identity: Identity,
    /// The address for other agents. If it is unspecified, the route to the nodes decides.
    address: SocketAddr,
    endpoints: Arc<Endpoints>,
    /// The address that was last advertised.
    advertised: Mutex<IpAddr>,
}

impl Port {
    pub(crate) fn new(address: SocketAddr, endpoints: Arc<Endpoints>) -> Result<Self, rustls::Error> {
        Ok(Self { identity: Identity::generate()?, address, endpoints, advertised: Mutex::new(address.ip()) })
    }

    /// Serves other agents on `listener`, until the agent stops.
    pub(crate) fn serve(&self, listener: TcpListener, agent: &Arc<Agent>) {
        let accepting = accept::accept(listener, self.identity.server.clone().into(), agent.clone());
        agent.host.tasks.spawn("agents", accepting);
    }
}

/// Returns whether an agent at `own` may connect to `other`. Any machine can advertise any address, and must not be
/// able to point others at their own loopback services or at a cloud's metadata.
pub(crate) fn may_connect(own: IpAddr, other: IpAddr) -> bool {
    let is_local_link = match other.to_canonical() {
        IpAddr::V4(other) => other.is_link_local() || other.is_broadcast(),
        IpAddr::V6(other) => other.is_unicast_link_local(),
    };
    let other = other.to_canonical();
    !(is_local_link || other.is_unspecified() || other.is_multicast() || (other.is_loopback() && !own.is_loopback()))
}

impl Network for Port {
    fn identity(&self) -> BoxFuture<'_, (SocketAddr, Key)> {
        Box::pin(async {
            if self.address.ip().is_unspecified()
                && let Some(address) = self.endpoints.local_address().await
            {
                *self.advertised.lock() = address;
            }
            (SocketAddr::new(*self.advertised.lock(), self.address.port()), self.identity.fingerprint)
        })
    }

    #[expect(clippy::disallowed_methods, reason = "an agent has no egress rules, and `may_connect` checks the address")]
    fn connect(&self, partner: &Partner) -> BoxFuture<'static, io::Result<Connection>> {
        let (address, tls) = (partner.address, self.identity.client_for(partner.fingerprint));
        let is_allowed = may_connect(*self.advertised.lock(), address.ip());
        Box::pin(async move {
            if !is_allowed {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            let stream = TcpStream::connect(address).await?;
            let stream = frames::prepare(stream)?;
            let (tls, began) = (TlsConnector::from(tls.map_err(io::Error::other)?), Instant::now());
            let stream = tls.connect(address.ip().into(), stream).await?;
            Ok(frames::connection(stream, began.elapsed()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_cannot_point_at_local_services() {
        let may = |own: &str, other: &str| may_connect(own.parse().unwrap(), other.parse().unwrap());
        assert!(may("10.0.0.1", "10.0.0.2") && may("10.0.0.1", "fd00::2") && may("127.0.0.1", "127.0.0.1"));
        for other in ["127.0.0.1", "::1", "::ffff:127.0.0.1", "169.254.0.9", "fe80::1", "0.0.0.0", "224.0.0.1"] {
            assert!(!may("10.0.0.1", other), "{other}");
        }
    }
}
