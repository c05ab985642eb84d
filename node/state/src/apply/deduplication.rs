//! Applies each operation at most once, however often it is sent. Retries by a node are recognised by operation id, and
//! retries by a client by its idempotency key.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::{NodeId, OpId, Timestamp, codec, store::StoreError};
use flotilla_registry::{Refusal, access::PrincipalArn};

use super::Applier;
use crate::{
    IdempotencyKey, Outcome, Reply, Tables, View,
    format::{
        IDEMPOTENCY, IDEMPOTENCY_BY_TIME, PROCESSES, REPLIES, decode_row, empty_row, node_key, read_number, reply_key,
        time_key,
    },
    records::{ProposerSession, StoredOutcome},
};

/// Maximum number of replies that are stored for one process, to answer its retries. This is enough, because a process
/// never has more operations than this in flight.
const MAX_REPLIES: u64 = 1_024;

/// The replies to a node's operations are stored, so that a retry gets the same reply. They are deleted once the node
/// has proposed nothing for this long. A node stops retrying much earlier.
const REPLIES_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// How long the outcome for an idempotency key is kept. AWS SDKs stop retrying much earlier.
const OUTCOME_TTL: Duration = Duration::from_secs(15 * 60);

/// Maximum number of outcomes that are stored for idempotency keys. Beyond it, the oldest are deleted.
///
/// The limit is reached only if a client floods the API. Most of the deleted outcomes then belong to that client, so
/// others are hardly affected.
const MAX_OUTCOMES: u64 = 100_000;

/// Rows read per page.
const ROWS_PER_PAGE: usize = 256;

/// Returns the key under which the outcome of a client's call is stored: a hash of the principal and its idempotency
/// key.
pub(super) fn key_hash(by: &PrincipalArn, key: &IdempotencyKey) -> [u8; 32] {
    let bytes = codec::encode(1, &(by, key)).expect("serializing these types cannot fail");
    blake3::hash(&bytes).into()
}

impl View {
    /// Returns whether the call has succeeded already, so that its retry will get the stored outcome.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn has_outcome(&self, by: &PrincipalArn, key: Option<&IdempotencyKey>) -> Result<bool, StoreError> {
        let hash = key.map(|key| key_hash(by, key));
        Ok(self.tables().previous_outcome(hash.as_ref(), self.meta.time)?.is_some())
    }
}

impl Tables<'_> {
    /// Detects a retried API call, and returns the outcome of the original call. `key_hash` identifies the caller and
    /// its idempotency key. Only successful calls from the last 15 minutes are remembered.
    pub(super) fn previous_outcome(
        &self,
        key_hash: Option<&[u8; 32]>,
        now: Timestamp,
    ) -> Result<Option<Outcome>, StoreError> {
        let Some(key_hash) = key_hash else { return Ok(None) };
        let kept = self.row::<StoredOutcome>(IDEMPOTENCY, key_hash)?;
        Ok(kept.filter(|kept| now.since(kept.at) < OUTCOME_TTL).map(|kept| kept.outcome))
    }
}

impl Applier<'_, '_> {
    /// Detects a retry of operation `id`, so that the operation is not applied twice. Returns:
    /// - its stored reply, if it was already applied;
    /// - `StaleOperation`, if it is too old to tell;
    /// - `None`, if it is new.
    ///
    /// For a new operation, this also deletes the proposer's stored replies with sequence numbers below `acked_below`.
    /// The proposer has already received those.
    pub(super) fn previous_reply(&mut self, id: OpId, acked_below: u64) -> Result<Option<Reply>, StoreError> {
        let fresh = ProposerSession { boot: id.boot, floor: 0, kept: 0, last_at: self.meta.time };
        let mut process = match self.process(id.node)? {
            None => fresh,
            Some(process) if process.boot > id.boot => return Ok(Some(Err(Refusal::StaleOperation))),
            Some(process) if process.boot < id.boot => {
                self.raise_floor(id.node, process, None)?;
                fresh
            }
            Some(process) => process,
        };
        if let Some(reply) = self.tables().row::<Reply>(REPLIES, &reply_key(id))? {
            return Ok(Some(reply));
        }
        if id.seq < process.floor {
            return Ok(Some(Err(Refusal::StaleOperation)));
        }
        // `acked_below` means that the proposing node has received the replies to all operations with lower numbers.
        // That cannot include this operation, which has no reply yet. So limit the value to this operation's number.
        let acked_below = acked_below.min(id.seq);
        if acked_below > process.floor {
            process = self.raise_floor(id.node, process, Some(acked_below))?;
        }
        process.last_at = self.meta.time;
        self.put(PROCESSES, node_key(id.node), &process)?;
        Ok(None)
    }

    pub(super) fn store_reply(&mut self, id: OpId, reply: &Reply) -> Result<(), StoreError> {
        let Some(mut process) = self.process(id.node)? else { return Ok(()) };
        self.put(REPLIES, reply_key(id), reply)?;
        process.kept = process.kept.saturating_add(1);
        if process.kept > MAX_REPLIES {
            let oldest = self.stored_sequence_numbers(id.node, &process)?.first().copied();
            process = self.raise_floor(id.node, process, oldest.map(|seq| seq.saturating_add(1)))?;
        }
        self.put(PROCESSES, node_key(id.node), &process)
    }

