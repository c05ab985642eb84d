//! Fetches one blob into the cache, while local clients and children read it.
//!
//! Three things run side by side: `hashes` gets piece hashes from the nodes, `copy` verifies and stores the bytes of
//! one source, and `watch` decides when that source is given up. `parents` then finds the next.

mod callers;
mod copy;
mod hashes;
mod parents;
mod watch;

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, causes};
use flotilla_fleet::{Answer, Ask, Place, Received, SkipReason};
use flotilla_oci::Digest;
use flotilla_placement::Rank;
use flotilla_storage::{BlobReader, PartialWriter, StorageError};
use parking_lot::Mutex;
use tokio::sync::watch as channel;

use self::{callers::Callers, hashes::Hashes, parents::Parents};
use crate::{Agent, AskError, Nodes};

/// Number of pieces whose unit hashes are kept for children. A child that is further behind costs a second hashing.
const KEPT_UNIT_HASHES: usize = 32;
/// How long a finished proof's rollout can still get the blob here.
const PROOF_TTL: Duration = Duration::from_secs(600);

/// The state that a fill shares with local clients and children.
pub(crate) struct Fill {
    digest: Digest,
    len: ByteLen,
    pub unproven_for: Option<String>,
    is_encrypted: bool,
    reader: Mutex<BlobReader>,
    rank: Mutex<Option<Rank>>,
    /// Number of bytes that have been verified.
    offset: channel::Sender<u64>,
    /// Whether the copy is waiting for this machine's disk or for a node, and not for its source.
    is_held_up: AtomicBool,
    hashes: Hashes,
    unit_hashes: channel::Sender<VecDeque<(usize, Bytes)>>,
    callers: Callers,
}

/// Why a source is left before the blob is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// The stream has ended. A parent also ends it to make room for another child.
    Cut,
    Skip(SkipReason),
    /// The source is not at fault, but the agent has a better place.
    Rejoin,
}

#[derive(Debug, thiserror::Error)]
enum FillError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error("the nodes' download started over with other bytes")]
    Restarted,
    #[error("the nodes sent no more of the blob")]
    Stalled,
    #[error("the agent is stopping")]
    Stopping,
}

impl Fill {
    /// Adds a local client. Returns `None` if this fill's bytes, or the way in which they are stored, do not suit it.
    pub(crate) fn join(&self, answer: &Answer, nodes: Arc<dyn Nodes>) -> Option<BlobReader> {
        let is_suitable = answer.unproven_for == self.unproven_for && answer.len == self.len;
        (is_suitable && (self.is_encrypted || !answer.is_encrypted)).then(|| {
            self.callers.add(nodes);
            self.reader()
        })
    }

    pub(crate) fn reader(&self) -> BlobReader {
        self.reader.lock().reopen()
    }

    /// Returns this agent's rank, or `None` once it waits for no parent.
    pub(crate) fn rank(&self) -> Option<Rank> {
        self.rank.lock().filter(|_| self.offset() < self.len.0)
    }

    pub(crate) fn offset(&self) -> u64 {
        *self.offset.borrow()
    }

    /// Waits until the fill has reached `piece`, and returns that piece's unit hashes if they are still kept.
    pub(crate) async fn unit_hashes(&self, piece: usize) -> Option<Bytes> {
        let mut kept = self.unit_hashes.subscribe();
        let kept = kept.wait_for(|kept| kept.back().is_some_and(|(last, _)| *last >= piece)).await.ok()?;
        kept.iter().rfind(|(number, _)| *number == piece).map(|(_, list)| list.clone())
    }

    fn keep_unit_hashes(&self, piece: usize, list: Bytes) {
        self.unit_hashes.send_modify(|kept| {
            if kept.len() >= KEPT_UNIT_HASHES {
                kept.pop_front();
            }
            kept.push_back((piece, list));
        });
    }

    /// Runs `work`, and meanwhile keeps the source from being blamed for the pause.
    async fn held_up_by<T>(&self, work: impl Future<Output = T>) -> T {
        self.is_held_up.store(true, Ordering::Relaxed);
        let result = work.await;
        self.is_held_up.store(false, Ordering::Relaxed);
        result
    }
}

