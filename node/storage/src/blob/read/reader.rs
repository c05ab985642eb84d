use std::{
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::Digest;
use flotilla_runtime::BoxFuture;

use super::buffers::{Buffer, ChunkCounter, ChunkGuard, Reservation, SMALL_BYTES};
use crate::blob::{
    StorageError,
    integrity::{
        block_checksums::{ExpectedBlocks, PieceSums},
        pieces,
    },
    layout::io_error,
    open_blob::{OpenBlob, Phase, Pin},
    store::Inner,
    write::resume::read_at,
};

/// Maximum chunk size when reading a partial blob. Smaller chunks are forwarded sooner, and use less memory when many
/// downloads run at once.
const GROWING_CHUNK_BYTES: u64 = 256 << 10;
/// Reads up to this size are first tried directly on the async thread. If the bytes are in the page cache, that is
/// cheaper than switching to a blocking thread.
const INLINE_BYTES: u64 = 64 << 10;

/// Reads a complete or partial blob, and verifies every byte that it reads from the disk. The blob cannot be removed
/// while the reader exists.
///
/// The reader adapts to the speed of its caller:
/// - A caller that drops each chunk before it asks for the next counts as fast. It gets large chunks, and one chunk is
///   read ahead.
/// - Any other caller gets small chunks, without read-ahead.
///
/// All readers share a memory budget. While it is used up, fast callers are treated like slow ones.
pub struct BlobReader {
    inner: Arc<Inner>,
    pin: Pin,
    /// Offset of the next byte to return.
    next: u64,
    /// Offset at which the next file read starts. It equals `next`, unless a chunk is being read ahead. Then it is the
    /// end of that chunk.
    read_offset: u64,
    end: u64,
    ahead: Option<PendingRead>,
    growth: Option<BoxFuture<'static, ()>>,
    live_chunks: ChunkCounter,
    /// Whether a chunk has been returned yet.
    has_returned_chunk: bool,
    /// Whether this reader is waiting for the blob to be completely written, because it has found a damaged piece.
    ///
    /// The caller will continue from another node's copy, and needs the hashes of all pieces to verify it. Those hashes
    /// exist only once the blob is complete. The reader then reads the damaged piece again, fails, and quarantines the
    /// blob.
    awaits_completion: bool,
}

enum PendingRead {
    Reading(BoxFuture<'static, Result<Bytes, StorageError>>),
    Read(Result<Bytes, StorageError>),
}

enum NextStep {
    Read { upto: u64, is_complete: bool },
    Wait,
    Done,
    Fail(StorageError),
}

impl BlobReader {
    pub(in crate::blob) fn new(inner: Arc<Inner>, pin: Pin) -> Self {
        let end = pin.blob().len;
        let live_chunks = ChunkCounter::default();
        Self {
            inner,
            pin,
            next: 0,
            read_offset: 0,
            end,
            ahead: None,
            growth: None,
            live_chunks,
            has_returned_chunk: false,
            awaits_completion: false,
        }
    }

    pub fn digest(&self) -> &Digest {
        &self.blob().digest
    }

    /// Returns the length of the entire blob, regardless of the selected range.
    pub fn len(&self) -> ByteLen {
        ByteLen(self.blob().len)
    }

    pub fn is_empty(&self) -> bool {
        self.blob().len == 0
    }

    /// Returns the offset of the next byte to be returned. After an error, another source can continue from there.
    pub fn position(&self) -> u64 {
        self.next
    }

    /// Returns the BLAKE3 hash of each piece, or `None` while the blob is partial. The hashes remain available if a
    /// complete blob turns out to be damaged.
    pub fn pieces(&self) -> Option<&[[u8; 32]]> {
        self.blob().pieces.get().map(Vec::as_slice)
    }

    /// Returns the BLAKE3 hash of the entire blob, or `None` while the blob is partial.
    pub fn root(&self) -> Option<[u8; 32]> {
        self.pieces().map(pieces::root)
    }

    /// Returns how many bytes from the start can be read now.
    pub fn readable(&self) -> ByteLen {
        match &*self.blob().phase.borrow() {
            Phase::Growing { readable } => ByteLen(*readable),
            Phase::Complete => self.len(),
            Phase::Failed(_) => ByteLen(0),
        }
    }

    /// Returns whether the blob has matched its digest, which means that all bytes returned so far were correct.
    pub fn is_verified(&self) -> bool {
        self.blob().pieces.get().is_some()
    }

    /// Reads `range` from the blob's file without verification, even if the blob has failed. Use the result only for
    /// comparison with correct bytes, and never serve it.
    pub fn read_unverified(&self, range: ByteRange) -> BoxFuture<'static, Result<Bytes, StorageError>> {
        let (inner, blob, live_chunks) = (self.inner.clone(), self.blob().clone(), ChunkCounter::default());
        let read = move || {
            let len = range.len() as usize;
            let mut buffer = inner.buffers.get(len);
            let path = inner.layout.partial(&blob.digest).data;
            read_exact(&blob, range.start, buffer.as_mut()).map_err(io_error("read", &path))?;
            Ok(buffer.into_bytes(0..len, live_chunks.track(None)))
        };
        Box::pin(self.inner.host.blocking.run(read))
    }

    /// Waits until the blob's content has been checked against its digest, and returns whether it matched. Also returns
    /// `false` if the writer gave up. This does not wait for the blob to be synced to disk.
    pub fn matched(&self) -> BoxFuture<'static, bool> {
        let blob = self.blob().clone();
        Box::pin(async move {
            let mut phase = blob.phase.subscribe();
            // Wait until the whole blob is readable. Its last bytes become readable only after the digest has matched.
            // An empty blob would pass this test at once, so `max(1)` makes it wait for the end of the `Growing` phase
            // instead.
            let grows = |phase: &Phase| matches!(phase, Phase::Growing { readable } if *readable < blob.len.max(1));
            phase.wait_for(|phase| !grows(phase)).await.is_ok_and(|phase| !matches!(*phase, Phase::Failed(_)))
        })
    }

    /// Restricts the reader to `range`, clamped to the blob's length, and moves it to the start of that range.
    #[must_use]
    pub fn range(mut self, range: ByteRange) -> Self {
        self.end = range.end.min(self.blob().len);
        self.next = range.start.min(self.end);
        self.read_offset = self.next;
        self.ahead = None;
        self.growth = None;
        self
    }

    /// Returns a new reader of the entire blob.
    #[must_use]
    pub fn reopen(&self) -> Self {
        Self::new(self.inner.clone(), self.pin.clone())
    }

    pub(in crate::blob) fn blob(&self) -> &Arc<OpenBlob> {
        self.pin.blob()
    }

    /// Polls for the next chunk. Returns `None` at the end of the range, and after an error.
    ///
    /// Yields [`StorageError::Quarantined`] for a damaged piece, and the writer's error if a partial blob fails.
    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, StorageError>>> {
        loop {
            match self.ahead.take() {
                Some(PendingRead::Reading(mut reading)) => match reading.as_mut().poll(cx) {
                    Poll::Ready(read) => self.ahead = Some(PendingRead::Read(read)),
                    Poll::Pending => {
                        self.ahead = Some(PendingRead::Reading(reading));
                        return Poll::Pending;
                    }
                },
                Some(PendingRead::Read(Ok(bytes))) => {
                    self.next = self.read_offset;
                    self.read_ahead(cx);
                    return Poll::Ready(Some(Ok(bytes)));
                }
                Some(PendingRead::Read(Err(StorageError::Quarantined { .. }))) if !self.awaits_completion => {
                    self.awaits_completion = true;
                    self.read_offset = self.next;
                }
                Some(PendingRead::Read(Err(error))) => return self.fail(error),
                None => match self.plan() {
                    NextStep::Read { upto, is_complete } => {
                        let reservation = if self.live_chunks.count() == 0 { self.reserve(upto) } else { None };
                        let upto = if reservation.is_some() { upto } else { upto.min(small_end(self.read_offset)) };
                        self.read(upto, is_complete, reservation, cx);
                    }
                    NextStep::Done => return Poll::Ready(None),
                    NextStep::Fail(error) => return self.fail(error),
                    NextStep::Wait => std::task::ready!(self.wait(cx)),
                },
            }
        }
    }

    /// Returns the next chunk, as [`Self::poll_chunk`] does. Cancel safe.
    pub async fn chunk(&mut self) -> Option<Result<Bytes, StorageError>> {
        std::future::poll_fn(|cx| self.poll_chunk(cx)).await
    }

    fn fail(&mut self, error: StorageError) -> Poll<Option<Result<Bytes, StorageError>>> {
        self.end = self.next;
        self.read_offset = self.next;
        Poll::Ready(Some(Err(error)))
    }

    fn plan(&self) -> NextStep {
        if self.read_offset >= self.end {
            return NextStep::Done;
        }
        match &*self.blob().phase.borrow() {
            Phase::Failed(error) => NextStep::Fail(error.clone()),
            Phase::Complete => NextStep::Read { upto: pieces::end_of(self.read_offset, self.end), is_complete: true },
            Phase::Growing { readable } if *readable > self.read_offset && !self.awaits_completion => {
                let upto = pieces::end_of(self.read_offset, self.end)
                    .min(*readable)
                    .min(self.read_offset + GROWING_CHUNK_BYTES);
                NextStep::Read { upto, is_complete: false }
            }
            Phase::Growing { .. } => NextStep::Wait,
        }
    }

    fn wait(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (blob, read_offset) =
            (self.blob().clone(), if self.awaits_completion { u64::MAX } else { self.read_offset });
        let growth = self.growth.get_or_insert_with(|| {
            Box::pin(async move {
                let mut phase = blob.phase.subscribe();
                let moved = |phase: &Phase| !matches!(phase, Phase::Growing { readable } if *readable <= read_offset);
                // This cannot fail, because the future holds the blob, which owns the sender.
                let _ = phase.wait_for(moved).await;
            })
        });
        std::task::ready!(growth.as_mut().poll(cx));
        self.growth = None;
        Poll::Ready(())
    }

    /// Starts reading the next chunk before it is requested, if the consumer is keeping up. A consumer is keeping up if
    /// it has dropped all earlier chunks and holds only the current one.
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let keeps_up = std::mem::replace(&mut self.has_returned_chunk, true) && self.live_chunks.count() == 1;
        if keeps_up
            && let NextStep::Read { upto, is_complete } = self.plan()
            && let Some(reservation) = self.reserve(upto)
        {
            self.read(upto, is_complete, Some(reservation), cx);
        }
    }

    fn reserve(&self, upto: u64) -> Option<Reservation> {
        let len = upto - self.read_offset;
        if len > SMALL_BYTES { self.inner.buffers.reserve(len) } else { None }
    }

    fn read(&mut self, upto: u64, is_complete: bool, reservation: Option<Reservation>, cx: &mut Context<'_>) {
        let from = std::mem::replace(&mut self.read_offset, upto);
        let is_reserved = reservation.is_some();
        let mut guard = self.live_chunks.track(reservation);
        if !is_complete
            && is_reserved
            && let Some(bytes) = self.blob().tail.get(from, upto)
        {
            self.read_offset = from + bytes.len() as u64;
            self.ahead = Some(PendingRead::Read(Ok(guard.attach_to(bytes))));
            return;
        }
        if is_complete {
            match read_inline(&self.inner, self.blob(), from, upto, guard) {
                Ok(bytes) => {
                    self.ahead = Some(PendingRead::Read(Ok(bytes)));
                    return;
                }
                Err(unused) => guard = unused,
            }
        }
        let (inner, blob, blocking) = (self.inner.clone(), self.blob().clone(), self.inner.host.blocking);
        let mut reading: BoxFuture<'static, _> = Box::pin(blocking.run(move || match is_complete {
            true => read_complete(&inner, &blob, from, upto, guard),
            false => read_growing(&inner, &blob, from, upto, guard),
        }));
        // Poll once to start the read: the work is submitted to the blocking pool on the first poll.
        self.ahead = Some(match reading.as_mut().poll(cx) {
            Poll::Ready(read) => PendingRead::Read(read),
            Poll::Pending => PendingRead::Reading(reading),
        });
    }
}

