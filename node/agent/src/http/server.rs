//! Accepts the local clients' connections.

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use flotilla_runtime::Drain;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::sleep,
};

use super::{Client, Proxy};

/// Maximum number of connections per port. Further ones wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 512;
/// How long a connection may stay open without a whole request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a client may read nothing. An engine pauses while it unpacks a layer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);

/// Serves `listener` until `stop` begins. Then closes it, and returns once the running responses have ended.
pub(crate) async fn accept(listener: TcpListener, proxy: Arc<Proxy>, is_mirror: bool, stop: Drain) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = stop.begun() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, from)) => {
                    let client = Client { is_mirror, is_local: from.ip().to_canonical().is_loopback() };
                    connections.spawn(serve(stream, proxy.clone(), client, stop.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve(stream: TcpStream, proxy: Arc<Proxy>, client: Client, stop: Drain) {
    // These fail only if the client has already left.
    let _ = (stream.set_nodelay(true), SockRef::from(&stream).set_tcp_user_timeout(Some(WRITE_TIMEOUT)));
    let service = service_fn(|request| {
        let proxy = proxy.clone();
        Box::pin(async move { Ok::<_, Infallible>(proxy.handle(client, request).await) })
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop.begun() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a client's connection ended early");
    }
}
