//! Reads a range that lies far ahead of a fill, for clients that pull lazily. The `ranges` module finds the bytes.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_runtime::{ByteStream, Trail};
use flotilla_storage::BlobReader;
use tokio::sync::OwnedSemaphorePermit;

use super::ReadFallback;
use crate::{
    fill::Fill,
    ranges::{BlobRange, Budget, MAX_RANGE_LEN, RangeBody, RangeRequest, Sources},
};

/// A range that starts less than this far ahead of the fill waits for it. Plain and resumed downloads therefore read
/// only from the fill. They are verified, and cause no second request.
const MIN_DISTANCE: ByteLen = ByteLen::mib(1);

/// Requests a client's range in parts of at most [`MAX_RANGE_LEN`], one after the other.
pub(super) struct AheadRead {
    reader: ReadFallback,
    /// The bytes that have not been requested yet.
    rest: BlobRange,
    part: Option<RangeBody>,
    /// The client's trail. The read keeps a copy, because the response body is polled outside the request's scope.
    trail: Trail,
    _slot: OwnedSemaphorePermit,
}

impl AheadRead {
    /// Returns a stream of the bytes from the position of `blob` to `end`, or `None` if the caller should wait for
    /// `fill`. The stream never fails. It ends early instead, and the caller then reads the rest from the fill.
    pub(super) fn start(reader: &ReadFallback, fill: &Fill, blob: &BlobReader, end: u64) -> Option<ByteStream> {
        let range = ByteRange { start: blob.position(), end };
        if range.start < blob.readable().0.saturating_add(MIN_DISTANCE.0) {
            return None;
        }
        let sources = match (&fill.proof_origin, reader.origin.clone()) {
            (Some(_), origin) => Sources::OnlyOrigin(origin?),
            (None, Some(origin)) => Sources::NodesOrOrigin(origin),
            (None, None) => Sources::Nodes,
        };
        let Ok(slot) = Arc::clone(&reader.core.ranges.readers).try_acquire_owned() else {
            reader.core.metrics.ahead_fallbacks.inc();
            return None;
        };
        let rest = BlobRange { digest: fill.digest, len: blob.len(), range, sources };
        let read = Self { reader: reader.clone(), rest, part: None, trail: Trail::current(), _slot: slot };
        Some(ByteStream::new(futures_util::stream::unfold(read, |mut read| async move {
            if read.is_part_done() && read.rest.range.is_empty() {
                return None;
            }
            let Some(bytes) = read.chunk().await else {
                read.reader.core.metrics.ahead_fallbacks.inc();
                return None;
            };
            read.reader.core.metrics.ahead_bytes.inc_by(bytes.len() as u64);
            Some((Ok(bytes), read))
        })))
    }

    fn is_part_done(&self) -> bool {
        self.part.as_ref().is_none_or(RangeBody::is_done)
    }

    async fn chunk(&mut self) -> Option<Bytes> {
        if self.is_part_done() {
            self.part = self.trail.clone().scope(Box::pin(self.request_part())).await;
        }
        self.part.as_mut()?.chunk().await
    }

    async fn request_part(&mut self) -> Option<RangeBody> {
        let (core, ByteRange { start, end }) = (&self.reader.core, self.rest.range);
        let range = ByteRange { start, end: end.min(start.saturating_add(MAX_RANGE_LEN.0)) };
        let request = RangeRequest { wanted: BlobRange { range, ..self.rest.clone() }, priority: self.reader.priority };
        core.ranges.spend(Budget::Clients, &request.wanted)?;
        self.rest.range.start = range.end;
        let body = match core.cluster.region_head(&self.rest.digest, &[]) {
            Some(head) => core.request_range(head, &request).await?,
            None => RangeBody::new(core.open_range(request).await?, range),
        };
        if let Some(charge) = &self.reader.on_ahead {
            charge(ByteLen(range.len()));
        }
        Some(body)
    }
}
