//! Serves an accepted connection: identifies the client, applies the per-client limit, performs the TLS handshake and
//! enforces timeouts.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::{RequestId, causes};
use http::{Request, Version};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use super::{
    ListenerKind, RequestHandler,
    connection::{Activity, TimeoutKind, TrackedStream},
    observe::Observation,
    proxy::{forwarded, proxy_protocol},
    reloadable::ReloadableSettings,
    respond::{finish, respond, restore_host},
    shared::{ConnectionInfo, ServerState, ShutdownStage, wait_for_stage},
    tls::handshake,
};

/// A connection is dropped if the client accepts no data for this long, because it has vanished or has stopped reading.
/// The time is long enough for a healthy client that pauses to unpack a layer.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(300);
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);

/// A TCP, TLS or Unix socket connection. It is passed as a trait object, so that hyper is compiled once for all three.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Serves a TCP connection until it closes.
pub(super) async fn connection<A: RequestHandler>(
    shared: &Arc<ServerState<A>>,
    mut stream: TcpStream,
    from: SocketAddr,
    listener_kind: ListenerKind,
) {
    let Ok(local) = stream.local_addr() else { return };
    if let Err(error) = set_tcp_options(&stream) {
        tracing::debug!(%error, client = %from, "client disconnected during connection setup");
        return;
    }
    let settings = shared.settings.load();
    let metrics = &shared.observer.metrics;
    let Some(client) = client(shared, &settings, &mut stream, from.ip().to_canonical(), listener_kind).await else {
        return metrics.count_refused("proxy_protocol");
    };
    let counted = listener_kind != ListenerKind::Admin && !client.is_loopback() && !settings.trusts(client);
    let slot = counted.then(|| shared.client_connections.try_acquire(client, settings.max_connections_per_client));
    if let Some(None) = slot {
        tracing::debug!(%client, "a client has too many connections");
        return metrics.count_refused("client_connections");
    }
    let tls = shared.tls.as_ref().filter(|_| listener_kind != ListenerKind::Admin);
    let peer = ConnectionInfo { client, local, tls: tls.is_some(), listener_kind };
    let Some(tls) = tls else { return serve(shared, &settings, Box::new(stream), peer, false).await };
    match tokio::time::timeout(settings.timeouts.head, handshake::accept(tls, stream)).await {
        Ok(Ok(stream)) => {
            // HTTP/2 is only used if it was negotiated with ALPN.
            let is_h2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
            serve(shared, &settings, Box::new(stream), peer, is_h2).await;
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, %client, "tls handshake failed");
            metrics.count_refused("tls_handshake");
        }
        Err(_) => {
            tracing::debug!(%client, "tls handshake took too long");
            metrics.count_refused("tls_handshake");
        }
    }
}

/// Returns the client's address. Normally that is `peer`.
///
/// If the listener uses the PROXY protocol, the address is read from the PROXY header instead. The result is then
/// `None` if `peer` is not a trusted proxy, or if the header is missing or invalid.
async fn client<A>(
    shared: &ServerState<A>,
    settings: &ReloadableSettings,
    stream: &mut TcpStream,
    peer: IpAddr,
    listener: ListenerKind,
) -> Option<IpAddr> {
    if !shared.proxy_protocol || listener == ListenerKind::Admin {
        return Some(peer);
    }
    if !settings.trusts(peer) {
        tracing::debug!(%peer, "refused a connection that bypassed the proxies: peer is not in http.trusted_proxies");
        return None;
    }
    match tokio::time::timeout(settings.timeouts.head, proxy_protocol::read(stream)).await {
        Ok(Ok(source)) => Some(source.unwrap_or(peer)),
        Ok(Err(error)) => {
            tracing::debug!(error = causes(&error), %peer, "refused a connection with an invalid PROXY header");
            None
        }
        Err(_) => {
            tracing::debug!(%peer, "a proxy sent no PROXY header in time");
            None
        }
    }
}

pub(super) async fn serve<A: RequestHandler>(
    shared: &Arc<ServerState<A>>,
    settings: &ReloadableSettings,
    stream: Box<dyn Stream>,
    peer: ConnectionInfo,
    is_h2: bool,
) {
    let activity = Activity::new();
    let io = TokioIo::new(TrackedStream::new(stream, activity.clone()));
    // Request ids need only be unique, and drawing a random one for each request is costly.
    let (first_id, requests) = (shared.host.entropy.u128(), AtomicU64::new(0));
    let service = service_fn(|mut request: Request<Incoming>| {
        let id = RequestId(first_id.wrapping_add(requests.fetch_add(1, Ordering::Relaxed).into()));
        let multiplexed = request.version() == Version::HTTP_2;
        let (shared, in_flight) = (shared.clone(), activity.begin_request(multiplexed));
        async move {
            let settings = shared.settings.load();
            restore_host(&mut request);
            let sender = forwarded::client_info(request.headers(), peer.client, |address| settings.trusts(address));
            let (head, body) = request.into_parts();
            let observation = Observation::new(shared.observer.clone(), in_flight, id, sender.client, &head);
            let request = Request::from_parts(head, body);
            let response = respond(&shared, &settings, peer, sender, &observation, request).await;
            Ok::<_, std::convert::Infallible>(finish(
                response,
                id,
                multiplexed,
                sender.tls.unwrap_or(peer.tls),
                observation,
            ))
        }
    });
    let protocol = if is_h2 { &shared.http2 } else { &shared.http1 };
    let mut connection = pin!(protocol.serve_connection(io, service));
    let mut stage = shared.stage.clone();
    let mut timed_out = pin!(activity.wait_for_timeout(settings.timeouts));
    let mut finishing = pin!(wait_for_stage(&mut stage, ShutdownStage::Finishing));
    let mut shutdown_started = false;
    loop {
        tokio::select! {
            ended = connection.as_mut() => {
                if let Err(error) = ended {
                    tracing::debug!(error, client = %peer.client, "connection ended early");
                    if let Some(reason) = parse_error_reason(&*error) {
                        shared.observer.metrics.count_refused(reason);
                    }
                }
                return;
            }
            why = timed_out.as_mut() => return match why {
                TimeoutKind::Idle => {}
                TimeoutKind::SlowHead => shared.observer.metrics.count_refused("slow_head"),
                TimeoutKind::Stalled => shared.observer.metrics.count_refused("write_stall"),
            },
            () = finishing.as_mut(), if !shutdown_started => {
                shutdown_started = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}

/// Returns the metric label that says why hyper could not parse a request's first line or headers. Such a request never
/// reaches a handler. Returns `None` for other errors.
fn parse_error_reason(error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    let error = error.downcast_ref::<hyper::Error>()?;
    match error {
        _ if error.is_parse_too_large() => Some("head_too_large"),
        _ if error.is_parse() => Some("head_malformed"),
        _ => None,
    }
}

/// Sets the TCP options of an accepted connection.
fn set_tcp_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER))?;
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))
}
