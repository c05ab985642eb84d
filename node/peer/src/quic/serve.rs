//! Serves a peer's requests, with one task per stream, up to the connection's stream limit.

use std::{sync::Arc, time::Duration};

use flotilla_base::{BootId, NodeId};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};
use tokio::{task::JoinSet, time::timeout};
use tracing::Instrument;

use super::{
    body::{BODY_IDLE_TIMEOUT, BodyError, FORWARDED_IDLE_TIMEOUT, SendHalf, receive},
    config::ConnectionLimits,
    frame::{self, FrameError},
    shared::QuicShared,
};
use crate::{Class, Fault, FaultKind, Peer, PeerRefusal, Request, identity::VerifiedCertificate, metrics::Direction};

/// The close code for a replaced connection: the same peer has opened a newer one for the same class of traffic.
pub(super) const CLOSE_REPLACED: VarInt = VarInt::from_u32(5);
/// The close code that asks the peer to connect again. It tells the peer that this node is still running.
pub(super) const CLOSE_REDIAL: VarInt = VarInt::from_u32(6);
/// How long to wait for a request to arrive, not counting its body.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// A peer whose membership and opening message (greeting) have been checked, so its requests may be served.
#[derive(Clone, Copy)]
pub(super) struct AdmittedPeer {
    pub(super) node: NodeId,
    pub(super) boot: BootId,
    pub(super) class: Class,
}

/// An incoming connection that is being served.
pub(super) struct IncomingConnection {
    pub(super) connection: Connection,
    pub(super) proof: VerifiedCertificate,
}

/// Serves requests until the connection closes, which cancels any that are still running.
pub(super) async fn serve(
    shared: Arc<QuicShared>,
    connection: Connection,
    proof: VerifiedCertificate,
    peer: AdmittedPeer,
) {
    let limits = ConnectionLimits::for_class(peer.class);
    connection.set_receive_window(VarInt::from_u32(limits.connection_window));
    connection.set_send_window(u64::from(limits.connection_window));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(limits.max_streams));
    let incoming = Arc::new(IncomingConnection { connection: connection.clone(), proof });
    let before = shared.incoming.lock().insert((peer.node, peer.class), incoming.clone());
    if let Some(before) = before {
        before.connection.close(CLOSE_REPLACED, b"a newer connection took its place");
    }
    for class in Class::BY_ID {
        shared.link(peer.node, class).peer_started(peer.boot);
    }
    let open = shared.metrics.connections(peer.class, Direction::In);
    open.inc();
    let mut streams = JoinSet::new();
    let ended = loop {
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    let span = tracing::debug_span!("exchange", peer = %peer.node);
                    let (shared, from) = (shared.clone(), incoming.clone());
                    streams.spawn(async move { serve_stream(&shared, &from, peer, send, recv).await }.instrument(span));
                }
                Err(error) => break error,
            },
            Some(_) = streams.join_next() => {}
        }
    };
    open.dec();
    tracing::debug!(peer = %peer.node, class = peer.class.label(), reason = %ended, "connection from a node ended");
    // A node whose state is older than all its peers' ids dials none of them, and learns of its rollback only here.
    if matches!(&ended, ConnectionError::ApplicationClosed(close) if close.error_code == PeerRefusal::RolledBack.code())
    {
        shared.handle_close_reason(peer.node, connection.remote_address().ip(), &ended);
    }
    let mut served = shared.incoming.lock();
    if served.get(&(peer.node, peer.class)).is_some_and(|now| now.connection.stable_id() == connection.stable_id()) {
        served.remove(&(peer.node, peer.class));
    }
}

async fn serve_stream(
    shared: &QuicShared,
    from: &IncomingConnection,
    peer: AdmittedPeer,
    send: SendStream,
    mut recv: RecvStream,
) {
    let mut sending = SendHalf::new(send);
    let stopped = sending.stopped();
    let answered = async {
        let read = timeout(HEAD_TIMEOUT, frame::read_request(&mut recv)).await;
        let (header, head) = match read {
            Ok(Ok(read)) => read,
            Ok(Err(error)) => return refuse(shared, sending, &error, peer).await,
            Err(_) => return Err(BodyError::IdleTimeout),
        };
        // Check on every request that the peer is still a member. The periodic check, once a second, is not enough: a
        // node that was just removed could fetch the new cluster key, which is meant to lock it out.
        if !shared.recheck_admission(&from.connection, &from.proof) {
            return Ok(());
        }
        shared.metrics.exchange(peer.class, Direction::In);
        let idle_timeout = if peer.class == Class::Bulk { FORWARDED_IDLE_TIMEOUT } else { BODY_IDLE_TIMEOUT };
        let body = receive(recv, shared.metrics.bytes(peer.class, Direction::In), idle_timeout);
        let request = Request { kind: header.kind, class: peer.class, seen: header.seen, head, body };
        let Some(router) = shared.router.get() else { return Ok(()) };
        let response = router.dispatch(Peer { node: peer.node }, request).await;
        let framed = response.and_then(|(head, body)| match frame::answer(&head) {
            Ok(header) => Ok((header, head, body)),
            Err(error) => Err(Fault::new(FaultKind::Failed, error.to_string())),
        });
        match framed {
            Ok((header, head, mut body)) => {
                sending.write(header).await?;
                sending.write(head).await?;
                sending.send(&mut body, &shared.metrics.bytes(peer.class, Direction::Out)).await
            }
            Err(fault) => send_fault(sending, fault).await,
        }
    };
    tokio::select! {
        biased;
        // The requester has cancelled, so drop the handler.
        () = stopped => {}
        outcome = answered => if let Err(error) = outcome {
            tracing::debug!(peer = %peer.node, %error, "failed to send a response");
        },
    }
}

async fn send_fault(mut sending: SendHalf, fault: Fault) -> Result<(), BodyError> {
    if let Ok(framed) = frame::fault(fault) {
        sending.write(framed).await?;
        sending.finish();
    }
    Ok(())
}

/// Counts a malformed request and answers it with a fault.
async fn refuse(
    shared: &QuicShared,
    sending: SendHalf,
    error: &FrameError,
    peer: AdmittedPeer,
) -> Result<(), BodyError> {
    if let Some(refusal) = error.refusal() {
        shared.metrics.refusals.count(refusal);
        tracing::debug!(peer = %peer.node, %error, "received a malformed request");
        return send_fault(sending, Fault::new(FaultKind::Malformed, error.to_string())).await;
    }
    Ok(())
}