fn truncated_error() -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, "the file is shorter than the blob")
}

fn checksum_error() -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, "a piece does not match its checksum")
}

fn read_exact(blob: &OpenBlob, from: u64, into: &mut [u8]) -> std::io::Result<()> {
    if read_at(&*blob.file, from, into)? < into.len() { Err(truncated_error()) } else { Ok(()) }
}

/// Returns the end offset of a small chunk that starts at `from`. The chunk ends at a block boundary, because reads are
/// verified in whole blocks. If it ended inside a block, that block would be read again for the next chunk.
fn small_end(from: u64) -> u64 {
    (from / SMALL_BYTES + 1) * SMALL_BYTES
}

/// Returns the CRC-32 checksums for the range `from..upto` of a complete blob. They allow a fast check of the bytes
/// read.
///
/// Returns `None` if there are no checksums, or if the range is due for a full check. The caller must then check the
/// slower BLAKE3 hashes.
fn expected(inner: &Inner, blob: &OpenBlob, from: u64, upto: u64) -> Option<ExpectedBlocks> {
    let hashed_since_s = inner.now_s().saturating_sub(inner.verify_interval_s()).saturating_add(1);
    blob.sums().expected(from, upto, hashed_since_s)
}

/// Returns the blob range `from..upto` from a buffer that begins at blob offset `start`.
fn slice_buffer(buffer: Buffer, start: u64, from: u64, upto: u64, guard: ChunkGuard) -> Bytes {
    buffer.into_bytes((from - start) as usize..(upto - start) as usize, guard)
}

