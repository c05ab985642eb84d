//! An *exchange* is the connection between two partners for one span of a blob. Both sides offer what they have, and
//! answer wants. A side that has a fill for that span also asks.

mod outbox;

use std::{
    ops::Range,
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_fleet::{Member, Partner, SkipReason};
use flotilla_oci::Digest;
use futures_util::{SinkExt, Stream, StreamExt, stream};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout},
};

pub(crate) use self::outbox::Outbox;
use crate::{
    Agent, Connection, Message, Note,
    blob::{Blob, living},
    fill::{Fill, Stage},
    plan::{ExchangeId, WINDOW},
};

/// How long a side may take for its first message. It may wait for its own answer from a node.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// A block that must wait at least this long for the upload limit is announced.
const ANNOUNCED_WAIT: Duration = Duration::from_secs(1);
/// An agent that waits for blocks sends each partner a note in every other such period, at the least.
const HEARTBEAT: Duration = Duration::from_millis(600);
/// How long an exchange may carry nothing. It keeps its blob in the cache.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a partner may read nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

struct Exchange {
    agent: Arc<Agent>,
    blob: Arc<Blob>,
    other: Member,
    /// Whether the partner's offers count. An avoided one still hears how far the fill is, or it would turn to the
    /// nodes.
    is_trusted: bool,
    outbox: Arc<Outbox>,
    /// The fill that asks through this exchange.
    asker: Option<(Arc<Fill>, ExchangeId)>,
    /// Whether each side's last note has said that it wants nothing more.
    is_done: AtomicBool,
    is_other_done: AtomicBool,
}

/// Runs an exchange that `fill` has dialled. `waiting` is dropped once the partner has answered.
pub(crate) async fn open(fill: Arc<Fill>, partner: Partner, mut connection: Connection, waiting: impl Send) {
    let Partner { member, ticket, may_take, .. } = partner;
    let hello = Message::Hello { ticket, len: fill.blob.blocks.len, span: fill.span.clone() };
    if connection.sender.send(vec![hello]).await.is_err() {
        return fill.skip(member.id, SkipReason::Gone);
    }
    let (agent, blob, given) = (fill.agent.clone(), fill.blob.clone(), if may_take { fill.span.clone() } else { 0..0 });
    Exchange::new(agent, blob, member, given, Some(fill), connection.round_trip).run(connection, waiting).await;
}

impl Agent {
    /// Runs an exchange that another agent has dialled, if its ticket is valid and this agent has any of the blob.
    pub async fn serve(self: Arc<Self>, mut connection: Connection) {
        let greeting = async {
            let Message::Hello { ticket, len, span } = connection.receiver.next().await?.ok()? else { return None };
            let terms = ticket.open(&self.secret).filter(|terms| self.uptime_ms() <= terms.expires_ms)?;
            let digest: Digest = terms.digest.parse().ok()?;
            let blob =
                self.blob_for_partner(digest, terms.unproven_for.as_ref()).await.filter(|it| it.blocks.len == len)?;
            let is_trusted = !terms.is_avoided && self.avoided.get(&terms.holder.id).is_none();
            let is_alike =
                |fill: &Arc<Fill>| fill.span.start == span.start && fill.state.lock().stage == Stage::Running;
            let fill = living(&blob.fills).into_iter().find(is_alike);
            let given = span.start..span.end.min(blob.blocks.count());
            Some(Exchange {
                is_trusted,
                ..Exchange::new(self.clone(), blob, terms.holder, given, fill, connection.round_trip)
            })
        };
        if let Ok(Some(exchange)) = timeout(GREETING_TIMEOUT, greeting).await {
            self.reports.count_dials(true);
            exchange.run(connection, ()).await;
        }
    }
}

impl Exchange {
    fn new(
        agent: Arc<Agent>,
        blob: Arc<Blob>,
        other: Member,
        given: Range<u32>,
        fill: Option<Arc<Fill>>,
        round_trip: Duration,
    ) -> Self {
        let outbox = Arc::new(Outbox::new(given));
        blob.outboxes.lock().retain(|other| Weak::strong_count(other) > 0);
        blob.outboxes.lock().push(Arc::downgrade(&outbox));
        outbox.offer(blob.present(&agent, &outbox.span));
        let asker = fill.and_then(|fill| {
            let id = fill.change(|state, _| {
                state.plan.begin_exchange(other, round_trip).inspect(|id| state.exchanges.push((*id, outbox.clone())))
            })?;
            Some((fill, id))
        });
        Self { agent, blob, other, is_trusted: true, outbox, asker, is_done: false.into(), is_other_done: false.into() }
    }

