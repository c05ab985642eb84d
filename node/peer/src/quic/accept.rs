//! Accepts incoming connections, from the first datagram to an admitted peer whose requests are served.

use std::{net::IpAddr, sync::Arc, time::Duration};

use quinn::{Connection, Endpoint, Incoming, VarInt, crypto::rustls::HandshakeData};
use tokio::{task::JoinSet, time::timeout};
use tracing::Instrument;

use super::{
    gate::{HalfOpen, Verdict},
    greet::Ungreeted,
    serve,
    shared::Shared,
};
use crate::{
    Refusal, enrol,
    identity::{JOIN_ALPN, Proof},
};

/// The timeout for the handshake, and again for admission and greeting. Admission may wait 2 s for a read barrier.
const GREETED: Duration = Duration::from_secs(6);
const ENROLMENT_WINDOW: u32 = 128 << 10;

/// Accepts connections until the endpoint is closed.
pub(super) async fn run(shared: Arc<Shared>, endpoint: Endpoint) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => begin(&shared, &mut connections, incoming),
                None => return,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

fn begin(shared: &Arc<Shared>, connections: &mut JoinSet<()>, incoming: Incoming) {
    let from = incoming.remote_address().ip().to_canonical();
    match shared.gate.judge(from, incoming.remote_address_validated()) {
        Verdict::Begin(half_open) => {
            let shared = shared.clone();
            let span = tracing::debug_span!("peer", address = %from);
            connections.spawn(async move { meet(&shared, incoming, half_open).await }.instrument(span));
        }
        Verdict::Prove => {
            shared.metrics.proofs.inc();
            // This fails if the client was already sent a retry. It will then try again by itself.
            drop(incoming.retry());
        }
        Verdict::Refuse => {
            shared.metrics.refusals.count(Refusal::Crowded);
            shared.logged.refused(from, Refusal::Crowded, "its handshake was not started");
            incoming.refuse();
        }
    }
}

async fn meet(shared: &Arc<Shared>, incoming: Incoming, half_open: HalfOpen) {
    let from = incoming.remote_address().ip().to_canonical();
    let Ok(connecting) = incoming.accept() else { return };
    let connection = match timeout(GREETED, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return shared.logged.failed(from, &error),
        Err(_) => return refused(shared, from, Refusal::Silent),
    };
    if is_enrolment(&connection) {
        drop(half_open);
        // The window is large enough for the longest request in one flight.
        connection.set_receive_window(VarInt::from_u32(ENROLMENT_WINDOW));
        let answered = match shared.proven(&connection) {
            Ok(proven) => enrol::answer(&shared.doorman, shared.enrol.get(), &connection, proven).await,
            Err(refusal) => Err(refusal),
        };
        if let Err(refusal) = answered {
            drop(shared.turn_away(&connection, refusal));
        }
        return;
    }
    let met = timeout(GREETED, greeted(shared, &connection)).await;
    drop(half_open);
    match met {
        Ok(Ok((proof, met))) => {
            shared.gate.met(from);
            serve::serve(shared.clone(), connection, proof, met).await;
        }
        Ok(Err(Ungreeted::Refused(refusal))) => drop(shared.turn_away(&connection, refusal)),
        Ok(Err(Ungreeted::Gone(error))) => tracing::debug!(address = %from, %error, "a node disconnected before the greeting was complete"),
        Err(_) => drop(shared.turn_away(&connection, Refusal::Silent)),
    }
}

fn refused(shared: &Shared, from: IpAddr, refusal: Refusal) {
    shared.metrics.refusals.count(refusal);
    shared.logged.refused(from, refusal, "its handshake did not finish in time");
}

fn is_enrolment(connection: &Connection) -> bool {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.and_then(|data| data.protocol).is_some_and(|protocol| protocol == JOIN_ALPN)
}

async fn greeted(shared: &Shared, connection: &Connection) -> Result<(Proof, serve::Met), Ungreeted> {
    let Some(context) = shared.context.get() else { return Err(Ungreeted::Refused(Refusal::Unknown)) };
    let proof = shared.admit(connection).await.map_err(Ungreeted::Refused)?;
    if proof.node == shared.credentials().identity.node {
        return Err(Ungreeted::Refused(Refusal::WrongNode));
    }
    let hello = shared.be_greeted(connection, context, &proof).await?;
    let met = serve::Met { node: proof.node, boot: hello.boot, class: hello.class.into() };
    Ok((proof, met))
}
