//! Fetches a span of one blob, by carrying out a [`Plan`].
//!
//! `partners` opens the exchanges, `feed` reads from the nodes, and `keep` moves the blocks from memory to the cache. A
//! fill that writes the whole blob's file runs to its end. Any other stays a window ahead of its foremost reader, and
//! ends soon after the last one has left.
//!
//! A node's fill cannot be reused here, because it believes its sources, and depends on the ring, the leases and the
//! failure detector. The window is in memory, because the blob store can only append.

mod feed;
mod keep;
mod partners;

use std::{collections::BTreeMap, ops::Range, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::causes;
use flotilla_fleet::{MAX_BLOCK_BYTES, Place, Received, Skip};
use flotilla_storage::{BlobChunk, PartialWriter, PieceMismatch};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit},
    time::{Instant, sleep},
};

use crate::{
    Agent, AskError,
    blob::{Blob, WholeFile, living},
    exchange::Outbox,
    plan::{ExchangeId, Plan, TOLD_AT_ONCE, WINDOW},
};

/// Maximum number of bytes in the windows of all fills. Three layers at a time get whole ones.
pub(crate) const MAX_WINDOW_BYTES: usize = 4 * WINDOW as usize * MAX_BLOCK_BYTES as usize;
/// The least number of blocks in a window. It holds a part.
const MIN_WINDOW: u32 = 32;
/// How long a fill waits for a new reader. containerd requests a blob's ranges one after another.
const LINGER: Duration = Duration::from_secs(2);
/// How long a fill may get none of the blocks that the nodes have. Its clients then go on from a node.
const MAX_STALL: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct Block {
    pub chunk: BlobChunk,
    pub path: Vec<[u8; 32]>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    Running,
    Ended,
    Failed,
}

pub(crate) struct Fill {
    pub agent: Arc<Agent>,
    pub blob: Arc<Blob>,
    pub span: Range<u32>,
    window: u32,
    started: Instant,
    pub state: Mutex<State>,
    /// Wakes all waiters when the first missing block, the window or the stage changes.
    moved: Notify,
    /// Makes the next review happen now.
    review: Notify,
}

#[derive(Default)]
pub(crate) struct State {
    pub plan: Plan,
    pub exchanges: Vec<(ExchangeId, Arc<Outbox>)>,
    pub stage: Stage,
    pub readers: usize,
    /// The last block that a reader has waited for.
    pub wanted: u32,
    /// The first block that `keep` still needs.
    kept: u32,
    limit: u32,
    pub writes_file: bool,
    /// Whether a client has gone on with ranges, so that the file is of use only to its present readers.
    pub is_superseded: bool,
    /// Whether the first partners have had their time to answer.
    is_settled: bool,
    memory: BTreeMap<u32, Block>,
    reservation: Option<OwnedSemaphorePermit>,
    skipped: Vec<Skip>,
    /// Number of `skipped` agents that the tracker has not heard of.
    unreported: usize,
    received: Received,
}

impl Fill {
    /// Starts a fill, which writes `file` if there is one. Returns `None` if other fills leave too little memory.
    pub(crate) fn start(
        agent: &Arc<Agent>,
        blob: &Arc<Blob>,
        span: Range<u32>,
        place: Option<Place>,
        file: Option<PartialWriter>,
    ) -> Option<Arc<Self>> {
        let block_bytes = blob.blocks.block_bytes as u32;
        let window = (agent.window_bytes.available_permits() as u32 / 2 / block_bytes).clamp(MIN_WINDOW, WINDOW);
        let bytes = window.min(span.len() as u32) * block_bytes;
        let reservation = Some(agent.window_bytes.clone().try_acquire_many_owned(bytes).ok()?);
        let (mut plan, writes_file) = (Plan::new(span.clone(), blob.blocks.count()), file.is_some());
        place.as_ref().inspect(|place| plan.place(place.member));
        let state = State { plan, wanted: span.start, kept: span.start, writes_file, reservation, ..State::default() };
        let fill = Arc::new(Self {
            agent: agent.clone(),
            blob: blob.clone(),
            span,
            window,
            started: Instant::now(),
            state: Mutex::new(state),
            moved: Notify::new(),
            review: Notify::new(),
        });
        file.as_ref().inspect(|file| *blob.file.lock() = WholeFile::Growing(Box::new(file.reader())));
        blob.fills.lock().push(Arc::downgrade(&fill));
        agent.metrics.fills.inc();
        agent.host.tasks.spawn_for_request("fill", Box::pin(fill.clone().run(place, file)));
        Some(fill)
    }