/// Tries to read the bytes `from..upto` on the current thread, without blocking. This works only for a short range that
/// is in the page cache and matches its checksums.
///
/// On failure, returns `guard` unused, so that the caller can pass it to a normal read.
fn read_inline(inner: &Inner, blob: &OpenBlob, from: u64, upto: u64, guard: ChunkGuard) -> Result<Bytes, ChunkGuard> {
    let expected = (upto - from <= INLINE_BYTES).then(|| expected(inner, blob, from, upto));
    let Some(expected) = expected.flatten() else { return Err(guard) };
    let mut buffer = inner.buffers.get(expected.len());
    match blob.file.read_cached(expected.start, buffer.as_mut()) {
        Ok(Some(read)) if read == expected.len() && expected.matches(buffer.as_ref()) => {
            Ok(slice_buffer(buffer, expected.start, from, upto, guard))
        }
        _ => Err(guard),
    }
}

fn read_blocks(inner: &Inner, blob: &OpenBlob, expected: &ExpectedBlocks) -> std::io::Result<Buffer> {
    let mut buffer = inner.buffers.get(expected.len());
    read_exact(blob, expected.start, buffer.as_mut())?;
    if expected.matches(buffer.as_ref()) { Ok(buffer) } else { Err(checksum_error()) }
}