    async fn run(self, Connection { mut sender, mut receiver, .. }: Connection, waiting: impl Send) {
        let ((wants, mut wanted), drain) = (mpsc::channel(WINDOW as usize), self.agent.host.tasks.drain());
        let is_over = || self.is_done.load(Relaxed) && self.is_other_done.load(Relaxed);
        let receive = async {
            let mut waiting = Some(waiting);
            while !is_over() {
                let patience = if waiting.is_some() { GREETING_TIMEOUT } else { IDLE_TIMEOUT };
                let Ok(Some(Ok(message))) = timeout(patience, receiver.next()).await else { break };
                self.handle(message, &wants)?;
                waiting = None;
            }
            Ok(())
        };
        let send = async {
            let answers = stream::poll_fn(|cx| wanted.poll_recv(cx)).then(|block| self.answer(block));
            let mut answers = pin!(answers.flat_map(|answer| self.throttled(answer)));
            while !is_over() {
                let (note, answer) = tokio::select! {
                    biased;
                    note = self.outbox.next() => (Some(note), None),
                    Some(answer) = answers.next() => (self.outbox.take(true), Some(answer)),
                };
                let is_last = note.as_ref().is_some_and(|note| note.progress.is_none());
                let messages = note.map(Message::Note).into_iter().chain(answer).collect();
                let Ok(Ok(())) = timeout(WRITE_TIMEOUT, sender.send(messages)).await else { break };
                self.is_done.fetch_or(is_last, Relaxed);
            }
        };
        let reason = tokio::select! {
            biased;
            received = receive => received.err().unwrap_or(SkipReason::Gone),
            () = send => SkipReason::Gone,
            Some(reason) = self.until_silent() => reason,
            () = drain.begun() => return,
        };
        if let Some((fill, id)) = &self.asker {
            if reason == SkipReason::Wrong || fill.state.lock().exchanges.iter().any(|(other, _)| other == id) {
                fill.skip(self.other.id, reason);
            }
            fill.change(|state, _| state.end_exchange(*id));
        }
    }

    async fn until_silent(&self) -> Option<SkipReason> {
        let (fill, id) = self.asker.as_ref()?;
        loop {
            if let Some(reason) = fill.change(|state, now| state.plan.judge_silence(*id, now)) {
                return Some(reason);
            }
            sleep(HEARTBEAT).await;
            // An agent that waits for its reader should count as stuck.
            if fill.state.lock().plan.is_waiting() {
                self.outbox.keep_alive();
            }
        }
    }

    fn handle(&self, message: Message, wanted: &mpsc::Sender<u32>) -> Result<(), SkipReason> {
        match (message, &self.asker) {
            (Message::Note(Note { progress, offers, wants }), asker) => {
                let offers = offers.into_iter().flatten().take(self.blob.blocks.count() as usize);
                self.outbox.omit(offers.clone());
                if let Some((fill, id)) = asker.as_ref().filter(|_| self.is_trusted) {
                    fill.change(|state, _| {
                        self.outbox.set_imported(
                            progress.filter(|_| state.plan.zone() != self.other.zone).map(|it| it.stripes),
                        );
                        state.plan.heard(*id, progress, offers);
                    });
                }
                if progress.is_none() && !self.is_other_done.swap(true, Relaxed) {
                    self.outbox.omit(self.outbox.span.clone());
                }
                let is_taken = |block| self.outbox.span.contains(&block) && wanted.try_send(block).is_ok();
                wants.into_iter().all(is_taken).then_some(()).ok_or(SkipReason::Gone)
            }
            (Message::Block { number, piece_hash, path, bytes }, Some((fill, id))) => {
                if self.blob.hashes.of(number).is_some_and(|own| own != piece_hash) {
                    let (digest, agent) = (self.blob.digest, self.other.id);
                    tracing::info!(%digest, %agent, "a partner has the bytes of another download");
                    return Err(SkipReason::Gone);
                }
                fill.accept(number, path, bytes, Some(*id)).map_err(|_| SkipReason::Wrong)
            }
            (Message::Lacks(blocks), Some((fill, id))) => {
                fill.change(|state, _| state.plan.withdrawn(*id, blocks));
                Ok(())
            }
            (Message::Throttled { milliseconds }, Some((fill, id))) => {
                fill.change(|state, now| state.plan.excuse(*id, now + Duration::from_millis(milliseconds.into())));
                Ok(())
            }
            _ => Err(SkipReason::Gone),
        }
    }

    async fn answer(&self, block: u32) -> Message {
        Box::pin(self.blob.message(&self.agent, block)).await.unwrap_or(Message::Lacks(block..block + 1))
    }

    /// Yields `answer` once the upload limit allows that. A long wait is announced, or it would look like a stall.
    fn throttled(&self, answer: Message) -> impl Stream<Item = Message> {
        let len = if let Message::Block { bytes, .. } = &answer { bytes.len() as u64 } else { 0 };
        let turn = self.agent.upload.as_ref().filter(|_| len > 0).map(|throttle| throttle.reserve(len));
        let wait = turn.map(|turn| turn - Instant::now()).filter(|wait| *wait >= ANNOUNCED_WAIT);
        let notice =
            wait.map(|wait| Message::Throttled { milliseconds: wait.as_millis().try_into().unwrap_or(u32::MAX) });
        stream::iter(notice).chain(stream::once(async move {
            if let Some(turn) = turn {
                sleep_until(turn).await;
            }
            self.agent.metrics.sent.inc_by(len);
            answer
        }))
    }
}
