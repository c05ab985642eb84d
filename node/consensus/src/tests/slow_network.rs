//! A network wrapper that delays snapshots, appends and forwarded operations.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_peer::{PeerError, PeerNetwork, Protocol, Request, Response, Router};
use flotilla_runtime::{BoxFuture, ByteStream, StreamError};
use futures_core::Stream;
use tokio::time::Sleep;

use crate::network::protocol::{Append, Install, Propose};

pub struct SlowNetwork {
    pub port: Arc<dyn PeerNetwork>,
    pub snapshot_ms: Arc<AtomicU64>,
    pub entry_us_per_byte: Arc<AtomicU64>,
    /// Counts the batches of operations that are forwarded to a leader.
    pub forwarded: Arc<AtomicU64>,
    pub appends: Arc<AtomicU64>,
}

struct DelayedBody {
    until: Pin<Box<Sleep>>,
    is_due: bool,
    body: ByteStream,
}

impl Stream for DelayedBody {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if !self.is_due {
            ready!(self.until.as_mut().poll(cx));
            self.is_due = true;
        }
        self.body.poll_chunk(cx)
    }
}

impl PeerNetwork for SlowNetwork {
    fn exchange(&self, to: NodeId, mut request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        if request.kind == Install::KIND {
            let takes = Duration::from_millis(self.snapshot_ms.load(Ordering::Relaxed));
            let until = Box::pin(tokio::time::sleep(takes));
            request.body = ByteStream::new(DelayedBody { until, is_due: false, body: request.body });
        }
        if request.kind == Append::KIND {
            self.appends.fetch_add(1, Ordering::Relaxed);
        }
        if request.kind == Propose::KIND {
            self.forwarded.fetch_add(1, Ordering::Relaxed);
        }
        let takes = Duration::from_micros(self.entry_us_per_byte.load(Ordering::Relaxed) * request.head.len() as u64);
        Box::pin(async move {
            if [Append::KIND, Propose::KIND].contains(&request.kind) && !takes.is_zero() {
                tokio::time::sleep(takes).await;
            }
            self.port.exchange(to, request).await
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.port.serve(router);
    }
}
