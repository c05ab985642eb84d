//! Accepts incoming QUIC connections. Completes the handshake, checks that the peer may connect, and then serves its
//! requests.

use std::{net::IpAddr, sync::Arc, time::Duration};

use quinn::{Connection, Endpoint, Incoming, VarInt};
use tokio::{task::JoinSet, time::timeout};
use tracing::Instrument;

use super::{
    admission::{is_by_key, speaks},
    greet::GreetingError,
    handshake_limiter::{HalfOpen, HandshakeDecision},
    serve,
    shared::QuicShared,
};
use crate::{
    Class, PeerRefusal, enrol,
    identity::{JOIN_ALPN, VerifiedCertificate},
};

/// The timeout for each of the two steps of accepting a connection:
/// 1. The TLS handshake.
/// 2. Checking that the peer is a member, and exchanging opening messages. This can include up to 2 s of catching up
///    with the Raft log.
const SETUP_TIMEOUT: Duration = Duration::from_secs(6);
const ENROLMENT_WINDOW: u32 = 128 << 10;

/// Accepts connections until the endpoint is closed.
pub(super) async fn run(shared: Arc<QuicShared>, endpoint: Endpoint) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => on_incoming(&shared, &mut connections, incoming),
                None => return,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

fn on_incoming(shared: &Arc<QuicShared>, connections: &mut JoinSet<()>, incoming: Incoming) {
    let from = incoming.remote_address().ip().to_canonical();
    match shared.handshake_limiter.check(from, incoming.remote_address_validated()) {
        HandshakeDecision::Accept(half_open) => {
            let shared = shared.clone();
            let span = tracing::debug_span!("peer", address = %from);
            connections.spawn(async move { handle_connection(&shared, incoming, half_open).await }.instrument(span));
        }
        HandshakeDecision::Retry => {
            shared.metrics.address_retries.inc();
            // Sending a QUIC Retry fails if this client already got one. Ignore that, because the client will try again
            // by itself.
            drop(incoming.retry());
        }
        HandshakeDecision::Refuse => {
            shared.metrics.refusals.count(PeerRefusal::Crowded);
            shared.refusal_log.refused(from, PeerRefusal::Crowded, "its handshake was not started");
            incoming.refuse();
        }
    }
}

async fn handle_connection(shared: &Arc<QuicShared>, incoming: Incoming, half_open: HalfOpen) {
    let from = incoming.remote_address().ip().to_canonical();
    let config = shared.server_config(incoming.remote_address());
    let Ok(connecting) = incoming.accept_with(config) else { return };
    let connection = match timeout(SETUP_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return shared.refusal_log.handshake_failed(from, &error),
        Err(_) => return record_refusal(shared, from, PeerRefusal::Silent),
    };
    if speaks(&connection, JOIN_ALPN) {
        drop(half_open);
        // Raise the receive window so that the client can send the largest request without waiting.
        connection.set_receive_window(VarInt::from_u32(ENROLMENT_WINDOW));
        let answered = match shared.identify_for_enrolment(&connection) {
            Ok(proven) => enrol::answer(&shared.join_limiter, shared.enrol.get(), &connection, proven).await,
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = answered {
            drop(shared.refuse_connection(&connection, refusal));
        }
        return;
    }
    let admitted = timeout(SETUP_TIMEOUT, admit_and_greet(shared, &connection)).await;
    drop(half_open);
    match admitted {
        Ok(Ok((proof, admitted))) => {
            shared.handshake_limiter.record_member(from);
            serve::serve(shared.clone(), connection, proof, admitted).await;
        }
        Ok(Err(GreetingError::Refused(refusal))) => drop(shared.refuse_connection(&connection, refusal)),
        Ok(Err(GreetingError::Closed(error))) => {
            tracing::debug!(address = %from, %error, "a node disconnected before the greeting was complete");
        }
        Err(_) => drop(shared.refuse_connection(&connection, PeerRefusal::Silent)),
    }
}

fn record_refusal(shared: &QuicShared, from: IpAddr, refusal: PeerRefusal) {
    shared.metrics.refusals.count(refusal);
    shared.refusal_log.refused(from, refusal, "its handshake did not finish in time");
}

async fn admit_and_greet(
    shared: &QuicShared,
    connection: &Connection,
) -> Result<(VerifiedCertificate, serve::AdmittedPeer), GreetingError> {
    let Some(context) = shared.context.get() else { return Err(GreetingError::Refused(PeerRefusal::Unknown)) };
    let proof = shared.admit(connection).await.map_err(GreetingError::Refused)?;
    if proof.node == shared.credentials().identity.node {
        return Err(GreetingError::Refused(PeerRefusal::WrongNode));
    }
    let hello = shared.accept_greeting(connection, context, &proof).await?;
    let class = if is_by_key(connection) { Class::ByKey } else { hello.class.into() };
    let admitted = serve::AdmittedPeer { node: proof.node, boot: hello.boot, class };
    Ok((proof, admitted))
}
