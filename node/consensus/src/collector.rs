//! Operations of this node on their way into the log: gathered while others are under way, numbered, sent, answered.
//!
//! openraft writes and syncs each entry by itself, so many operations share one. An idle collector sends at once: waiting
//! pays only when there is something to wait for.

use std::{sync::Arc, time::Duration};

use flotilla_base::{BootId, ByteLen, NodeId, OpId, Timestamp, codec::CodecError};
use flotilla_registry::access::PrincipalArn;
use flotilla_state::{COMMAND_LIMIT, Command, CommandBatch, IdempotencyKey, Op, Outcome};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{ProposeError, consensus::DEADLINE, numbers::Numbers, types::Replies, way::Way};

/// Longest wait for company while an entry is under way.
const GATHER: Duration = Duration::from_millis(1);
/// Most operations in an entry; beyond it the gain of sharing is small and the wait for the last one is not.
const BATCH_OPS: usize = 64;
/// Entries under way: one that is synced or replicated, the next behind it. More would only split the batches.
const IN_FLIGHT: usize = 4;
/// What a client is told to wait when there was no agreement: an election is over by then.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);

/// One operation that waits for its answer.
pub(crate) struct Pending {
    /// Numbered when it is sent.
    command: Command,
    /// Upper bound of what it takes in an entry.
    len_bytes: u64,
    /// Nobody waits longer.
    deadline: Instant,
    reply: Reply,
}

type Reply = oneshot::Sender<Result<Outcome, ProposeError>>;
pub(crate) type Answer = oneshot::Receiver<Result<Outcome, ProposeError>>;

impl Pending {
    /// # Errors
    /// [`ProposeError::TooLarge`] for what would not fit into an entry alone.
    pub(crate) fn new(
        by: PrincipalArn,
        idempotency: Option<IdempotencyKey>,
        op: Op,
    ) -> Result<(Self, Answer), ProposeError> {
        // The largest numbers take the most bytes.
        let id = OpId { node: NodeId(u64::MAX), boot: BootId(u64::MAX), seq: u64::MAX };
        let command = Command { id, acked_below: u64::MAX, by, idempotency, op };
        let mut alone = CommandBatch { at: Timestamp(u64::MAX), commands: vec![command] };
        let len_bytes = match alone.encode() {
            Ok(bytes) => bytes.len() as u64,
            Err(CodecError::TooLong { len, limit }) => return Err(ProposeError::TooLarge { len, limit }),
            Err(_) => return Err(ProposeError::TooLarge { len: ByteLen(u64::MAX), limit: COMMAND_LIMIT }),
        };
        let command = alone.commands.pop().expect("it was put there above");
        let (reply, answer) = oneshot::channel();
        Ok((Self { command, len_bytes, deadline: Instant::now() + DEADLINE, reply }, answer))
    }
}

pub(crate) struct Collector {
    way: Way,
    numbers: Arc<Numbers>,
    queue: mpsc::Receiver<Pending>,
    /// The first of the next batch: it did not fit into the one before.
    held: Option<Pending>,
    in_flight: JoinSet<()>,
}

impl Collector {
    pub(crate) fn new(way: Way, numbers: Arc<Numbers>, queue: mpsc::Receiver<Pending>) -> Self {
        Self { way, numbers, queue, held: None, in_flight: JoinSet::new() }
    }

    /// Runs until every sender is gone and everything has its answer.
    pub(crate) async fn run(mut self) {
        while let Some(first) = self.first().await {
            let batch = self.gather(first).await;
            self.send(batch);
        }
        while self.in_flight.join_next().await.is_some() {}
    }

    async fn first(&mut self) -> Option<Pending> {
        if let Some(held) = self.held.take() {
            return Some(held);
        }
        loop {
            tokio::select! {
                Some(_) = self.in_flight.join_next() => {}
                first = self.queue.recv() => return first,
            }
        }
    }

    /// The operations of the next entry: those that wait already, and while an entry is under way those that come within
    /// [`GATHER`], or until there is room for another entry.
    async fn gather(&mut self, first: Pending) -> Vec<Pending> {
        let deadline = Instant::now() + GATHER;
        let mut len_bytes = first.len_bytes;
        let mut batch = vec![first];
        loop {
            let full = batch.len() >= BATCH_OPS || self.held.is_some();
            let room = self.in_flight.len() < IN_FLIGHT;
            if full && room {
                return batch;
            }
            tokio::select! {
                biased;
                next = self.queue.recv(), if !full => match next {
                    Some(next) if len_bytes.saturating_add(next.len_bytes) > COMMAND_LIMIT.0 => self.held = Some(next),
                    Some(next) => {
                        len_bytes = len_bytes.saturating_add(next.len_bytes);
                        batch.push(next);
                    }
                    None => return batch,
                },
                Some(_) = self.in_flight.join_next() => {}
                () = std::future::ready(()), if self.in_flight.is_empty() => return batch,
                () = sleep_until(deadline), if room => return batch,
            }
        }
    }

    fn send(&mut self, mut batch: Vec<Pending>) {
        // Nobody waits for these any more, and nothing has happened yet.
        batch.retain(|pending| !pending.reply.is_closed());
        let Some(deadline) = batch.iter().map(|pending| pending.deadline).max() else { return };
        let len_bytes = batch.iter().map(|pending| pending.len_bytes).sum();
        let (mut commands, mut replies) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        for Pending { command, reply, .. } in batch {
            commands.push(self.numbers.give(command));
            replies.push(reply);
        }
        let (way, numbers) = (self.way.clone(), self.numbers.clone());
        self.in_flight.spawn(async move {
            let answer = way.carry(&commands, len_bytes, deadline).await;
            numbers.settle(&commands);
            respond(replies, answer);
        });
    }
}

fn respond(waiting: Vec<Reply>, answer: Result<Replies, ProposeError>) {
    match answer {
        Ok(Replies(replies)) => {
            for (waiting, reply) in waiting.into_iter().zip(replies) {
                // Who no longer waits has been told that the outcome is unknown.
                let _ = waiting.send(reply.map_err(ProposeError::Refused));
            }
        }
        Err(error) => {
            for waiting in waiting {
                let _ = waiting.send(Err(error.clone()));
            }
        }
    }
}
