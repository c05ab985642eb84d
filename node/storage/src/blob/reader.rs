use std::{
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::Digest;
use flotilla_runtime::BoxFuture;

use super::{
    StorageError,
    buffers::{Buffer, Hold, Loan, Out, SMALL_BYTES},
    layout::io_error,
    live::{Blob, Phase, Pin},
    pieces,
    resume::read_at,
    store::Inner,
    sums::{Expected, PieceSums},
};

/// Maximum chunk size when reading a partial blob. Smaller chunks are forwarded sooner, and use less memory when many
/// fills run at once.
const GROWING_CHUNK_BYTES: u64 = 256 << 10;
/// Maximum size of a read that is tried on the async thread. Up to this size, reading from the page cache is cheaper
/// than a thread switch.
const INLINE_BYTES: u64 = 64 << 10;

/// Reads a complete or partial blob, and verifies every byte that it reads from the disk. The reader pins the blob,
/// which prevents its removal.
///
/// If the consumer drops each chunk before asking for the next, the reader returns large chunks and reads one ahead. A
/// slower consumer gets small chunks without read-ahead, as do all consumers while the shared memory budget is
/// exhausted.
pub struct BlobReader {
    inner: Arc<Inner>,
    pin: Pin,
    /// Offset of the next byte to return.
    next: u64,
    /// Offset of the next byte to read from the file: `next`, or the end of the read-ahead chunk.
    asked: u64,
    end: u64,
    ahead: Option<Ahead>,
    growth: Option<BoxFuture<'static, ()>>,
    out: Out,
    /// Whether a chunk has been returned yet.
    begun: bool,
    /// Whether a read of the partial file found damage, so that the reader waits for the blob to complete. Repeating
    /// the read then quarantines the blob. By that time the piece hashes are known, which the caller needs to continue
    /// from another node's copy.
    awaits_seal: bool,
}

enum Ahead {
    Reading(BoxFuture<'static, Result<Bytes, StorageError>>),
    Read(Result<Bytes, StorageError>),
}

enum Next {
    Read { upto: u64, sealed: bool },
    Wait,
    Done,
    Fail(StorageError),
}

impl BlobReader {
    pub(super) fn new(inner: Arc<Inner>, pin: Pin) -> Self {
        let end = pin.blob().len;
        let out = Out::default();
        Self { inner, pin, next: 0, asked: 0, end, ahead: None, growth: None, out, begun: false, awaits_seal: false }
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
            Phase::Sealed => self.len(),
            Phase::Failed(_) => ByteLen(0),
        }
    }

    /// Returns whether the blob has matched its digest, which means that all bytes returned so far were correct.
    pub fn is_proven(&self) -> bool {
        self.blob().pieces.get().is_some()
    }

    /// Reads `range` from the blob's file without verification, even if the blob has failed. Use the result only for
    /// comparison with correct bytes, and never serve it.
    pub fn unproven(&self, range: ByteRange) -> BoxFuture<'static, Result<Bytes, StorageError>> {
        let (inner, blob, out) = (self.inner.clone(), self.blob().clone(), Out::default());
        let read = move || {
            let len = range.len() as usize;
            let mut buffer = inner.buffers.get(len);
            let path = inner.layout.partial(&blob.digest).data;
            read_exact(&blob, range.start, buffer.as_mut()).map_err(io_error("read", &path))?;
            Ok(buffer.hand_out(0..len, out.hold(None)))
        };
        Box::pin(self.inner.host.blocking.run(read))
    }

    /// Resolves to `true` as soon as the digest has matched, which is before the blob is durable. Resolves to `false`
    /// if the digest did not match or the writer gave up.
    pub fn matched(&self) -> BoxFuture<'static, bool> {
        let blob = self.blob().clone();
        Box::pin(async move {
            let mut phase = blob.phase.subscribe();
            // The last piece becomes readable when the digest matches. An empty blob has no piece, so wait for its
            // phase to change.
            let grows = |phase: &Phase| matches!(phase, Phase::Growing { readable } if *readable < blob.len.max(1));
            phase.wait_for(|phase| !grows(phase)).await.is_ok_and(|phase| !matches!(*phase, Phase::Failed(_)))
        })
    }

    /// Restricts the reader to `range`, clamped to the blob's length, and moves it to the start of that range.
    #[must_use]
    pub fn range(mut self, range: ByteRange) -> Self {
        self.end = range.end.min(self.blob().len);
        self.next = range.start.min(self.end);
        self.asked = self.next;
        self.ahead = None;
        self.growth = None;
        self
    }

    /// Returns a new reader of the entire blob.
    #[must_use]
    pub fn again(&self) -> Self {
        Self::new(self.inner.clone(), self.pin.clone())
    }

    pub(super) fn blob(&self) -> &Arc<Blob> {
        self.pin.blob()
    }

    /// Polls for the next chunk. Returns `None` at the end of the range, and after an error.
    ///
    /// Yields [`StorageError::Quarantined`] for a damaged piece, and the writer's error if a partial blob fails.
    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, StorageError>>> {
        loop {
            match self.ahead.take() {
                Some(Ahead::Reading(mut reading)) => match reading.as_mut().poll(cx) {
                    Poll::Ready(read) => self.ahead = Some(Ahead::Read(read)),
                    Poll::Pending => {
                        self.ahead = Some(Ahead::Reading(reading));
                        return Poll::Pending;
                    }
                },
                Some(Ahead::Read(Ok(bytes))) => {
                    self.next = self.asked;
                    self.read_ahead(cx);
                    return Poll::Ready(Some(Ok(bytes)));
                }
                Some(Ahead::Read(Err(StorageError::Quarantined { .. }))) if !self.awaits_seal => {
                    self.awaits_seal = true;
                    self.asked = self.next;
                }
                Some(Ahead::Read(Err(error))) => return self.fail(error),
                None => match self.plan() {
                    Next::Read { upto, sealed } => {
                        let loan = if self.out.count() == 0 { self.lend(upto) } else { None };
                        let upto = if loan.is_some() { upto } else { upto.min(small_end(self.asked)) };
                        self.read(upto, sealed, loan, cx);
                    }
                    Next::Done => return Poll::Ready(None),
                    Next::Fail(error) => return self.fail(error),
                    Next::Wait => std::task::ready!(self.wait(cx)),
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
        self.asked = self.next;
        Poll::Ready(Some(Err(error)))
    }

    fn plan(&self) -> Next {
        if self.asked >= self.end {
            return Next::Done;
        }
        match &*self.blob().phase.borrow() {
            Phase::Failed(error) => Next::Fail(error.clone()),
            Phase::Sealed => Next::Read { upto: pieces::end_of(self.asked, self.end), sealed: true },
            Phase::Growing { readable } if *readable > self.asked && !self.awaits_seal => {
                let upto = pieces::end_of(self.asked, self.end).min(*readable).min(self.asked + GROWING_CHUNK_BYTES);
                Next::Read { upto, sealed: false }
            }
            Phase::Growing { .. } => Next::Wait,
        }
    }

    fn wait(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (blob, asked) = (self.blob().clone(), if self.awaits_seal { u64::MAX } else { self.asked });
        let growth = self.growth.get_or_insert_with(|| {
            Box::pin(async move {
                let mut phase = blob.phase.subscribe();
                let moved = |phase: &Phase| !matches!(phase, Phase::Growing { readable } if *readable <= asked);
                // This cannot fail, because the future holds the blob, which owns the sender.
                let _ = phase.wait_for(moved).await;
            })
        });
        std::task::ready!(growth.as_mut().poll(cx));
        self.growth = None;
        Poll::Ready(())
    }

    /// Starts reading the next chunk if the consumer keeps up, that is, if it has dropped all chunks before the one
    /// being returned.
    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let is_taken = std::mem::replace(&mut self.begun, true) && self.out.count() == 1;
        if is_taken
            && let Next::Read { upto, sealed } = self.plan()
            && let Some(loan) = self.lend(upto)
        {
            self.read(upto, sealed, Some(loan), cx);
        }
    }

    fn lend(&self, upto: u64) -> Option<Loan> {
        let len = upto - self.asked;
        if len > SMALL_BYTES { self.inner.buffers.lend(len) } else { None }
    }

    fn read(&mut self, upto: u64, sealed: bool, loan: Option<Loan>, cx: &mut Context<'_>) {
        let from = std::mem::replace(&mut self.asked, upto);
        let is_lent = loan.is_some();
        let mut hold = self.out.hold(loan);
        if !sealed
            && is_lent
            && let Some(bytes) = self.blob().tail.get(from, upto)
        {
            self.asked = from + bytes.len() as u64;
            self.ahead = Some(Ahead::Read(Ok(hold.over(bytes))));
            return;
        }
        if sealed {
            match read_inline(&self.inner, self.blob(), from, upto, hold) {
                Ok(bytes) => {
                    self.ahead = Some(Ahead::Read(Ok(bytes)));
                    return;
                }
                Err(unused) => hold = unused,
            }
        }
        let (inner, blob, blocking) = (self.inner.clone(), self.blob().clone(), self.inner.host.blocking);
        let mut reading: BoxFuture<'static, _> = Box::pin(blocking.run(move || match sealed {
            true => read_sealed(&inner, &blob, from, upto, hold),
            false => read_growing(&inner, &blob, from, upto, hold),
        }));
        // Poll once to start the read: the work is submitted to the blocking pool on the first poll.
        self.ahead = Some(match reading.as_mut().poll(cx) {
            Poll::Ready(read) => Ahead::Read(read),
            Poll::Pending => Ahead::Reading(reading),
        });
    }
}