/// Starts the fill of the blob that `writer` is for. It runs to its end even without local clients, because children
/// may depend on it.
pub(crate) fn start(agent: Arc<Agent>, mut writer: PartialWriter, answer: Answer, nodes: Arc<dyn Nodes>) {
    let Answer { len, is_encrypted, unproven_for, hashes, place, is_busy, .. } = answer;
    writer.expect_root();
    let reader = writer.reader();
    let digest = *reader.digest();
    let fill = Arc::new(Fill {
        digest,
        len,
        unproven_for,
        is_encrypted,
        reader: Mutex::new(reader),
        rank: Mutex::new(place.as_ref().map(|place| place.rank)),
        offset: channel::Sender::new(0),
        is_held_up: AtomicBool::new(false),
        hashes: Hashes::new(len, hashes, is_busy),
        unit_hashes: channel::Sender::default(),
        callers: Callers::new(nodes),
    });
    agent.fills.lock().insert(digest, fill.clone());
    agent.metrics.fills.inc();
    agent.host.tasks.clone().spawn_for_request("fill", async move {
        let mut received = Received::default();
        let drain = agent.host.tasks.drain();
        let copied = tokio::select! {
            copied = copy_all(&agent, &fill, &mut writer, place, &mut received) => copied,
            error = fill.hashes.fetch(&fill) => Err(error),
            () = drain.begun() => Err(FillError::Stopping),
        };
        match (finish(&fill, writer, copied).await, &fill.unproven_for) {
            (Ok(()), Some(repository)) => agent.proofs.put((digest, repository.clone()), (), PROOF_TTL),
            (Ok(()), None) => {}
            (Err(error), _) => tracing::warn!(%digest, error = causes(&error), "failed to fetch a blob"),
        }
        tracing::info!(%digest, from_agents = received.agents, from_nodes = received.nodes, "a fill has ended");
        agent.fills.lock().remove(&digest);
        agent.metrics.fills.dec();
        agent.report(fill.callers.latest(), received);
    });
}

async fn finish(fill: &Fill, mut writer: PartialWriter, copied: Result<(), FillError>) -> Result<(), FillError> {
    match copied.and_then(|()| fill.hashes.root().ok_or(FillError::Stalled)) {
        Ok(root) => {
            // A node gives the last hash only after the digest has matched, so the agent need not compute that again.
            writer.verify_by_root(root);
            Ok(writer.publish().await.map(drop)?)
        }
        Err(error) => {
            writer.discard().await;
            Err(error)
        }
    }
}

async fn copy_all(
    agent: &Arc<Agent>,
    fill: &Arc<Fill>,
    writer: &mut PartialWriter,
    place: Option<Place>,
    received: &mut Received,
) -> Result<(), FillError> {
    if place.as_ref().is_some_and(|place| place.parents.is_empty()) {
        agent.host.tasks.spawn_for_request("first wave", end_first_wave(agent.clone(), fill));
    }
    let mut parents = Parents::new(agent, fill, place);
    loop {
        let (source, units) = parents.attach().await?;
        let (before, is_parent) = (writer.resume_at(), source.parent().is_some());
        let counter = if is_parent { &agent.metrics.from_agents } else { &agent.metrics.from_nodes };
        let stop = tokio::select! {
            biased;
            stop = copy::copy(fill, writer, units, counter) => stop?,
            stop = watch::watch(&mut parents, &source) => Some(stop),
        };
        let gained = writer.resume_at() - before;
        *(if is_parent { &mut received.agents } else { &mut received.nodes }) += gained;
        fill.offset.send_replace(writer.resume_at());
        fill.is_held_up.store(false, Ordering::Relaxed);
        match stop.filter(|_| fill.offset() < fill.len.0) {
            Some(stop) => parents.leave(&source, stop, gained)?,
            None => return Ok(()),
        }
    }
}

/// Returns a task that tells the tracker when the rollout's first agent has an eighth of the blob.
fn end_first_wave(agent: Arc<Agent>, fill: &Fill) -> impl Future<Output = ()> + use<> {
    let (mut offset, eighth, callers) = (fill.offset.subscribe(), fill.len.0 / 8, fill.callers.clone());
    async move {
        if offset.wait_for(|offset| *offset >= eighth).await.is_ok() {
            let ask = Ask::Place { contact: agent.contact().await, keeps_rank: true, skipped: Vec::new() };
            // Without this ask, the wave ends after a fixed time.
            let _ = callers.ask(&ask, 0).await;
        }
    }
}
