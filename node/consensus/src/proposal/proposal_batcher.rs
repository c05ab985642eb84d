//! Combines this node's operations into shared log entries. This saves messages and disk syncs.
//!
//! The batcher gives each operation an id, sends the batch, and returns each result to its caller. It waits for more
//! operations only while an earlier entry is in flight. Otherwise it sends immediately, because waiting only pays off
//! under load.

use std::{sync::Arc, time::Duration};

use flotilla_base::{BootId, ByteLen, NodeId, OpId, Timestamp, codec::CodecError};
use flotilla_registry::access::PrincipalArn;
use flotilla_state::{COMMAND_LIMIT, Command, CommandBatch, IdempotencyKey, Op, Outcome};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{
    ProposeError,
    consensus::PROPOSE_TIMEOUT,
    proposal::{leader_client::LeaderClient, op_ids::OpIdAllocator},
    types::Replies,
};

/// How long a batch waits for more operations while another entry is in flight.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// Maximum number of operations in one entry. Larger batches save little and add latency.
const MAX_BATCH_OPS: usize = 64;
/// Maximum number of log entries that are proposed but not yet answered. This many are enough to keep the disk and the
/// network busy. A higher limit would only spread the same operations over more, smaller entries.
const MAX_IN_FLIGHT: usize = 4;
/// How long a client is told to wait before retrying when there was no quorum. An election is over by then.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);

/// An operation that is waiting for its result.
pub(crate) struct PendingOp {
    /// The command, whose id is assigned when it is sent.
    command: Command,
    /// An upper bound on the command's encoded size.
    len_bytes: u64,
    /// The time at which the caller stops waiting.
    deadline: Instant,
    reply: ResultSender,
}

type ResultSender = oneshot::Sender<Result<Outcome, ProposeError>>;
pub(crate) type ResultReceiver = oneshot::Receiver<Result<Outcome, ProposeError>>;

impl PendingOp {
    /// Creates a pending operation and the receiver for its result.
    ///
    /// # Errors
    /// [`ProposeError::TooLarge`] if the operation alone would not fit into an entry.
    pub(crate) fn new(
        by: PrincipalArn,
        idempotency: Option<IdempotencyKey>,
        op: Op,
    ) -> Result<(Self, ResultReceiver), ProposeError> {
        // Measure the encoded size of the command. Its id and time are not known yet, so use the largest values, which
        // have the longest encoding.
        let id = OpId { node: NodeId(u64::MAX), boot: BootId(u64::MAX), seq: u64::MAX };
        let command = Command { id, acked_below: u64::MAX, by, idempotency, op };
        let mut single = CommandBatch { at: Timestamp(u64::MAX), commands: vec![command] };
        let len_bytes = match single.encode() {
            Ok(bytes) => bytes.len() as u64,
            Err(CodecError::TooLong { len, limit }) => return Err(ProposeError::TooLarge { len, limit }),
            Err(_) => return Err(ProposeError::TooLarge { len: ByteLen(u64::MAX), limit: COMMAND_LIMIT }),
        };
        let command = single.commands.pop().expect("the batch was built with one command");
        let (reply, answer) = oneshot::channel();
        Ok((Self { command, len_bytes, deadline: Instant::now() + PROPOSE_TIMEOUT, reply }, answer))
    }
}

pub(crate) struct ProposalBatcher {
    leader_client: LeaderClient,
    op_ids: Arc<OpIdAllocator>,
    queue: mpsc::Receiver<PendingOp>,
    /// An operation that did not fit into the previous batch, and starts the next one.
    overflow: Option<PendingOp>,
    in_flight: JoinSet<()>,
}

impl ProposalBatcher {
    pub(crate) fn new(
        leader_client: LeaderClient,
        op_ids: Arc<OpIdAllocator>,
        queue: mpsc::Receiver<PendingOp>,
    ) -> Self {
        Self { leader_client, op_ids, queue, overflow: None, in_flight: JoinSet::new() }
    }

    /// Runs until every sender is dropped and every operation has its result.
    pub(crate) async fn run(mut self) {
        while let Some(first) = self.next_first_op().await {
            let batch = self.collect_batch(first).await;
            self.send(batch);
        }
        while self.in_flight.join_next().await.is_some() {}
    }

    async fn next_first_op(&mut self) -> Option<PendingOp> {
        if let Some(overflow) = self.overflow.take() {
            return Some(overflow);
        }
        loop {
            tokio::select! {
                Some(_) = self.in_flight.join_next() => {}
                first = self.queue.recv() => return first,
            }
        }
    }

    /// Collects the operations for the next log entry. How long this waits depends on the number of earlier entries in
    /// flight:
    /// - With none, it takes the operations that are already queued and returns at once.
    /// - With some, it waits up to [`BATCH_DELAY`] for more operations.
    /// - With `MAX_IN_FLIGHT`, it also waits until one of those entries has finished.
    async fn collect_batch(&mut self, first: PendingOp) -> Vec<PendingOp> {
        let deadline = Instant::now() + BATCH_DELAY;
        let mut len_bytes = first.len_bytes;
        let mut batch = vec![first];
        loop {
            let full = batch.len() >= MAX_BATCH_OPS || self.overflow.is_some();
            let room = self.in_flight.len() < MAX_IN_FLIGHT;
            if full && room {
                return batch;
            }
            tokio::select! {
                biased;
                next = self.queue.recv(), if !full => match next {
                    Some(next) if len_bytes.saturating_add(next.len_bytes) > COMMAND_LIMIT.0 => self.overflow = Some(next),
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

    fn send(&mut self, mut batch: Vec<PendingOp>) {
        // Drop operations whose callers have stopped waiting. They have not been sent yet, so this is safe.
        batch.retain(|pending| !pending.reply.is_closed());
        let Some(deadline) = batch.iter().map(|pending| pending.deadline).max() else { return };
        let len_bytes = batch.iter().map(|pending| pending.len_bytes).sum();
        let (mut commands, mut replies) = (Vec::with_capacity(batch.len()), Vec::with_capacity(batch.len()));
        for PendingOp { command, reply, .. } in batch {
            commands.push(self.op_ids.assign(command));
            replies.push(reply);
        }
        let (leader_client, op_ids) = (self.leader_client.clone(), self.op_ids.clone());
        self.in_flight.spawn(async move {
            let answer = leader_client.propose(&commands, len_bytes, deadline).await;
            op_ids.finish(&commands);
            respond(replies, answer);
        });
    }
}

fn respond(waiting: Vec<ResultSender>, answer: Result<Replies, ProposeError>) {
    match answer {
        Ok(Replies(replies)) => {
            for (waiting, reply) in waiting.into_iter().zip(replies) {
                // Sending fails only if the caller has stopped waiting. Such a caller already treats the outcome as
                // unknown, so the reply can be dropped.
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