fn cut_short() -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, "the file is shorter than the blob")
}

fn wrong_bytes() -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, "a piece does not match its checksum")
}

fn read_exact(blob: &Blob, from: u64, into: &mut [u8]) -> std::io::Result<()> {
    if read_at(&*blob.file, from, into)? < into.len() { Err(cut_short()) } else { Ok(()) }
}

/// Returns the end of a small chunk that starts at `from`. It is aligned to a checksum block, so that the next chunk
/// does not read that block again.
fn small_end(from: u64) -> u64 {
    (from / SMALL_BYTES + 1) * SMALL_BYTES
}

/// Returns the block checksums for a read of a complete blob, or `None` if the piece has to be verified with BLAKE3.
fn expected(inner: &Inner, blob: &Blob, from: u64, upto: u64) -> Option<Expected> {
    let hashed_since_s = inner.now_s().saturating_sub(inner.verify_interval_s()).saturating_add(1);
    blob.sums().expected(from, upto, hashed_since_s)
}

/// Returns the blob range `from..upto` from a buffer that begins at blob offset `start`.
fn hand_out(buffer: Buffer, start: u64, from: u64, upto: u64, hold: Hold) -> Bytes {
    buffer.hand_out((from - start) as usize..(upto - start) as usize, hold)
}

/// Reads on the current thread if the range is short, is in the page cache, and matches its checksums. Otherwise
/// returns `guard` unused.
fn read_inline(inner: &Inner, blob: &Blob, from: u64, upto: u64, hold: Hold) -> Result<Bytes, Hold> {
    let expected = (upto - from <= INLINE_BYTES).then(|| expected(inner, blob, from, upto));
    let Some(expected) = expected.flatten() else { return Err(hold) };
    let mut buffer = inner.buffers.get(expected.len());
    match blob.file.read_cached(expected.start, buffer.as_mut()) {
        Ok(Some(read)) if read == expected.len() && expected.matches(buffer.as_ref()) => {
            Ok(hand_out(buffer, expected.start, from, upto, hold))
        }
        _ => Err(hold),
    }
}

