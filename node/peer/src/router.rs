use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{AppliedPosition, ByteLen, Epoch, LogIndex, codec};
use flotilla_runtime::{BoxFuture, ByteStream, Published};
use flotilla_state::View;
use tokio::time::timeout;

use crate::{Class, Fault, FaultKind, Kind, Peer, Protocol, Request, Response, Serve};

/// The format version of the typed part (the head) of requests and responses.
pub(crate) const FORMAT: u8 = 1;

/// Maximum size of the typed part (the head) of a request or response. Bulk data goes in the body instead. The largest
/// head is a Raft append, with at most 128 KiB of entries plus framing.
pub(crate) const HEAD_LIMIT: ByteLen = ByteLen::kib(512);

/// How long an incoming request waits for this node to catch up with the caller's position in the log. If that takes
/// longer, the caller should ask another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

type Handler = Box<dyn Fn(Peer, Bytes, ByteStream) -> BoxFuture<'static, Response> + Send + Sync>;

/// Dispatches each incoming request to the handler of its protocol.
pub struct Router {
    view: Published<View>,
    mounted: BTreeMap<Kind, Mounted>,
}

struct Mounted {
    handler: Handler,
    class: Class,
    after_seen: bool,
}

impl Router {
    pub fn new(view: Published<View>) -> Self {
        Self { view, mounted: BTreeMap::new() }
    }

    /// Registers `server` as the handler for protocol `P`.
    ///
    /// # Panics
    /// Panics if two protocols have the same number. That is a programming error, which shows at the first start.
    #[must_use]
    pub fn mount<P: Protocol>(mut self, server: &Arc<impl Serve<P>>) -> Self {
        let server = server.clone();
        let handler: Handler = Box::new(move |from, head, body| {
            let server = server.clone();
            Box::pin(async move {
                let malformed = |error: codec::CodecError| Fault::new(FaultKind::Malformed, error.to_string());
                let request = codec::decode_version(FORMAT, HEAD_LIMIT, &head).map_err(malformed)?;
                let answer = server.serve(from, request, body).await?;
                let head = codec::encode(FORMAT, &answer.head).map_err(malformed)?;
                Ok((head.into(), answer.body))
            })
        });
        let taken = self.mounted.insert(P::KIND, Mounted { handler, class: P::CLASS, after_seen: P::AFTER_SEEN });
        assert!(taken.is_none(), "two protocols share {:?}", P::KIND);
        self
    }

    /// Handles one request. This is cancel safe if the handler is.
    pub async fn dispatch(&self, from: Peer, request: Request) -> Response {
        let is_by_key = request.class == Class::ByKey;
        let mounted = self.mounted.get(&request.kind).filter(|mounted| !is_by_key || mounted.class == Class::ByKey);
        let Some(Mounted { handler, after_seen, .. }) = mounted else {
            return Err(Fault::new(FaultKind::UnknownProtocol, format!("{:?}", request.kind)));
        };
        if is_by_key {
            return handler(from, request.head, request.body).await;
        }
        let view = self.view.load();
        let own = view.seen();
        // Reject a caller that a disaster recovery has excluded from the cluster. Each recovery raises a counter, the
        // cluster epoch, so such a caller sends an old epoch.
        //
        // An old epoch is still accepted from two kinds of callers:
        // - A new node that has no state yet. It sends epoch 0.
        // - A current member. It joined after the recovery and is still replaying the log. Excluded nodes cannot pass
        //   as members, because a recovery also ends every lost node's right to resume.
        let has_joined = || view.cluster.admits(from.node);
        if request.seen.epoch != Epoch(0) && request.seen.epoch < own.epoch && !has_joined() {
            return Err(Fault::new(FaultKind::Fenced, format!("cluster epoch {}", own.epoch.0)));
        }
        // Drop the view, so that its store is not kept open for the duration of the request.
        drop(view);
        if *after_seen && own.index < request.seen.index {
            self.catch_up(request.seen.index).await?;
        }
        handler(from, request.head, request.body).await
    }

    async fn catch_up(&self, index: LogIndex) -> Result<(), Fault> {
        let mut view = self.view.clone();
        match timeout(CATCH_UP_TIMEOUT, view.wait_until(|view| view.applied >= index)).await {
            Ok(Some(_)) => Ok(()),
            _ => Err(Fault::new(FaultKind::Behind, format!("has not applied entry {}", index.0))),
        }
    }
}

pub(crate) fn seen(view: &Published<View>) -> AppliedPosition {
    let view = view.load();
    AppliedPosition { epoch: view.meta.cluster_epoch, index: view.applied }
}
