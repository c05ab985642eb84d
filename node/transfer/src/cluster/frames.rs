//! The format in which one node sends a blob to another, in response to a `Want` or `Relay` request.
//!
//! The response body is a sequence of frames. Each has a one-byte kind, a four-byte length and the payload. Data frames
//! carry the blob's bytes, which are forwarded without copying. Control frames carry small messages.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use flotilla_base::{ByteLen, NodeId, codec};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, StreamError};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{failure_reason::FailureReason, relay::Place};

const FORMAT: u8 = 1;
/// Maximum payload size, in bytes, of the frames that begin and end a blob (`PLACE`, `HEAD` and `END`).
const MAX_CONTROL_FRAME_LEN: usize = 64 << 10;
/// Maximum size in bytes of a blob's list of hashes, which has one hash per 1 MiB piece. This covers blobs of up to 32
/// GiB. Larger blobs are verified only by their digest.
pub(crate) const MAX_PIECE_HASHES_LEN: usize = 1 << 20;
/// Maximum payload size of a data frame, in bytes.
const MAX_DATA_FRAME_LEN: usize = 16 << 20;

const WAIT: u8 = 0;
const HEAD: u8 = 1;
const DATA: u8 = 2;
const END: u8 = 3;
const PIECES: u8 = 4;
/// Sent only in response to `Relay`.
const PLACE: u8 = 5;

/// The frame that confirms that the blob is available. It precedes the data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlobHead {
    pub len: ByteLen,
    pub complete: bool,
    /// The origins that confirmed having the blob, as indexes into the request's `origins`.
    pub confirmed_origins: Vec<u16>,
}

/// The last frame of a response, which gives its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    /// All bytes were sent. In a response to `Want`, they have also matched the digest.
    Complete { root: [u8; 32] },
    /// The sender sent all the bytes it has, but they are only part of the blob.
    Incomplete,
    /// The sender has no part of the blob and will not fetch it.
    NotHere,
    /// Every origin in the request has failed, each for the reason given.
    Failed(Vec<(Origin, FailureReason)>),
    /// The sender cannot serve the request right now. The requester should try another node.
    Declined,
    /// The requester should get the blob from this other node. Sent only in response to `Relay`.
    Redirect(NodeId),
    /// The requester has been skipped by its child, and should ask for a new place. Sent only in response to `Relay`.
    Requeue,
}

