//! Serves a peer's requests, with one task per stream, up to the connection's stream limit.

use std::{sync::Arc, time::Duration};

use flotilla_base::{BootId, NodeId};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::{task::JoinSet, time::timeout};
use tracing::Instrument;

use super::{
    body::{BodyError, Sending, receive},
    config::Budget,
    frame::{self, FrameError},
    shared::{Shared, lock},
};
use crate::{Class, Fault, FaultKind, Peer, Request, identity::Proof, metrics::Direction};

/// The close code for a connection that a newer one from the same peer and class has replaced.
pub(super) const REPLACED: VarInt = VarInt::from_u32(5);
/// The close code that asks a healthy peer to dial again.
pub(super) const AGAIN: VarInt = VarInt::from_u32(6);
/// How long to wait for the head of a request.
const HEAD: Duration = Duration::from_secs(10);

/// A peer that was admitted and greeted.
#[derive(Clone, Copy)]
pub(super) struct Met {
    pub(super) node: NodeId,
    pub(super) boot: BootId,
    pub(super) class: Class,
}

/// An incoming connection that is being served.
pub(super) struct Incoming {
    pub(super) connection: Connection,
    pub(super) proof: Proof,
}

/// Serves requests until the connection closes, which cancels any that are still running.
pub(super) async fn serve(shared: Arc<Shared>, connection: Connection, proof: Proof, met: Met) {
    let budget = Budget::of(met.class);
    connection.set_receive_window(VarInt::from_u32(budget.connection));
    connection.set_send_window(u64::from(budget.connection));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(budget.streams));
    let incoming = Arc::new(Incoming { connection: connection.clone(), proof });
    let before = lock(&shared.incoming).insert((met.node, met.class), incoming.clone());
    if let Some(before) = before {
        before.connection.close(REPLACED, b"a newer connection took its place");
    }
    for class in Class::ALL {
        shared.link(met.node, class).peer_started(met.boot);
    }
    let open = shared.metrics.connections(met.class, Direction::In);
    open.inc();
    let mut streams = JoinSet::new();
    let ended = loop {
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    let span = tracing::debug_span!("exchange", peer = %met.node);
                    let (shared, from) = (shared.clone(), incoming.clone());
                    streams.spawn(async move { answer(&shared, &from, met, send, recv).await }.instrument(span));
                }
                Err(error) => break error,
            },
            Some(_) = streams.join_next() => {}
        }
    };
    open.dec();
    tracing::debug!(peer = %met.node, class = met.class.label(), reason = %ended, "connection from a node ended");
    let mut served = lock(&shared.incoming);
    if served.get(&(met.node, met.class)).is_some_and(|now| now.connection.stable_id() == connection.stable_id()) {
        served.remove(&(met.node, met.class));
    }
}

async fn answer(shared: &Shared, from: &Incoming, met: Met, send: SendStream, mut recv: RecvStream) {
    let mut sending = Sending::new(send);
    let stopped = sending.stopped();
    let answered = async {
        let read = timeout(HEAD, frame::read_request(&mut recv)).await;
        let (header, head) = match read {
            Ok(Ok(read)) => read,
            Ok(Err(error)) => return refuse(shared, sending, &error, met).await,
            Err(_) => return Err(BodyError::Silent),
        };
        // Check on every request, not only in the periodic check. A node that was just removed might ask for the key
        // that was rotated to lock it out.
        if !shared.hold_to_account(&from.connection, &from.proof) {
            return Ok(());
        }
        shared.metrics.exchange(met.class, Direction::In);
        let body = receive(recv, shared.metrics.bytes(met.class, Direction::In));
        let request = Request { kind: header.kind, class: met.class, seen: header.seen, head, body };
        let Some(router) = shared.router.get() else { return Ok(()) };
        let response = router.dispatch(Peer { node: met.node }, request).await;
        let framed = response.and_then(|(head, body)| match frame::answer(&head) {
            Ok(header) => Ok((header, head, body)),
            Err(error) => Err(Fault::new(FaultKind::Failed, error.to_string())),
        });
        match framed {
            Ok((header, head, mut body)) => {
                sending.write(header).await?;
                sending.write(head).await?;
                sending.send(&mut body, &shared.metrics.bytes(met.class, Direction::Out)).await
            }
            Err(fault) => tell(sending, fault).await,
        }
    };
    tokio::select! {
        biased;
        // The requester has cancelled, so drop the handler.
        () = stopped => {}
        outcome = answered => if let Err(error) = outcome {
            tracing::debug!(peer = %met.node, %error, "failed to send a response");
        },
    }
}

async fn tell(mut sending: Sending, fault: Fault) -> Result<(), BodyError> {
    if let Ok(framed) = frame::fault(fault) {
        sending.write(framed).await?;
        sending.finish();
    }
    Ok(())
}

/// Counts a malformed request and answers it with a fault.
async fn refuse(shared: &Shared, sending: Sending, error: &FrameError, met: Met) -> Result<(), BodyError> {
    if let Some(refusal) = error.refusal() {
        shared.metrics.refusals.count(refusal);
        tracing::debug!(peer = %met.node, %error, "received a malformed request");
        return tell(sending, Fault::new(FaultKind::Malformed, error.to_string())).await;
    }
    Ok(())
}
