//! Verifies one source's stream unit by unit, and stores it.

use bytes::{Bytes, BytesMut};
use flotilla_fleet::SkipReason;
use flotilla_runtime::ByteStream;
use flotilla_storage::{PartialWriter, Piece, StorageError, UNIT_BYTES};
use prometheus_client::metrics::counter::Counter;

use super::{Fill, Stop};

/// Copies `units`, which starts at the writer's offset, and returns why that ended early. Cancel safe: the writer's
/// offset stays at the start of a unit.
pub(super) async fn copy(
    fill: &Fill,
    writer: &mut PartialWriter,
    units: ByteStream,
    received: &Counter,
) -> Result<Option<Stop>, StorageError> {
    let (mut input, wrong) = (Input { stream: units, ready: Bytes::new() }, Some(Stop::Skip(SkipReason::Wrong)));
    while writer.resume_at() < fill.len.0 {
        let piece = Piece::containing(writer.resume_at(), fill.len);
        let Some(list) = input.take(piece.unit_hashes_len(), 1).await else { return Ok(Some(Stop::Cut)) };
        // The list is kept for a while, and must not keep a network buffer with it.
        let list = Bytes::copy_from_slice(&list);
        let hash = fill.held_up_by(fill.hashes.of(piece.number)).await;
        let Ok(verifier) = piece.verifier(hash, list.clone()) else { return Ok(wrong) };
        fill.keep_unit_hashes(piece.number, list);
        while let left @ 1.. = piece.range.end - writer.resume_at() {
            let taken = input.take(left.min(UNIT_BYTES) as usize, (left / UNIT_BYTES).max(1) as usize).await;
            let Some(bytes) = taken else { return Ok(Some(Stop::Cut)) };
            received.inc_by(bytes.len() as u64);
            let Ok(chunk) = verifier.verify(writer.resume_at(), bytes) else { return Ok(wrong) };
            fill.held_up_by(writer.write_chunk(chunk)).await?;
            fill.offset.send_replace(writer.resume_at());
        }
    }
    Ok(None)
}

struct Input {
    stream: ByteStream,
    ready: Bytes,
}

impl Input {
    /// Returns at least one and at most `most` parts of `size` bytes, as soon as one has arrived. Returns `None` if the
    /// stream ends first.
    async fn take(&mut self, size: usize, most: usize) -> Option<Bytes> {
        let mut joined = BytesMut::new();
        while joined.len() < size {
            if self.ready.is_empty() {
                self.ready = self.stream.chunk().await?.ok()?;
            }
            if joined.is_empty() && self.ready.len() >= size {
                return Some(self.ready.split_to(size * most.min(self.ready.len() / size)));
            }
            joined.reserve(size - joined.len());
            joined.extend_from_slice(&self.ready.split_to(self.ready.len().min(size - joined.len())));
        }
        Some(joined.freeze())
    }
}