fn read_blocks(inner: &Inner, blob: &Blob, expected: &Expected) -> std::io::Result<Buffer> {
    let mut buffer = inner.buffers.get(expected.len());
    read_exact(blob, expected.start, buffer.as_mut())?;
    if expected.matches(buffer.as_ref()) { Ok(buffer) } else { Err(wrong_bytes()) }
}

/// Reads the piece at `start`, checks its BLAKE3 hash, and caches its block checksums for later reads.
fn read_piece(inner: &Inner, blob: &Blob, start: u64) -> std::io::Result<Buffer> {
    let mut buffer = inner.buffers.get((pieces::end_of(start, blob.len) - start) as usize);
    read_exact(blob, start, buffer.as_mut())?;
    if !blob.pieces.get().is_some_and(|hashes| pieces::matches(hashes, start, blob.len, buffer.as_ref())) {
        return Err(wrong_bytes());
    }
    let sums = PieceSums::of(buffer.as_ref(), inner.now_s());
    blob.sums().set(start, sums);
    Ok(buffer)
}

/// Reads and verifies `from..upto` of a partial blob. The range must lie within one piece.
fn read_growing(inner: &Inner, blob: &Blob, from: u64, upto: u64, hold: Hold) -> Result<Bytes, StorageError> {
    let damaged = StorageError::Quarantined { digest: blob.digest };
    let Some(expected) = blob.sums().expected(from, upto, 0) else { return Err(damaged) };
    match read_blocks(inner, blob, &expected) {
        Ok(buffer) => Ok(hand_out(buffer, expected.start, from, upto, hold)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Err(damaged),
        Err(error) => Err(io_error("read", &inner.layout.partial(&blob.digest).data)(error)),
    }
}

/// Reads and verifies `from..upto` of a complete blob, and quarantines the blob if that fails. The range must lie
/// within one piece.
fn read_sealed(inner: &Arc<Inner>, blob: &Arc<Blob>, from: u64, upto: u64, hold: Hold) -> Result<Bytes, StorageError> {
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
    Ok(hand_out(buffer, start, from, upto, hold))
}
