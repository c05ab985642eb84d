//! Dials a node by its id. A connection is returned once both sides have checked each other's membership and exchanged
//! their opening messages (greetings).

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use flotilla_base::{BootId, NodeId};
use quinn::{Connection, ConnectionError, Endpoint};
use tokio::{net::lookup_host, time::timeout};

use super::{
    greet::GreetingError,
    link::DialError,
    shared::{ClusterContext, QuicShared},
};
use crate::{Class, Departure, PeerRefusal, identity::VerifiedCertificate};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the handshake and greeting, per address.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of addresses that are tried for one node.
const MAX_ADDRESSES: usize = 8;
/// An open connection, with the peer's verified certificate and its boot id, which changes when the peer restarts.
pub(super) type DialedConnection = (Connection, BootId, VerifiedCertificate);

/// A placeholder TLS server name. Nodes are identified by the URI in their certificate instead.
pub(crate) const SERVER_NAME: &str = "node.flotilla.invalid";

impl DialError {
    fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), refusal: None }
    }

    fn refused(reason: String, refusal: PeerRefusal) -> Self {
        Self { reason, refusal: Some(refusal) }
    }
}

/// Connects to `node`, trying the addresses in its record in order.
pub(super) async fn dial(shared: &QuicShared, node: NodeId, class: Class) -> Result<DialedConnection, DialError> {
    let context = shared.context.get().ok_or_else(|| DialError::new("this node is still starting"))?;
    if node == shared.credentials().identity.node {
        return Err(DialError::new("it is this node itself"));
    }
    let known = context.directory.lookup(node).ok_or_else(|| DialError::new("it is not a member of the cluster"))?;
    let is_by_key = class == Class::ByKey;
    // A machine with another id answers this node's pings with a refusal. Dialling a silent one would only waste time.
    if is_by_key && known.gone.is_none() && !shared.link(node, Class::Control).was_refused() {
        return Err(DialError::new("no machine at its address has refused its id"));
    }
    if let Some(gone) = known.gone.filter(|gone| !(is_by_key && *gone == Departure::Lost)) {
        let refusal = PeerRefusal::from(gone);
        return Err(DialError::refused(refusal.to_string(), refusal));
    }
    let mut last = DialError::new("its record has no address");
    let mut tried = 0;
    for name in &known.addresses {
        let resolved = match timeout(RESOLVE_TIMEOUT, lookup_host(name)).await {
            Ok(Ok(resolved)) => resolved,
            Ok(Err(error)) => {
                last = DialError::new(format!("cannot resolve {name}: {error}"));
                continue;
            }
            Err(_) => {
                last = DialError::new(format!("cannot resolve {name} in time"));
                continue;
            }
        };
        for address in resolved {
            if tried == MAX_ADDRESSES {
                return Err(last);
            }
            tried += 1;
            let attempt = timeout(ATTEMPT_TIMEOUT, attempt(shared, context, node, class, address));
            match attempt.await {
                Ok(Ok(dialed)) => return Ok(dialed),
                Ok(Err(dial_error)) => last = dial_error,
                Err(_) => last = DialError::new(format!("{address} does not answer")),
            }
        }
    }
    Err(last)
}

async fn attempt(
    shared: &QuicShared,
    context: &ClusterContext,
    node: NodeId,
    class: Class,
    address: SocketAddr,
) -> Result<DialedConnection, DialError> {
    let endpoint = endpoint_for(&shared.endpoints, address)
        .ok_or_else(|| DialError::new(format!("this node has no listen address that can reach {address}")))?;
    let config = shared.client_config(class, address);
    let connecting = endpoint
        .connect_with(config, address, SERVER_NAME)
        .map_err(|error| DialError::new(format!("cannot dial {address}: {error}")))?;
    // If the connection is closed during the handshake, do not conclude that the peer refused this node. Anyone who saw
    // the first packet could have forged the close message.
    let connection = connecting.await.map_err(|error| DialError::new(format!("{address}: {error}")))?;
    let is_wanted = |proof: &VerifiedCertificate| match class {
        Class::ByKey => context.directory.lookup(node).is_some_and(|known| known.spki == proof.spki),
        _ => proof.node == node,
    };
    let proof = match shared.admit(&connection).await {
        Ok(proof) if is_wanted(&proof) => proof,
        Ok(_) => return Err(shared.refuse_connection(&connection, PeerRefusal::WrongNode)),
        Err(refusal) => return Err(shared.refuse_connection(&connection, refusal)),
    };
    match shared.greet(&connection, context, &proof, class).await {
        Ok(theirs) => {
            shared.handshake_limiter.record_member(address.ip());
            Ok((connection, theirs.boot, proof))
        }
        Err(GreetingError::Refused(refusal)) => Err(shared.refuse_connection(&connection, refusal)),
        Err(GreetingError::Closed(error)) => Err(shared.dial_error_from_close(node, address, &error)),
    }
}

/// Returns the first endpoint whose address family can reach `to`.
pub(super) fn endpoint_for(endpoints: &[Endpoint], to: SocketAddr) -> Option<&Endpoint> {
    endpoints.iter().find(|endpoint_for| {
        let own = endpoint_for.local_addr();
        own.is_ok_and(|own| own.is_ipv4() == to.is_ipv4() || own.ip() == IpAddr::V6(std::net::Ipv6Addr::UNSPECIFIED))
    })
}

impl QuicShared {
    /// Refuses a connection: counts and logs the refusal, and closes the connection with its code.
    pub(super) fn refuse_connection(&self, connection: &Connection, refusal: PeerRefusal) -> DialError {
        self.metrics.refusals.count(refusal);
        self.refusal_log.refused(connection.remote_address().ip().to_canonical(), refusal, &refusal.to_string());
        connection.close(refusal.code(), refusal.to_string().as_bytes());
        DialError::refused(format!("{} is refused: {refusal}", connection.remote_address()), refusal)
    }

    fn dial_error_from_close(&self, node: NodeId, address: SocketAddr, error: &ConnectionError) -> DialError {
        match self.handle_close_reason(node, address.ip(), error) {
            Some(refusal) => DialError::refused(format!("{address} refuses this node: {refusal}"), refusal),
            None => DialError::new(format!("{address}: {error}")),
        }
    }

    /// Checks whether `error` means that the node `by` has refused this node. If so, logs the refusal, passes it to
    /// `Greeting::refused`, and returns it.
    pub(super) fn handle_close_reason(
        &self,
        by: NodeId,
        address: IpAddr,
        error: &ConnectionError,
    ) -> Option<PeerRefusal> {
        let ConnectionError::ApplicationClosed(close) = error else { return None };
        let refusal = PeerRefusal::from_code(close.error_code)?;
        self.refusal_log.refused_by(address, refusal);
        if let Some(context) = self.context.get() {
            context.greeting.refused(by, refusal);
        }
        Some(refusal)
    }
}
