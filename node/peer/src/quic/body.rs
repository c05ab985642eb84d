//! Sends and receives bodies, which are the raw bytes up to the end of a stream.
//!
//! Invariant: an unfinished stream is reset, so an incomplete body never looks like a complete one.

use std::time::Duration;

use bytes::Bytes;
use flotilla_runtime::{ByteStream, StreamError, concat_bytes};
use futures_util::{FutureExt as _, StreamExt as _};
use prometheus_client::metrics::counter::Counter;
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::time::timeout;

/// The reset code for a stream that its sender cancelled.
pub(super) const RESET_CANCELLED: VarInt = VarInt::from_u32(1);
/// The reset code for a body whose source failed.
pub(super) const RESET_SOURCE_FAILED: VarInt = VarInt::from_u32(2);
/// The reset code for a stream that made no progress for too long.
pub(super) const RESET_IDLE: VarInt = VarInt::from_u32(3);

/// The longest wait for the next byte of a body.
pub(crate) const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait for the next byte of a bulk request's body. It may be a client's upload that the other node
/// forwards, so this exceeds the pause that the HTTP server allows. A dead node's connection closes much earlier.
pub(super) const FORWARDED_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The longest wait for room to send. A receiver grants more room only after it has read an eighth of its window
/// (2 MiB of 16 MiB for a blob). This time is enough for that at 35 kB/s.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Received packets are merged into one chunk until it has this many bytes, or no more have arrived.
///
/// Merging saves the reader from handling each packet separately. It also saves memory: until its data is copied out,
/// even a small packet keeps a whole 64 KiB receive buffer allocated.
const FULL_CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of packets that are taken from the connection at once. They have 208 kB with jumbo frames.
const PACKETS_PER_READ: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError {
    #[error("no data was transferred for too long")]
    IdleTimeout,
    #[error("cannot read from the other node")]
    Read(#[source] ReadError),
    #[error("cannot write to the other node")]
    Write(#[source] WriteError),
    #[error("the source of the body failed")]
    Source(#[source] StreamError),
}

/// The sending half of a stream.
pub(super) struct SendHalf {
    stream: SendStream,
    /// The reset code that is sent if this is dropped before it is finished.
    code: VarInt,
    finished: bool,
}

impl SendHalf {
    pub(super) fn new(stream: SendStream) -> Self {
        Self { stream, code: RESET_CANCELLED, finished: false }
    }

    /// Resolves when the other side stops reading or disconnects.
    pub(super) fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        let stopped = self.stream.stopped();
        async move {
            let _ = stopped.await;
        }
    }

    /// Writes all of `bytes` to the stream.
    ///
    /// # Errors
    /// `IdleTimeout` after [`WRITE_TIMEOUT`] without progress. `Write` if the stream or its connection fails.
    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), BodyError> {
        let mut rest = [bytes];
        while !rest[0].is_empty() {
            match timeout(WRITE_TIMEOUT, self.stream.write_chunks(&mut rest)).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(BodyError::Write(error)),
                Err(_) => {
                    self.code = RESET_IDLE;
                    return Err(BodyError::IdleTimeout);
                }
            }
        }
        Ok(())
    }

    /// Sends all of `body` and finishes the stream.
    ///
    /// # Errors
    /// Fails like [`SendHalf::write`], or with `Source` if `body` cannot be read. After any error the stream is reset.
    pub(super) async fn send(mut self, body: &mut ByteStream, sent: &Counter) -> Result<(), BodyError> {
        while let Some(chunk) = body.chunk().await {
            let chunk = chunk.map_err(|error| {
                self.code = RESET_SOURCE_FAILED;
                BodyError::Source(error)
            })?;
            let len = chunk.len() as u64;
            self.write(chunk).await?;
            sent.inc_by(len);
        }
        self.finish();
        Ok(())
    }

    pub(super) fn finish(mut self) {
        self.finished = self.stream.finish().is_ok();
    }
}

impl Drop for SendHalf {
    fn drop(&mut self) {
        if !self.finished {
            // This fails only if the stream is already closed.
            let _ = self.stream.reset(self.code);
        }
    }
}

/// Returns the rest of the stream as a body. Dropping the body tells the other side to stop sending.
pub(super) fn receive(stream: RecvStream, received: Counter, idle_timeout: Duration) -> ByteStream {
    let failed = |error| StreamError(Box::new(error));
    let chunks = futures_util::stream::unfold(Some((stream, received)), move |state| async move {
        let (mut stream, received) = state?;
        match timeout(idle_timeout, next_chunk(&mut stream)).await {
            Ok(Ok(Some(chunk))) => {
                received.inc_by(chunk.len() as u64);
                Some((Ok(chunk), Some((stream, received))))
            }
            Ok(Ok(None)) => None,
            Ok(Err(error)) => Some((Err(failed(BodyError::Read(error))), None)),
            Err(_) => {
                let _ = stream.stop(RESET_IDLE);
                Some((Err(failed(BodyError::IdleTimeout)), None))
            }
        }
    });
    // Fuse the stream, because it may be polled again after its end.
    ByteStream::new(chunks.fuse())
}

async fn next_chunk(stream: &mut RecvStream) -> Result<Option<Bytes>, ReadError> {
    let mut read = [const { Bytes::new() }; PACKETS_PER_READ];
    let Some(mut count) = stream.read_chunks(&mut read).await? else { return Ok(None) };
    if count == 1 {
        return Ok(Some(std::mem::take(&mut read[0])));
    }
    let (mut packets, mut len) = (Vec::new(), 0);
    while count > 0 {
        len += read[..count].iter().map(Bytes::len).sum::<usize>();
        packets.extend(read[..count].iter_mut().map(std::mem::take));
        let may_have_more = count == PACKETS_PER_READ && len < FULL_CHUNK_BYTES;
        let more = may_have_more.then(|| stream.read_chunks(&mut read).now_or_never()).flatten();
        count = match more {
            // The next read reports a lost connection again, after the bytes that arrived before.
            None | Some(Err(ReadError::ConnectionLost(_))) => 0,
            Some(more) => more?.unwrap_or(0),
        };
    }
    Ok(Some(concat_bytes(&packets)))
}