    /// Deletes the stored replies to the operations of `node` that are numbered below `to`. With `None`, deletes all
    /// its replies.
    ///
    /// A stored reply is what keeps a retried operation from being applied twice. So retries of these operations must
    /// be refused from now on. For that, this raises `process.floor`, the lowest number that is still accepted.
    fn raise_floor(
        &mut self,
        node: NodeId,
        mut process: ProposerSession,
        to: Option<u64>,
    ) -> Result<ProposerSession, StoreError> {
        loop {
            let kept = self.stored_sequence_numbers(node, &process)?;
            let below: Vec<u64> = kept.iter().copied().filter(|seq| to.is_none_or(|to| *seq < to)).collect();
            for seq in &below {
                self.remove(REPLIES, reply_key(OpId { node, boot: process.boot, seq: *seq }))?;
                process.kept = process.kept.saturating_sub(1);
                process.floor = seq.saturating_add(1);
            }
            if below.is_empty() || below.len() < kept.len() {
                process.floor = process.floor.max(to.unwrap_or_default());
                return Ok(process);
            }
        }
    }

    /// Lists the operations from `process` that still have a stored reply. Returns their sequence numbers, at most one
    /// page of them.
    ///
    /// The scan starts at `process.floor`, because all replies below that number have been deleted.
    fn stored_sequence_numbers(&self, node: NodeId, process: &ProposerSession) -> Result<Vec<u64>, StoreError> {
        let mut prefix = reply_key(OpId { node, boot: process.boot, seq: 0 });
        prefix.truncate(prefix.len() - size_of::<u64>());
        let after = process.floor.checked_sub(1).map(u64::to_be_bytes);
        let page =
            self.tables().scan_prefix(REPLIES, &prefix, after.as_ref().map(<[u8; 8]>::as_slice), ROWS_PER_PAGE)?;
        page.iter().map(|(seq, _)| read_number(REPLIES, seq)).collect()
    }

    /// Deletes the stored replies of a node that has proposed nothing for a long time, and so will not retry any more.
    /// Handles at most one node per call, to keep the write batch small.
    pub(super) fn expire_replies(&mut self) -> Result<(), StoreError> {
        let mut after: Option<Bytes> = None;
        loop {
            let page = self.tables().scan_prefix(PROCESSES, &[], after.as_deref(), ROWS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());
            for (key, row) in &page {
                let process: ProposerSession = decode_row(PROCESSES, row)?;
                if process.kept > 0 && self.meta.time.since(process.last_at) >= REPLIES_TTL {
                    return self.forget_replies(NodeId(read_number(PROCESSES, key)?));
                }
            }
        }
    }

    /// Deletes the stored replies to the operations that `node` proposed. Such replies are kept only to answer retries.
    pub(super) fn forget_replies(&mut self, node: NodeId) -> Result<(), StoreError> {
        let Some(process) = self.process(node)? else { return Ok(()) };
        let process = self.raise_floor(node, process, None)?;
        self.put(PROCESSES, node_key(node), &process)
    }

    fn process(&self, node: NodeId) -> Result<Option<ProposerSession>, StoreError> {
        self.tables().row(PROCESSES, &node_key(node))
    }

    pub(super) fn store_outcome(&mut self, key_hash: Option<[u8; 32]>, outcome: &Outcome) -> Result<(), StoreError> {
        let Some(key_hash) = key_hash else { return Ok(()) };
        let at = self.meta.time;
        match self.tables().row::<StoredOutcome>(IDEMPOTENCY, &key_hash)? {
            Some(expired) => self.remove(IDEMPOTENCY_BY_TIME, time_key(expired.at, &key_hash))?,
            None => self.counters.idempotency = self.counters.idempotency.saturating_add(1),
        }
        self.put(IDEMPOTENCY, key_hash.to_vec(), &StoredOutcome { at, outcome: outcome.clone() })?;
        self.overlay.write(IDEMPOTENCY_BY_TIME, time_key(at, &key_hash), Some(empty_row()))?;
        if self.counters.idempotency > MAX_OUTCOMES {
            let oldest = self.tables().scan_prefix(IDEMPOTENCY_BY_TIME, &[], None, 1)?;
            if let Some((key, _)) = oldest.first() {
                self.forget_outcome(key)?;
            }
        }
        Ok(())
    }

    /// Deletes up to `limit` expired outcomes, oldest first.
    pub(super) fn expire_outcomes(&mut self, limit: usize) -> Result<(), StoreError> {
        for (key, _) in self.tables().scan_prefix(IDEMPOTENCY_BY_TIME, &[], None, limit)? {
            if self.meta.time.since(Timestamp(read_number(IDEMPOTENCY_BY_TIME, &key)?)) < OUTCOME_TTL {
                break;
            }
            self.forget_outcome(&key)?;
        }
        Ok(())
    }

    fn forget_outcome(&mut self, time_key: &[u8]) -> Result<(), StoreError> {
        let key_hash = time_key.get(8..).unwrap_or_default();
        self.remove(IDEMPOTENCY, key_hash.to_vec())?;
        self.remove(IDEMPOTENCY_BY_TIME, time_key.to_vec())?;
        self.counters.idempotency = self.counters.idempotency.saturating_sub(1);
        Ok(())
    }
}