    async fn run(self: Arc<Self>, place: Option<Place>, file: Option<PartialWriter>) {
        let (agent, digest, drain) = (&self.agent, self.blob.digest, self.agent.host.tasks.drain());
        let fetch = async {
            agent.intake.lock().fills += 1;
            let fetched = tokio::select! {
                biased;
                error = self.follow_hashes() => Err(error),
                () = self.until(|state| (state.plan.is_complete() || state.is_superseded && state.readers == 0).then_some(())) => Ok(()),
                () = self.until_abandoned() => Ok(()),
                never = partners::maintain(&self, place) => match never {},
                error = feed::run(&self) => Err(error),
                error = self.until_stuck() => Err(error),
                () = drain.begun() => Err(AskError::Failed("the agent is stopping".to_owned())),
            };
            if let Err(error) = &fetched {
                tracing::warn!(%digest, error = causes(error), "a fill has failed, so its clients go on from a node");
                agent.blobs.forget(&self.blob);
            }
            agent.intake.lock().fills -= 1;
            self.flush_offers();
            self.change(|state, _| state.stage = if fetched.is_ok() { Stage::Ended } else { Stage::Failed });
        };
        tokio::join!(fetch, keep::run(&self, file));
        let received = self.state.lock().received;
        tracing::info!(%digest, from_agents = received.agents, from_nodes = received.nodes, "a fill has ended");
        partners::report_faulty(&self).await;
        agent.metrics.fills.dec();
        self.blob.callers.latest().into_iter().for_each(|nodes| agent.report(nodes, received));
    }

    async fn follow_hashes(&self) -> AskError {
        let mut changes = self.blob.hashes.changes();
        let apply = async {
            loop {
                self.change(|_, _| ());
                self.moved.notify_waiters();
                self.review.notify_one();
                let _ = changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            Err(error) = self.blob.hashes.fetch(&self.blob.callers) => error,
            never = apply => never,
        }
    }

    async fn until_abandoned(&self) {
        let mut wanted = None;
        loop {
            sleep(LINGER).await;
            let state = self.state.lock();
            if wanted.replace(state.wanted) == Some(state.wanted) && state.readers == 0 && !state.writes_file {
                return;
            }
        }
    }

    async fn until_stuck(&self) -> AskError {
        while self.state.lock().plan.stalled_for(self.started.elapsed()) < MAX_STALL {
            sleep(LINGER).await;
        }
        AskError::Unanswered(format!("no block has arrived for {} s", MAX_STALL.as_secs()))
    }

    /// Waits until `check` returns a value. Cancel safe.
    pub(crate) async fn until<T>(&self, check: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let moved = pin!(self.moved.notified());
            if let Some(value) = check(&self.state.lock()) {
                return value;
            }
            moved.await;
        }
    }

    /// Changes the state, and acts on the result. `change` also gets the plan's time.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State, Duration) -> T) -> T {
        let state = &mut *self.state.lock();
        let (now, position) = (self.started.elapsed(), |it: &State| {
            (it.plan.progress().next, it.limit, it.stage, it.readers, it.is_superseded)
        });
        let (before, told) = (position(state), state.plan.progress());
        let value = change(state, now);

