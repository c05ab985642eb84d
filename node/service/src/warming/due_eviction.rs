//! Runs the evictions that would follow a warming in a moment, so that its last check counts no blob that is about to go.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, causes};
use flotilla_peer::{Answer, Class, Fault, Health, Kind, Peer, Peers, Protocol, Router, Serve};
use flotilla_runtime::{ByteStream, Drain, Published};
use flotilla_state::View;
use flotilla_storage::{BlobStore, EvictionEnd, StorageError};
use futures_util::future::{join, join_all};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until},
};

use crate::{Parts, settings::rules::budget::enforce_budgets};

/// The store evicts no blob within five seconds of its last use, which it rounds to seconds.
const EVICTABLE_AFTER: Duration = Duration::from_secs(6);
const TIME_LIMIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long after its end a run serves the checks of further images. Another node may have warmed them.
const SHARED_FOR: Duration = Duration::from_secs(3);

/// Asks a node to evict what is due. A node of an older release answers with a fault.
struct EvictWhatIsDue;

impl Protocol for EvictWhatIsDue {
    const KIND: Kind = Kind(0x050C);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(15);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = ();
}

pub(crate) struct DueEviction {
    node: NodeId,
    view: Published<View>,
    health: Published<Health>,
    peers: Peers,
    blobs: BlobStore,
    drain: Drain,
    /// The beginning and the end of the last run that this node has asked for.
    last_run: Mutex<Option<(Instant, Instant)>>,
    /// Evictions at the same time would each free the whole excess.
    turn: Mutex<()>,
}

impl DueEviction {
    pub(crate) fn new(parts: &Parts) -> Self {
        Self {
            node: parts.node.node,
            view: parts.view.clone(),
            health: parts.health.clone(),
            peers: parts.peers.clone(),
            blobs: parts.blobs.clone(),
            drain: parts.host.tasks.drain(),
            last_run: Mutex::default(),
            turn: Mutex::default(),
        }
    }

    pub(crate) fn mount(self: &Arc<Self>, router: Router) -> Router {
        router.mount::<EvictWhatIsDue>(self)
    }

    /// Evicts on every node that answers, unless that has just happened, and after `warmed_at`. Cancel safe.
    pub(super) async fn everywhere(&self, warmed_at: Option<Instant>) {
        let (mut last_run, began) = (self.last_run.lock().await, Instant::now());
        if last_run.is_some_and(|(began, ended)| Some(began) > warmed_at && ended.elapsed() < SHARED_FOR) {
            return;
        }
        let (cluster, health) = (self.view.load().cluster.clone(), self.health.load());
        let others = cluster.present().map(|it| it.id()).filter(|it| *it != self.node && !health.is_suspect(*it));
        let ask = async |node| drop(self.peers.call::<EvictWhatIsDue>(node, &()).await);
        join(self.here(), join_all(Vec::from_iter(others.map(ask)))).await;
        *last_run = Some((began, Instant::now()));
    }

    async fn here(&self) {
        let evictable_at = Instant::now() + EVICTABLE_AFTER;
        let _turn = self.turn.lock().await;
        let evict = async {
            enforce_budgets(&self.blobs, &self.view, &self.drain, evictable_at).await?;
            if self.blobs.is_above_high_watermark().await? {
                sleep_until(evictable_at).await;
                // A use after the warming makes a blob too new again, and the store then finds nothing to evict.
                while self.blobs.evict_to_low_watermark(TIME_LIMIT).await?.end != EvictionEnd::Reached
                    && self.blobs.is_above_high_watermark().await?
                    && evictable_at.elapsed() < EVICTABLE_AFTER
                {
                    sleep(RETRY_PAUSE).await;
                }
            }
            Ok::<_, StorageError>(())
        };
        if let Err(error) = evict.await {
            tracing::warn!(error = causes(&error), "failed to evict cached blobs");
        }
    }
}

impl Serve<EvictWhatIsDue> for DueEviction {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<()>, Fault> {
        self.here().await;
        Ok(Answer::head(()))
    }
}
