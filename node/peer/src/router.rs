use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, Epoch, LogIndex, Seen, codec};
use flotilla_runtime::{BoxFuture, ByteStream, Published};
use flotilla_state::View;
use tokio::time::timeout;

use crate::{Fault, FaultKind, Kind, Peer, Protocol, Request, Response, Serve};

/// The one format of heads that there is so far.
pub(crate) const FORMAT: u8 = 1;

/// Heads are small, bulk travels behind them. The largest is an append of the log, at most 128 KiB of entries
/// (`protocols.md` §2.1), with room for the framing.
pub(crate) const HEAD_LIMIT: ByteLen = ByteLen::kib(512);

/// Longest wait until this node has applied what a caller had seen. A node that is further behind is better not asked.
const CATCH_UP: Duration = Duration::from_secs(2);

type Mounted = Box<dyn Fn(Peer, Bytes, ByteStream) -> BoxFuture<'static, Response> + Send + Sync>;

/// Which protocol is answered by whom.
pub struct Router {
    view: Published<View>,
    mounted: BTreeMap<Kind, (Mounted, bool)>,
}

impl Router {
    pub fn new(view: Published<View>) -> Self {
        Self { view, mounted: BTreeMap::new() }
    }

    /// # Panics
    /// When two protocols share a number: a mistake of assembly, found by its first start.
    #[must_use]
    pub fn mount<P: Protocol>(mut self, server: &Arc<impl Serve<P>>) -> Self {
        let server = server.clone();
        let mounted: Mounted = Box::new(move |from, head, body| {
            let server = server.clone();
            Box::pin(async move {
                let malformed = |error: codec::CodecError| Fault::new(FaultKind::Malformed, error.to_string());
                let request = codec::decode_version(FORMAT, HEAD_LIMIT, &head).map_err(malformed)?;
                let answer = server.serve(from, request, body).await?;
                let head = codec::encode(FORMAT, &answer.head).map_err(malformed)?;
                Ok((head.into(), answer.body))
            })
        });
        let taken = self.mounted.insert(P::KIND, (mounted, P::AFTER_SEEN));
        assert!(taken.is_none(), "two protocols share {:?}", P::KIND);
        self
    }

    /// Answers one exchange. Cancel safe as far as the server behind it is.
    pub async fn dispatch(&self, from: Peer, request: Request) -> Response {
        let Some((mounted, after_seen)) = self.mounted.get(&request.kind) else {
            return Err(Fault::new(FaultKind::UnknownProtocol, format!("{:?}", request.kind)));
        };
        let view = self.view.load();
        let own = view.seen();
        // Epoch 0: a node that has no state yet, and therefore nothing of an older cluster. A promotion makes all others lost: one
        // that is not has joined since, and is on its way through the log.
        let has_joined = || view.cluster.get(from.node).is_some_and(|node| !node.record.state.is_gone());
        if request.seen.epoch != Epoch(0) && request.seen.epoch < own.epoch && !has_joined() {
            return Err(Fault::new(FaultKind::Fenced, format!("cluster epoch {}", own.epoch.0)));
        }
        // Its store is not to be kept open for as long as the exchange takes.
        drop(view);
        if *after_seen && own.index < request.seen.index {
            self.catch_up(request.seen.index).await?;
        }
        mounted(from, request.head, request.body).await
    }

    async fn catch_up(&self, index: LogIndex) -> Result<(), Fault> {
        let mut view = self.view.clone();
        match timeout(CATCH_UP, view.wait_until(|view| view.applied >= index)).await {
            Ok(Some(_)) => Ok(()),
            _ => Err(Fault::new(FaultKind::Behind, format!("has not applied entry {}", index.0))),
        }
    }
}

pub(crate) fn seen(view: &Published<View>) -> Seen {
    let view = view.load();
    Seen { epoch: view.meta.cluster_epoch, index: view.applied }
}