/// Reads the piece at `start`, checks its BLAKE3 hash, and caches its block checksums for later reads.
fn read_piece(inner: &Inner, blob: &OpenBlob, start: u64) -> std::io::Result<Buffer> {
    let mut buffer = inner.buffers.get((pieces::end_of(start, blob.len) - start) as usize);
    read_exact(blob, start, buffer.as_mut())?;
    if !blob.pieces.get().is_some_and(|hashes| pieces::matches(hashes, start, blob.len, buffer.as_ref())) {
        return Err(checksum_error());
    }
    let sums = PieceSums::of(buffer.as_ref(), inner.now_s());
    blob.sums().set(start, sums);
    Ok(buffer)
}

/// Reads and verifies `from..upto` of a partial blob. The range must lie within one piece.
fn read_growing(
    inner: &Inner,
    blob: &OpenBlob,
    from: u64,
    upto: u64,
    guard: ChunkGuard,
) -> Result<Bytes, StorageError> {
    let damaged = StorageError::Quarantined { digest: blob.digest };
    let Some(expected) = blob.sums().expected(from, upto, 0) else { return Err(damaged) };
    match read_blocks(inner, blob, &expected) {
        Ok(buffer) => Ok(slice_buffer(buffer, expected.start, from, upto, guard)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Err(damaged),
        Err(error) => Err(io_error("read", &inner.layout.partial(&blob.digest).data)(error)),
    }
}

/// Reads and verifies `from..upto` of a complete blob, and quarantines the blob if that fails. The range must lie
/// within one piece.
fn read_complete(
    inner: &Arc<Inner>,
    blob: &Arc<OpenBlob>,
    from: u64,
    upto: u64,
    guard: ChunkGuard,
) -> Result<Bytes, StorageError> {
    let piece_start = from - from % pieces::PIECE_BYTES;
    let (start, read) = match expected(inner, blob, from, upto) {
        Some(expected) => (expected.start, read_blocks(inner, blob, &expected)),
        None => (piece_start, read_piece(inner, blob, piece_start)),
    };
    // An unreadable piece is treated like a corrupt one.
    let buffer = read.map_err(|cause| {
        inner.quarantine(blob, &cause.to_string());
        blob.failure().unwrap_or(StorageError::Quarantined { digest: blob.digest })
    })?;
    Ok(slice_buffer(buffer, start, from, upto, guard))
}