        let passed = if state.writes_file { state.kept } else { state.kept.min(state.wanted) };
        state.limit = state.limit.max(passed + self.window);
        state.plan.allow(state.limit, self.blob.hashes.end());
        // Partners are a little behind, and the file shows a piece only once it has all of it.
        while let Some(oldest) = state.memory.first_entry().filter(|it| it.key() + self.window / 4 < passed)
            && (!state.writes_file || self.blob.file_has(&self.agent, *oldest.key()))
        {
            oldest.remove();
        }
        let first_if_over = |it: &State| it.exchanges.first().filter(|_| it.stage != Stage::Running).map(|(id, _)| *id);
        while let Some(spare) = state.plan.spare_exchange().or(first_if_over(state)) {
            state.end_exchange(spare);
        }
        let (requests, progress) = (state.plan.requests(now), state.plan.progress());
        for (id, outbox) in &state.exchanges {
            let wants = requests.iter().filter(|(exchange, _)| exchange == id).map(|(_, block)| *block);
            outbox.update(Some(progress), wants, (progress.imports, progress.stripes) != (told.imports, told.stripes));
        }
        if position(state) != before {
            self.moved.notify_waiters();
        }
        value
    }

    /// Verifies and keeps a block from a partner, or else from the feed.
    pub(crate) fn accept(
        &self,
        number: u32,
        path: Vec<[u8; 32]>,
        bytes: Bytes,
        from: Option<ExchangeId>,
    ) -> Result<(), PieceMismatch> {
        let (Self { agent, blob, .. }, len) = (self, bytes.len() as u64);
        let hash = blob.hashes.of(number).filter(|_| self.span.contains(&number)).ok_or(PieceMismatch)?;
        let chunk = blob.blocks.piece(number).verify(hash, blob.blocks.range(number), bytes, &path)?;
        self.change(|state, now| {
            if state.plan.received(number, from, now) {
                state.memory.insert(number, Block { chunk, path });
                let mut outboxes =
                    Vec::from_iter(living(&blob.outboxes).into_iter().map(|it| (it.offer([number]), it)));
                outboxes.sort_by_key(|(waiting, _)| *waiting);
                outboxes
                    .iter()
                    .rev()
                    .take(TOLD_AT_ONCE)
                    .filter(|(waiting, _)| *waiting > 0)
                    .for_each(|(_, outbox)| outbox.flush());
                agent.intake.lock().bytes += len;
                agent.reports.count_source(blob.digest, len, from.is_some());
                let (total, counter) = match from {
                    Some(_) => (&mut state.received.agents, &agent.metrics.from_agents),
                    None => (&mut state.received.nodes, &agent.metrics.from_nodes),
                };
                *total += len;
                counter.inc_by(len);
            }
        });
        Ok(())
    }

    fn flush_offers(&self) {
        living(&self.blob.outboxes).iter().filter(|outbox| outbox.offer([]) > 0).for_each(|outbox| outbox.flush());
    }

    pub(crate) fn block(&self, number: u32) -> Option<Block> {
        self.state.lock().memory.get(&number).cloned()
    }

    pub(crate) fn in_memory(&self) -> Vec<u32> {
        self.state.lock().memory.keys().copied().collect()
    }

    /// Waits until the fill has got past a block, or has stopped. Returns the block if it is in memory. Cancel safe.
    pub(crate) async fn wait_for(&self, number: u32) -> Option<BlobChunk> {
        self.until(|state| {
            let chunk = || state.memory.get(&number).map(|block| block.chunk.clone());
            (state.plan.progress().next > number || state.stage != Stage::Running).then(chunk)
        })
        .await
    }
}

impl State {
    /// Stops asking a partner. The exchange stays open while that one still asks this agent.
    pub(crate) fn end_exchange(&mut self, id: ExchangeId) {
        self.plan.end_exchange(id);
        self.exchanges.extract_if(.., |(other, _)| *other == id).for_each(|(_, outbox)| outbox.update(None, [], true));
    }
}
