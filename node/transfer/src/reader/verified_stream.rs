use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_storage::Checksum;
use futures_core::Stream;

use crate::{TransferError, origins::limits::ClientSpeedMonitor};

/// Number of bytes at the end of a blob that are held back until the digest has matched. If it does not match, they are
/// never sent, so the client cannot mistake the corrupt blob for a complete one.
const HELD_BACK: ByteLen = ByteLen::mib(1);

/// A callback for the end of the stream. It gets the blob's length, or the error.
pub(crate) type OnStreamEnd = Box<dyn FnOnce(Result<ByteLen, &TransferError>) + Send>;

/// Verifies a blob that passes through. It holds back the last piece until the length and digest have matched, and ends
/// with an error on a mismatch.
pub(crate) struct VerifiedStream {
    body: ByteStream,
    digest: Digest,
    source: String,
    hasher: Option<Checksum>,
    len: u64,
    seen: u64,
    held_back: VecDeque<Bytes>,
    /// Measures how fast the client reads, and holds the pass-through slot.
    speed_monitor: Option<ClientSpeedMonitor>,
    on_end: Option<OnStreamEnd>,
}

impl VerifiedStream {
    pub(crate) fn stream(
        body: ByteStream,
        digest: Digest,
        len: ByteLen,
        source: String,
        speed_monitor: Option<ClientSpeedMonitor>,
        on_end: OnStreamEnd,
    ) -> ByteStream {
        ByteStream::new(Self {
            body,
            digest,
            source,
            hasher: Some(Checksum::of(&digest)),
            len: len.0,
            seen: 0,
            held_back: VecDeque::new(),
            speed_monitor,
            on_end: Some(on_end),
        })
    }

    /// Hashes the next bytes of the blob, and returns those that can be sent now. The end of the blob is held back
    /// until the digest has matched.
    fn accept(&mut self, mut piece: Bytes) -> Result<Bytes, TransferError> {
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&piece);
        }
        let free_until = self.len.saturating_sub(HELD_BACK.0);
        let free = usize::try_from(free_until.saturating_sub(self.seen)).unwrap_or(usize::MAX).min(piece.len());
        self.seen = self.seen.saturating_add(piece.len() as u64);
        if self.seen > self.len {
            return Err(TransferError::Mismatch(self.digest));
        }
        let sendable = piece.split_to(free);
        if !piece.is_empty() {
            self.held_back.push_back(piece);
        }
        Ok(sendable)
    }

    fn verify(&mut self, hasher: Checksum) -> Result<(), TransferError> {
        if self.seen < self.len {
            return Err(TransferError::short_body(&self.source));
        }
        if hasher.matches() { Ok(()) } else { Err(TransferError::Mismatch(self.digest)) }
    }

    fn emit(&mut self, piece: Bytes) -> Poll<Option<Result<Bytes, StreamError>>> {
        if let Some(speed_monitor) = &mut self.speed_monitor {
            speed_monitor.record_sent(piece.len());
        }
        Poll::Ready(Some(Ok(piece)))
    }

    fn fail(&mut self, error: TransferError) -> Poll<Option<Result<Bytes, StreamError>>> {
        self.hasher = None;
        self.speed_monitor = None;
        self.held_back.clear();
        self.body = ByteStream::empty();
        if let Some(on_end) = self.on_end.take() {
            on_end(Err(&error));
        }
        Poll::Ready(Some(Err(StreamError(Box::new(error)))))
    }
}

impl Stream for VerifiedStream {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.speed_monitor.as_mut().is_some_and(ClientSpeedMonitor::is_too_slow) {
            return this.fail(TransferError::SlowClient(this.digest));
        }
        while this.hasher.is_some() {
            let taken = match std::task::ready!(this.body.poll_chunk(cx)) {
                Some(Ok(piece)) => this.accept(piece),
                Some(Err(error)) => Err(TransferError::from_body(&this.digest, &this.source, error)),
                None => match this.hasher.take().map(|hasher| this.verify(hasher)) {
                    Some(Err(error)) => Err(error),
                    _ => {
                        if let Some(on_end) = this.on_end.take() {
                            on_end(Ok(ByteLen(this.len)));
                        }
                        break;
                    }
                },
            };
            match taken {
                Ok(sendable) if sendable.is_empty() => {}
                Ok(sendable) => return this.emit(sendable),
                Err(error) => return this.fail(error),
            }
        }
        match this.held_back.pop_front() {
            Some(piece) => this.emit(piece),
            None => Poll::Ready(None),
        }
    }
}
