//! Dials a node by its id, and returns a connection that both sides have admitted and greeted.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use flotilla_base::{BootId, NodeId};
use quinn::{Connection, ConnectionError, Endpoint};
use tokio::{net::lookup_host, time::timeout};

use super::{
    greet::Ungreeted,
    link::Unlinked,
    shared::{Context, Shared},
};
use crate::{Class, Refusal, identity::Proof};

const RESOLVE: Duration = Duration::from_secs(2);
/// The timeout for the handshake and greeting, per address.
const ATTEMPT: Duration = Duration::from_secs(3);
/// Maximum number of addresses that are tried for one node.
const ADDRESSES: usize = 8;
/// An open connection, with the peer's boot id and verified certificate.
pub(super) type Linked = (Connection, BootId, Proof);

/// A placeholder TLS server name. Nodes are identified by the URI in their certificate instead.
pub(crate) const SERVER_NAME: &str = "node.flotilla.invalid";

impl Unlinked {
    fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), refusal: None }
    }

    fn refused(reason: String, refusal: Refusal) -> Self {
        Self { reason, refusal: Some(refusal) }
    }
}

/// Connects to `node`, trying the addresses in its record in order.
pub(super) async fn dial(shared: &Shared, node: NodeId, class: Class) -> Result<Linked, Unlinked> {
    let context = shared.context.get().ok_or_else(|| Unlinked::new("this node is still starting"))?;
    if node == shared.credentials().identity.node {
        return Err(Unlinked::new("it is this node itself"));
    }
    let known = context.directory.lookup(node).ok_or_else(|| Unlinked::new("it is not a member of the cluster"))?;
    if let Some(gone) = known.gone {
        let refusal = Refusal::from(gone);
        return Err(Unlinked::refused(refusal.to_string(), refusal));
    }
    let mut last = Unlinked::new("its record has no address");
    let mut tried = 0;
    for name in &known.addresses {
        let resolved = match timeout(RESOLVE, lookup_host(name)).await {
            Ok(Ok(resolved)) => resolved,
            Ok(Err(error)) => {
                last = Unlinked::new(format!("cannot resolve {name}: {error}"));
                continue;
            }
            Err(_) => {
                last = Unlinked::new(format!("cannot resolve {name} in time"));
                continue;
            }
        };
        for address in resolved {
            if tried == ADDRESSES {
                return Err(last);
            }
            tried += 1;
            let attempt = timeout(ATTEMPT, attempt(shared, context, node, class, address));
            match attempt.await {
                Ok(Ok(linked)) => return Ok(linked),
                Ok(Err(unlinked)) => last = unlinked,
                Err(_) => last = Unlinked::new(format!("{address} does not answer")),
            }
        }
    }
    Err(last)
}

async fn attempt(
    shared: &Shared,
    context: &Context,
    node: NodeId,
    class: Class,
    address: SocketAddr,
) -> Result<Linked, Unlinked> {
    let endpoint = endpoint(&shared.endpoints, address)
        .ok_or_else(|| Unlinked::new(format!("this node has no listen address that can reach {address}")))?;
    let config = shared.credentials().client(class);
    let connecting = endpoint
        .connect_with(config, address, SERVER_NAME)
        .map_err(|error| Unlinked::new(format!("cannot dial {address}: {error}")))?;
    // A close during the handshake is unauthenticated, so it is not treated as a refusal. Anyone who sees the first
    // packet could have sent it.
    let connection = connecting.await.map_err(|error| Unlinked::new(format!("{address}: {error}")))?;
    let proof = match shared.admit(&connection).await {
        Ok(proof) if proof.node == node => proof,
        Ok(_) => return Err(shared.turn_away(&connection, Refusal::WrongNode)),
        Err(refusal) => return Err(shared.turn_away(&connection, refusal)),
    };
    match shared.greet(&connection, context, &proof, class).await {
        Ok(theirs) => {
            shared.gate.met(address.ip());
            Ok((connection, theirs.boot, proof))
        }
        Err(Ungreeted::Refused(refusal)) => Err(shared.turn_away(&connection, refusal)),
        Err(Ungreeted::Gone(error)) => Err(shared.not_connected(node, address, &error)),
    }
}

/// Returns the first endpoint whose address family can reach `to`.
pub(super) fn endpoint(endpoints: &[Endpoint], to: SocketAddr) -> Option<&Endpoint> {
    endpoints.iter().find(|endpoint| {
        let own = endpoint.local_addr();
        own.is_ok_and(|own| own.is_ipv4() == to.is_ipv4() || own.ip() == IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED))
    })
}

impl Shared {
    /// Refuses a connection: counts and logs the refusal, and closes the connection with its code.
    pub(super) fn turn_away(&self, connection: &Connection, refusal: Refusal) -> Unlinked {
        self.metrics.refusals.count(refusal);
        self.logged.refused(connection.remote_address().ip().to_canonical(), refusal, &refusal.to_string());
        connection.close(refusal.code(), refusal.to_string().as_bytes());
        Unlinked::refused(format!("{} is refused: {refusal}", connection.remote_address()), refusal)
    }

    fn not_connected(&self, node: NodeId, address: SocketAddr, error: &ConnectionError) -> Unlinked {
        match self.told(node, address.ip(), error) {
            Some(refusal) => Unlinked::refused(format!("{address} refuses this node: {refusal}"), refusal),
            None => Unlinked::new(format!("{address}: {error}")),
        }
    }

    /// Returns the refusal with which an authenticated member closed the connection, if any. The refusal is also logged
    /// and passed to the `Greeting`.
    pub(super) fn told(&self, by: NodeId, address: IpAddr, error: &ConnectionError) -> Option<Refusal> {
        let ConnectionError::ApplicationClosed(close) = error else { return None };
        let refusal = Refusal::of_code(close.error_code)?;
        self.logged.refused_by(address, refusal);
        if let Some(context) = self.context.get() {
            context.greeting.refused(by, refusal);
        }
        Some(refusal)
    }
}
