//! One stream to an agent, on its way over the links of both ends.

use std::{future::pending, time::Duration};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::{ByteStream, TaskGate};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep_until};

use super::{disk::Pattern, machines::FIRST_MACHINE};
use crate::bandwidth::{Bandwidth, DELAY};

/// The size of a TLS record, which a receiver gets only as a whole.
pub(super) const RECORD_BYTES: usize = 16 << 10;

pub(super) struct Sending {
    pub links: Bandwidth,
    pub from: NodeId,
    pub to: NodeId,
    pub gate: TaskGate,
    pub body: ByteStream,
    pub pattern: Pattern,
    /// The blob's offset of the next bytes.
    pub offset: u64,
    /// Maximum number of bytes that are delivered at once.
    pub batch_bytes: usize,
    pub bytes_per_second: u64,
    /// Bytes that the sender has written, and that are not on their way yet.
    pub ready: Option<Bytes>,
    /// When the last batch has left the link.
    pub link_free: Instant,
}

impl Sending {
    /// Returns the next batch once it has arrived, or `None` at the end.
    pub(super) async fn next(&mut self) -> Option<Bytes> {
        // If the sender had these bytes while the last ones were on their way, its link did not pause.
        let has_paused = !self.has_more();
        if has_paused {
            self.ready = self.body.chunk().await.and_then(Result::ok);
        }
        if !self.gate.is_open() {
            pending::<()>().await;
        }
        let batch = self.take_batch()?;
        if has_paused {
            // An agent had a batch's first record this much earlier than its last. A node has them all at once.
            let earlier_bytes = if self.from.0 >= FIRST_MACHINE { batch.len().saturating_sub(RECORD_BYTES) } else { 0 };
            let head_start = Duration::from_secs_f64(earlier_bytes as f64 / self.bytes_per_second as f64);
            self.link_free = self.link_free.max(self.links.exact_now(self.from) - head_start);
        }
        self.link_free = self.links.book(self.from, self.to, batch.len() as u64, self.link_free);
        sleep_until(self.link_free + DELAY).await;
        self.links.record_arrival(self.to, self.link_free + DELAY);
        Some(batch)
    }

    fn has_more(&mut self) -> bool {
        if self.ready.is_none() {
            self.ready = self.body.chunk().now_or_never().flatten().and_then(Result::ok);
        }
        self.ready.is_some()
    }

    /// Takes the ready bytes of the blob as a part of the shared pattern, so that thousands of caches hold no copies of
    /// them. Takes anything else, such as hashes and wrong bytes, as it is.
    fn take_batch(&mut self) -> Option<Bytes> {
        let (start, mut len) = (self.offset, 0);
        while len < self.batch_bytes && self.has_more() {
            let ready = self.ready.as_mut()?;
            let part = ready.len().min(self.batch_bytes - len);
            if !self.pattern.matches(self.offset, &ready[..part]) {
                break;
            }
            self.ready = Some(ready.split_off(part)).filter(|rest| !rest.is_empty());
            (self.offset, len) = (self.offset + part as u64, len + part);
        }
        if len == 0 { self.ready.take() } else { Some(self.pattern.slice(start, len)) }
    }
}
