//! The pool of idle HTTP/1.1 connections, and the task that drives each connection.
//!
//! Invariant: a connection closes as soon as both its [`Connection`] and its response body are dropped. hyper closes it
//! even if the server is sending nothing.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_runtime::Tasks;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Notify,
    time::{Instant, sleep},
};

use crate::net::{
    connector::{RemoteEnd, Stream},
    origin::UrlOrigin,
    request_body::RequestBody,
};

/// How long an idle connection is kept. Registries and their CDNs close idle connections after 60 s or more. Closing
/// earlier avoids sending a request on a connection that the server is just closing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum total number of idle connections.
const MAX_IDLE: usize = 256;
/// Maximum size of a response's headers.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// Maximum size of hyper's read buffer. It is large enough for over 1.5 GB/s on one connection, and small enough that
/// 32 concurrent downloads use little memory.
const READ_BUFFER_BYTES: usize = 512 << 10;

/// The key under which idle connections are pooled. Two upstreams never share a connection, even to the same host,
/// because they may trust different root certificates.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct PoolKey {
    pub(crate) origin: UrlOrigin,
    pub(crate) upstream: u64,
}

pub(crate) struct Connection {
    pub(crate) sender: SendRequest<RequestBody>,
    pub(crate) peer: RemoteEnd,
    /// Closes the connection at once. hyper would first try to write what it has buffered.
    pub(crate) abort: Arc<Notify>,
}

#[derive(Default)]
pub(crate) struct Pool(Mutex<IdleConnections>);

#[derive(Default)]
struct IdleConnections {
    by_key: HashMap<PoolKey, Vec<(Connection, Instant)>>,
    len: usize,
    closed: bool,
}

impl Pool {
    /// Takes the most recently used idle connection for `key`. Skips connections for which `permits` returns `false`.
    pub(crate) fn take(&self, key: &PoolKey, permits: impl Fn(RemoteEnd) -> bool) -> Option<Connection> {
        let mut idle = self.0.lock();
        idle.prune();
        let connections = idle.by_key.get_mut(key)?;
        let at = connections.iter().rposition(|(connection, _)| permits(connection.peer))?;
        let (connection, _) = connections.remove(at);
        if connections.is_empty() {
            idle.by_key.remove(key);
        }
        idle.len -= 1;
        Some(connection)
    }

    pub(crate) fn put(&self, key: PoolKey, connection: Connection) {
        let mut idle = self.0.lock();
        if !idle.closed && idle.len < MAX_IDLE && !connection.sender.is_closed() {
            idle.by_key.entry(key).or_default().push((connection, Instant::now()));
            idle.len += 1;
        }
    }

    fn prune(&self) {
        self.0.lock().prune();
    }

    /// Closes all idle connections, and stops pooling new ones.
    fn close(&self) {
        let mut idle = self.0.lock();
        *idle = IdleConnections { closed: true, ..IdleConnections::default() };
    }
}

impl IdleConnections {
    fn prune(&mut self) {
        let now = Instant::now();
        self.by_key.retain(|_, connections| {
            connections.retain(|(connection, since)| !connection.sender.is_closed() && now - *since < IDLE_TIMEOUT);
            !connections.is_empty()
        });
        self.len = self.by_key.values().map(Vec::len).sum();
    }
}

/// Starts an HTTP/1.1 connection over `stream`, driven by its own task.
pub(crate) async fn start(
    stream: Stream,
    peer: RemoteEnd,
    tasks: &Tasks,
    pool: &Arc<Pool>,
) -> Result<Connection, hyper::Error> {
    match stream {
        Stream::Plain(stream) => start_on(stream, peer, tasks, pool).await,
        Stream::Tls(stream) => start_on(stream, peer, tasks, pool).await,
        Stream::Proxied(stream) => start_on(stream, peer, tasks, pool).await,
        Stream::ProxiedTls(stream) => start_on(stream, peer, tasks, pool).await,
    }
}

async fn start_on(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: RemoteEnd,
    tasks: &Tasks,
    pool: &Arc<Pool>,
) -> Result<Connection, hyper::Error> {
    let (sender, connection) = http1::Builder::new()
        .max_header_size(MAX_HEAD_BYTES)
        .max_buf_size(READ_BUFFER_BYTES)
        .handshake::<_, RequestBody>(TokioIo::new(io))
        .await?;
    let (drain, pool) = (tasks.drain(), Arc::downgrade(pool));
    let abort = Arc::new(Notify::new());
    let aborted = abort.clone();
    tasks.spawn_for_request("upstream-connection", async move {
        let mut connection = std::pin::pin!(connection);
        let mut draining = false;
        let with_pool = |work: fn(&Pool)| Weak::upgrade(&pool).iter().for_each(|pool| work(pool));
        loop {
            tokio::select! {
                ended = &mut connection => {
                    if let Err(error) = ended {
                        tracing::debug!(?peer, %error, "upstream connection ended");
                    }
                    return;
                }
                () = aborted.notified() => return,
                () = drain.begun(), if !draining => {
                    draining = true;
                    with_pool(Pool::close);
                }
                () = sleep(IDLE_TIMEOUT) => with_pool(Pool::prune),
            }
        }
    });
    Ok(Connection { sender, peer, abort })
}
