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

/// Chunks up to this size are read on the caller's thread if they are in memory, which is cheaper than switching to a
/// blocking thread. No chunk of a partial blob is larger, so that many concurrent fills use little memory.
const INLINE_BYTES: u64 = 256 << 10;
/// A caller that holds this many chunks and asks for more fills a window of its own, as QUIC does. Small chunks would
/// not reduce its memory.
const WINDOW_CHUNKS: usize = 8;
/// From this many fast readers on, the readers keep the cores busy by themselves. Reading ahead would then only add
/// thread switches, and push the bytes out of the processor's cache before they are sent.
const MANY_READERS: usize = 4;

/// Reads a complete or partial blob, and verifies every byte that it reads from the disk. The blob cannot be removed
/// while the reader exists.
///
/// The reader adapts to the speed of its caller:
/// - A caller that drops each chunk before it asks for the next counts as fast. It gets large chunks. Of a complete
///   blob, another thread reads one chunk ahead, unless there are many fast callers.
/// - A caller that holds many chunks and still asks for more gets large chunks, without read-ahead.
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
    fast_token: Option<Arc<()>>,
    /// Whether a chunk from the blocking pool has been returned yet.
    has_returned_chunk: bool,
    /// Whether this reader is waiting for the blob to be completely written, because it has found a damaged piece.
    ///
    /// The caller will continue from another node's copy, and needs the hashes of all pieces to verify it. Those hashes
    /// exist only once the blob is complete. The reader then reads the damaged piece again, fails, and quarantines the
    /// blob.
    awaits_completion: bool,
    /// Whether the last piece of a growing blob is returned before the digest has matched.
    reads_unverified_end: bool,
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
            fast_token: None,
            has_returned_chunk: false,
            awaits_completion: false,
            reads_unverified_end: false,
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

    /// Returns the hashes of the pieces that can be read now. A growing blob's last piece is therefore included only
    /// once the digest has matched.
    pub fn readable_pieces(&self) -> Vec<[u8; 32]> {
        let readable = self.readable().0;
        let count = if readable == self.blob().len { u64::MAX } else { readable / pieces::PIECE_BYTES };
        let written = self.blob().written_pieces.lock();
        self.pieces().unwrap_or(&written).iter().take(usize::try_from(count).unwrap_or(usize::MAX)).copied().collect()
    }

    /// Returns the BLAKE3 hash of the entire blob, or `None` while the blob is partial.
    pub fn root(&self) -> Option<[u8; 32]> {
        self.pieces().map(pieces::root)
    }

    /// Returns how many bytes from the start can be read now.
    pub fn readable(&self) -> ByteLen {
        match &*self.blob().phase.borrow() {
            Phase::Growing { readable, .. } => ByteLen(*readable),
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
            let grows = |phase: &Phase| matches!(phase, Phase::Growing { readable, .. } if *readable < blob.len.max(1));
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

    /// Makes the reader return the last piece of a growing blob without waiting for the digest to match. Use this only
    /// for another node that verifies the blob itself, never for a client (invariant 2).
    #[must_use]
    pub fn with_unverified_end(self) -> Self {
        Self { reads_unverified_end: true, ..self }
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
                        let (upto, mut reservation) = self.limit_chunk(upto);
                        let len = upto - self.read_offset;
                        if len <= INLINE_BYTES {
                            // A read from memory never waits. Charging it to the task's budget makes the task yield
                            // after a few MiB, however fast the caller is.
                            for _ in 0..len / SMALL_BYTES {
                                std::task::ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
                            }
                            if let Some(bytes) = self.read_from_memory(upto, is_complete, &mut reservation) {
                                self.read_offset += bytes.len() as u64;
                                self.next = self.read_offset;
                                return Poll::Ready(Some(Ok(bytes)));
                            }
                        }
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
        let phase = self.blob().phase.borrow();
        match &*phase {
            Phase::Failed(error) => NextStep::Fail(error.clone()),
            Phase::Complete => NextStep::Read { upto: pieces::end_of(self.read_offset, self.end), is_complete: true },
            Phase::Growing { .. }
                if let Some(limit) = growing_limit(&phase, self.reads_unverified_end)
                    && limit > self.read_offset
                    && !self.awaits_completion =>
            {
                let upto = pieces::end_of(self.read_offset, self.end).min(limit).min(self.read_offset + INLINE_BYTES);
                NextStep::Read { upto, is_complete: false }
            }
            Phase::Growing { .. } => NextStep::Wait,
        }
    }

    fn wait(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (blob, read_offset) =
            (self.blob().clone(), if self.awaits_completion { u64::MAX } else { self.read_offset });
        let unverified_end = self.reads_unverified_end;
        let growth = self.growth.get_or_insert_with(|| {
            Box::pin(async move {
                let mut phase = blob.phase.subscribe();
                let moved =
                    |phase: &Phase| growing_limit(phase, unverified_end).is_none_or(|limit| limit > read_offset);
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
            && !self.is_one_of_many()
            && let NextStep::Read { upto, is_complete: true } = self.plan()
            && let Some(reservation) = self.reserve(upto)
        {
            self.read(upto, true, Some(reservation), cx);
        }
    }

    /// Counts this reader as fast, and returns whether there are many.
    fn is_one_of_many(&mut self) -> bool {
        self.inner.buffers.count_fast_reader(&mut self.fast_token) >= MANY_READERS
    }

    fn reserve(&self, upto: u64) -> Option<Reservation> {
        let len = upto - self.read_offset;
        if len > SMALL_BYTES { self.inner.buffers.reserve(len) } else { None }
    }

    /// Returns where the next chunk ends, at most at `upto`, and the chunk's reservation if it is large.
    fn limit_chunk(&mut self, upto: u64) -> (u64, Option<Reservation>) {
        let from = self.read_offset;
        let end_for = |size| upto.min(aligned_end(from, size));
        let wanted = match self.live_chunks.count() {
            // A piece that is due for its BLAKE3 check has to be read whole anyway.
            0 if upto - from > INLINE_BYTES && self.is_one_of_many() && self.has_checksums(upto) => {
                end_for(INLINE_BYTES)
            }
            0 => upto,
            1..WINDOW_CHUNKS => end_for(SMALL_BYTES),
            _ => end_for(INLINE_BYTES),
        };
        match self.reserve(wanted) {
            Some(reservation) => (wanted, Some(reservation)),
            None => (end_for(SMALL_BYTES), None),
        }
    }

    fn has_checksums(&self, upto: u64) -> bool {
        expected(&self.inner, self.blob(), self.read_offset, upto).is_some()
    }

    /// Returns the next bytes, at most to `upto`, from the blob's tail or from the page cache. They take `reservation`
    /// with them. Returns `None` if the bytes need the disk or a BLAKE3 check, or do not match their checksums.
    fn read_from_memory(&self, upto: u64, is_complete: bool, reservation: &mut Option<Reservation>) -> Option<Bytes> {
        let (blob, from) = (self.blob(), self.read_offset);
        if !is_complete && let Some(bytes) = blob.tail.get(from, upto) {
            // A small chunk is not counted against the memory budget, so it must not keep a larger buffer alive.
            let bytes = if reservation.is_some() { bytes } else { Bytes::copy_from_slice(&bytes) };
            return Some(self.live_chunks.track(reservation.take()).attach_to(bytes));
        }
        let expected = match is_complete {
            true => expected(&self.inner, blob, from, upto)?,
            false => blob.sums().expected(from, upto, 0)?,
        };
        let mut buffer = self.inner.buffers.get(expected.len());
        let read = blob.file.read_cached(expected.start, buffer.as_mut()).ok()??;
        (read == expected.len() && is_intact(blob, &expected, buffer.as_ref()))
            .then(|| slice_buffer(buffer, expected.start, from, upto, self.live_chunks.track(reservation.take())))
    }

    /// Starts reading up to `upto` in the blocking pool.
    fn read(&mut self, upto: u64, is_complete: bool, reservation: Option<Reservation>, cx: &mut Context<'_>) {
        let from = std::mem::replace(&mut self.read_offset, upto);
        let guard = self.live_chunks.track(reservation);
        let blob = self.blob().clone();
        let mut reading: BoxFuture<'static, _> =
            Box::pin(self.inner.clone().run_on_disk(move |inner| match is_complete {
                true => read_complete(inner, &blob, from, upto, guard),
                false => read_growing(inner, &blob, from, upto, guard),
            }));
        // Poll once to start the read: the work is submitted to the blocking pool on the first poll.
        self.ahead = Some(match reading.as_mut().poll(cx) {
            Poll::Ready(read) => PendingRead::Read(read),
            Poll::Pending => PendingRead::Reading(reading),
        });
    }
}

/// Returns the offset up to which a growing blob can be read, or `None` if the blob is no longer growing.
fn growing_limit(phase: &Phase, with_unverified_end: bool) -> Option<u64> {
    match phase {
        Phase::Growing { readable, written } => Some(if with_unverified_end { *written } else { *readable }),
        Phase::Complete | Phase::Failed(_) => None,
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

/// Returns the first multiple of `size` after `from`. Chunks end at such offsets, because reads are verified in whole
/// blocks. If a chunk ended inside a block, that block would be read again for the next chunk.
fn aligned_end(from: u64, size: u64) -> u64 {
    (from / size + 1) * size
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

fn is_intact(blob: &OpenBlob, expected: &ExpectedBlocks, bytes: &[u8]) -> bool {
    blob.file.verifies_reads() || expected.matches(bytes)
}

fn read_blocks(inner: &Inner, blob: &OpenBlob, expected: &ExpectedBlocks) -> std::io::Result<Buffer> {
    let mut buffer = inner.buffers.get(expected.len());
    read_exact(blob, expected.start, buffer.as_mut())?;
    if is_intact(blob, expected, buffer.as_ref()) { Ok(buffer) } else { Err(checksum_error()) }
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
    // One failed read may be a glitch, so ask the device once more.
    let read = read.map(|buffer| (start, buffer)).or_else(|_| {
        blob.file.uncache(piece_start, pieces::end_of(piece_start, blob.len) - piece_start);
        read_piece(inner, blob, piece_start).map(|buffer| (piece_start, buffer))
    });
    // An unreadable piece is treated like a corrupt one.
    let (start, buffer) = read.map_err(|cause| {
        inner.quarantine(blob, &cause.to_string());
        blob.failure().unwrap_or(StorageError::Quarantined { digest: blob.digest })
    })?;
    Ok(slice_buffer(buffer, start, from, upto, guard))
}
