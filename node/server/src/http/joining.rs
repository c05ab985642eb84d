//! Answers HTTP requests while the node waits to join a cluster: `/healthz` succeeds, and everything else gets 503.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use flotilla_runtime::BoxFuture;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{BoundListeners, ListenerKind, serve_connection::Stream, shared::ACCEPT_PAUSE, tls::handshake};

/// Maximum concurrent connections per listener. Others wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 64;
/// How long a starting node leaves requests unanswered before it begins to answer them with 503. Most nodes are ready
/// within this time, so early clients get a real answer after a short wait instead of an error.
const INITIAL_DELAY: Duration = Duration::from_secs(2);
/// Time limit for one connection and its single request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

impl BoundListeners {
    /// Answers HTTP requests while the node waits to join a cluster: `/healthz` gets 200, and everything else gets 503.
    /// Runs until the future is dropped.
    ///
    /// It begins only after 2 s, so that a node that starts quickly never answers 503.
    pub fn serve_while_joining(&self) -> BoxFuture<'_, ()> {
        // Boxed, so that hyper is compiled in this crate and not again in the calling crate.
        Box::pin(async move {
            sleep(INITIAL_DELAY).await;
            let tls = self.tls.as_ref().map(|(_, tls)| tls);
            let listeners = self.listeners.iter().map(|one| async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = one.listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                        Ok((stream, _)) => {
                            let tls = tls.filter(|_| one.listener_kind != ListenerKind::Admin).cloned();
                            connections.spawn(async move { timeout(CONNECTION_TIMEOUT, connection(stream, tls)).await });
                        }
                        Err(_) => sleep(ACCEPT_PAUSE).await,
                    },
                    Some(_) = connections.join_next() => {}
                }
            }
        });
            let _never: Vec<()> = futures_util::future::join_all(listeners).await;
        })
    }
}

/// Serves one request. Errors are ignored, because they only mean that the client left or does not speak HTTP.
async fn connection(stream: TcpStream, tls: Option<TlsAcceptor>) {
    match tls {
        None => serve(Box::new(stream)).await,
        Some(tls) => {
            if let Ok(stream) = handshake::accept(&tls, stream).await {
                serve(Box::new(stream)).await;
            }
        }
    }
}

async fn serve(stream: Box<dyn Stream>) {
    let answer = service_fn(|request: Request<Incoming>| async move { Ok::<_, Infallible>(answer(&request)) });
    let mut served = http1::Builder::new();
    let _ = served.timer(TokioTimer::new()).keep_alive(false).serve_connection(TokioIo::new(stream), answer).await;
}

fn answer<B>(request: &Request<B>) -> Response<Full<Bytes>> {
    let (status, text) = match request.uri().path() {
        "/healthz" => (StatusCode::OK, "ok\n"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "this node is not a member of a cluster yet\n"),
    };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, header::HeaderValue::from_static("5"));
    }
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::http::{HttpConfig, ListenersConfig};

    #[tokio::test]
    async fn a_waiting_node_is_healthy_and_answers_other_requests_with_503() {
        let http = HttpConfig { listen: vec!["127.0.0.1:0".parse().unwrap()], ..HttpConfig::default() };
        let bound = BoundListeners::bind(ListenersConfig { http, ..ListenersConfig::default() }).unwrap();
        let address = bound.addresses()[0];
        let asked = async {
            for (path, status) in [("/healthz", "200"), ("/readyz", "503"), ("/v2/", "503")] {
                let mut stream = TcpStream::connect(address).await.unwrap();
                stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: n1\r\n\r\n").as_bytes()).await.unwrap();
                let mut answer = String::new();
                stream.read_to_string(&mut answer).await.unwrap();
                assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {answer}");
            }
        };
        tokio::select! {
            () = bound.serve_while_joining() => unreachable!("the server must run until it is dropped"),
            () = asked => {}
        }
    }
}