#[derive(Debug)]
pub(crate) enum Frame {
    /// A keep-alive: the sender has nothing to send yet.
    Wait,
    Place(Place),
    BlobHead(BlobHead),
    /// The BLAKE3 hash of each 1 MiB piece of a complete blob.
    Pieces(Vec<[u8; 32]>),
    /// The next bytes of the blob. One data frame on the wire may be split into several of these values.
    Data(Bytes),
    End(End),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("invalid frame of kind {0} with {1} bytes")]
    Unknown(u8, usize),
    #[error("malformed frame")]
    Malformed(#[source] codec::CodecError),
    #[error("the frame stream ended unexpectedly")]
    Truncated(#[source] Option<StreamError>),
}

fn header(kind: u8, len: usize) -> [u8; 5] {
    let mut header = [kind, 0, 0, 0, 0];
    header[1..].copy_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
    header
}

fn control_frame(kind: u8, payload: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(5 + payload.len());
    frame.extend_from_slice(&header(kind, payload.len()));
    frame.extend_from_slice(payload);
    frame.freeze()
}

fn encode_frame<T: Serialize>(kind: u8, value: &T) -> Bytes {
    // Serializing these types cannot fail. If it did, the receiver would reject the empty frame as malformed.
    control_frame(kind, &codec::encode(FORMAT, value).unwrap_or_default())
}

fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, FrameError> {
    codec::decode_version(FORMAT, ByteLen(MAX_CONTROL_FRAME_LEN as u64), payload).map_err(FrameError::Malformed)
}

pub(crate) fn wait() -> Bytes {
    Bytes::from_static(&[WAIT, 0, 0, 0, 0])
}

pub(crate) fn head(head: &BlobHead) -> Bytes {
    encode_frame(HEAD, head)
}

pub(crate) fn place(place: &Place) -> Bytes {
    encode_frame(PLACE, place)
}

pub(crate) fn end(end: &End) -> Bytes {
    encode_frame(END, end)
}

/// Encodes the piece hashes as a frame. Returns `None` if there are too many for one frame.
pub(crate) fn pieces(hashes: &[[u8; 32]]) -> Option<Bytes> {
    (hashes.len() * 32 <= MAX_PIECE_HASHES_LEN).then(|| control_frame(PIECES, hashes.as_flattened()))
}

/// Appends a data frame to `out`, as a header followed by `bytes`, which are not copied.
pub(crate) fn data(bytes: Bytes, out: &mut VecDeque<Bytes>) {
    out.push_back(Bytes::copy_from_slice(&header(DATA, bytes.len())));
    out.push_back(bytes);
}

/// Splits a byte stream into frames.
pub(crate) struct FrameReader {
    body: ByteStream,
    /// Received bytes that have not been parsed yet.
    chunk: Bytes,
    /// The bytes collected so far of a frame header or a control frame's payload.
    buffer: BytesMut,
    /// Kind and length of the frame that is being read.
    current: Option<(u8, usize)>,
}

impl FrameReader {
    pub(crate) fn new(body: ByteStream) -> Self {
        Self { body, chunk: Bytes::new(), buffer: BytesMut::new(), current: None }
    }

    /// Returns the next frame. Cancel safe.
    ///
    /// # Errors
    /// Fails if the stream ends, breaks or is not validly framed. Do not read again after an error.
    pub(crate) async fn next(&mut self) -> Result<Frame, FrameError> {
        loop {
            if let Some(frame) = self.parse_next()? {
                return Ok(frame);
            }
            match self.body.chunk().await {
                Some(Ok(chunk)) => self.chunk = chunk,
                Some(Err(error)) => return Err(FrameError::Truncated(Some(error))),
                None => return Err(FrameError::Truncated(None)),
            }
        }
    }

    /// Returns how many bytes of an unfinished control frame have arrived.
    pub(crate) fn buffered_len(&self) -> usize {
        self.buffer.len()
    }

    /// Parses the next frame from the received bytes. Returns `None` if more bytes are needed.
    fn parse_next(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            match self.current {
                None => {
                    if !self.fill_buffer(5) {
                        return Ok(None);
                    }
                    let [kind, a, b, c, d] = self.buffer[..] else { return Ok(None) };
                    let len = usize::try_from(u32::from_le_bytes([a, b, c, d])).unwrap_or(usize::MAX);
                    self.buffer.clear();
                    let limit = match kind {
                        WAIT => 0,
                        PLACE | HEAD | END => MAX_CONTROL_FRAME_LEN,
                        PIECES => MAX_PIECE_HASHES_LEN,
                        DATA => MAX_DATA_FRAME_LEN,
                        _ => return Err(FrameError::Unknown(kind, len)),
                    };
                    if len > limit {
                        return Err(FrameError::Unknown(kind, len));
                    }
                    self.current = Some((kind, len));
                }
                Some((DATA, 0)) => self.current = None,
                Some((DATA, left)) => {
                    if self.chunk.is_empty() {
                        return Ok(None);
                    }
                    let bytes = self.chunk.split_to(self.chunk.len().min(left));
                    self.current = Some((DATA, left - bytes.len()));
                    return Ok(Some(Frame::Data(bytes)));
                }
                Some((kind, len)) => {
                    if !self.fill_buffer(len) {
                        return Ok(None);
                    }
                    self.current = None;
                    let payload = self.buffer.split().freeze();
                    return Ok(Some(match kind {
                        PLACE => Frame::Place(decode(&payload)?),
                        HEAD => Frame::BlobHead(decode(&payload)?),
                        END => Frame::End(decode(&payload)?),
                        PIECES => match payload.as_chunks::<32>() {
                            (hashes, []) => Frame::Pieces(hashes.to_vec()),
                            _ => return Err(FrameError::Unknown(kind, len)),
                        },
                        _ => Frame::Wait,
                    }));
                }
            }
        }
    }

    /// Moves received bytes into `buffer` until it holds `len` bytes, and returns whether it does.
    fn fill_buffer(&mut self, len: usize) -> bool {
        let missing = len.saturating_sub(self.buffer.len()).min(self.chunk.len());
        self.buffer.extend_from_slice(&self.chunk.split_to(missing));
        self.buffer.len() >= len
    }
}
