//! The framing at the start of a stream. A stream begins with an encoded header, prefixed by its length (u16,
//! big-endian). For a request or response, the typed message (the *head*) comes next, and the rest of the stream is the
//! body.
//!
//! Invariant: every length is checked against its limit before allocating, and buffers only grow as bytes arrive.

use bytes::{Bytes, BytesMut};
use flotilla_base::{
    AppliedPosition, BootId, ByteLen, ClusterId, Epoch, NodeId,
    codec::{self, CodecError},
};
use quinn::{ReadError, ReadExactError, RecvStream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Fault, Kind, PeerRefusal, router::HEAD_LIMIT};

const FORMAT: u8 = 1;
const REQUEST_LIMIT: usize = 64;
/// Maximum size of a response header, which leaves room for a fault's message.
const RESPONSE_LIMIT: usize = 2 << 10;
const MESSAGE_LIMIT: usize = 1 << 10;
const HELLO_LIMIT: usize = 2 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RequestHeader {
    pub(super) kind: Kind,
    pub(super) seen: AppliedPosition,
    pub(super) head_bytes: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ResponseHeader {
    Answer { head_bytes: u32 },
    Fault(Fault),
}

/// The greeting that each side sends on the first stream of a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) cluster: ClusterId,
    pub(super) epoch: Epoch,
    pub(super) node: NodeId,
    pub(super) boot: BootId,
    /// The highest level that the sender supports.
    pub(super) level: u16,
    pub(super) class: WireClass,
    pub(super) payload: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WireClass {
    Raft,
    Control,
    Bulk,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    #[error("the stream ended in the middle of a frame")]
    Ended,
    #[error("frame of {found} bytes, at most {limit} are allowed")]
    TooLong { found: usize, limit: usize },
    #[error("malformed frame")]
    Malformed(#[source] CodecError),
    #[error("the stream was interrupted")]
    Interrupted(#[source] ReadError),
}

impl FrameError {
    /// Returns the reason for refusing a peer that caused this error, or `None` if the peer merely disconnected.
    pub(super) fn refusal(&self) -> Option<PeerRefusal> {
        match self {
            Self::TooLong { .. } => Some(PeerRefusal::Oversized),
            Self::Malformed(_) | Self::Ended => Some(PeerRefusal::Malformed),
            Self::Interrupted(_) => None,
        }
    }
}

impl From<crate::Class> for WireClass {
    fn from(class: crate::Class) -> Self {
        match class {
            crate::Class::Raft => Self::Raft,
            crate::Class::Control => Self::Control,
            crate::Class::Bulk | crate::Class::ByKey => Self::Bulk,
        }
    }
}

impl From<WireClass> for crate::Class {
    fn from(class: WireClass) -> Self {
        match class {
            WireClass::Raft => Self::Raft,
            WireClass::Control => Self::Control,
            WireClass::Bulk => Self::Bulk,
        }
    }
}

/// Encodes a record with its length prefix.
fn encode_record<T: Serialize>(value: &T, limit: usize) -> Result<Bytes, FrameError> {
    let body = codec::encode(FORMAT, value).map_err(FrameError::Malformed)?;
    let too_long = FrameError::TooLong { found: body.len(), limit };
    let len = u16::try_from(body.len()).ok().filter(|len| usize::from(*len) <= limit).ok_or(too_long)?;
    Ok([&len.to_be_bytes(), body.as_slice()].concat().into())
}

async fn read_record<T: DeserializeOwned>(from: &mut RecvStream, limit: usize) -> Result<T, FrameError> {
    let mut len = [0; 2];
    from.read_exact(&mut len).await.map_err(|error| match error {
        ReadExactError::FinishedEarly(_) => FrameError::Ended,
        ReadExactError::ReadError(error) => FrameError::Interrupted(error),
    })?;
    let body = read_bytes(from, record_len(len, limit)?).await?;
    decode(&body, limit)
}

fn record_len(len: [u8; 2], limit: usize) -> Result<usize, FrameError> {
    let found = usize::from(u16::from_be_bytes(len));
    if found > limit { Err(FrameError::TooLong { found, limit }) } else { Ok(found) }
}

fn decode<T: DeserializeOwned>(body: &[u8], limit: usize) -> Result<T, FrameError> {
    codec::decode_version(FORMAT, ByteLen(limit as u64), body).map_err(FrameError::Malformed)
}

/// Lets the fuzzer test the frame codec without a network stream. Decodes `bytes` in three ways: as a greeting, as a
/// request header and as a response header. Returns each result encoded again, or `None` where decoding failed.
#[cfg(any(test, feature = "test-support"))]
pub fn rewrite_frames(bytes: &[u8]) -> [Option<Bytes>; 3] {
    fn rewrite<T: Serialize + DeserializeOwned>(bytes: &[u8], limit: usize) -> Option<Bytes> {
        let (len, rest) = bytes.split_first_chunk()?;
        let body = rest.get(..record_len(*len, limit).ok()?)?;
        encode_record(&decode::<T>(body, limit).ok()?, limit).ok()
    }
    [
        rewrite::<Hello>(bytes, HELLO_LIMIT),
        rewrite::<RequestHeader>(bytes, REQUEST_LIMIT),
        rewrite::<ResponseHeader>(bytes, RESPONSE_LIMIT),
    ]
}

async fn read_bytes(from: &mut RecvStream, len: usize) -> Result<Bytes, FrameError> {
    let mut buffer = BytesMut::new();
    while buffer.len() < len {
        let chunk = from.read_chunk(len - buffer.len(), true).await.map_err(FrameError::Interrupted)?;
        let chunk = chunk.ok_or(FrameError::Ended)?.bytes;
        if buffer.is_empty() && chunk.len() == len {
            return Ok(chunk);
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.freeze())
}

async fn read_head(from: &mut RecvStream, head_bytes: u32) -> Result<Bytes, FrameError> {
    let limit = usize::try_from(HEAD_LIMIT.0).unwrap_or(usize::MAX);
    let found = usize::try_from(head_bytes).unwrap_or(usize::MAX);
    if found > limit {
        return Err(FrameError::TooLong { found, limit });
    }
    read_bytes(from, found).await
}

fn head_len(head: &Bytes) -> Result<u32, FrameError> {
    let too_long = FrameError::TooLong { found: head.len(), limit: HEAD_LIMIT.0 as usize };
    u32::try_from(head.len()).ok().filter(|len| u64::from(*len) <= HEAD_LIMIT.0).ok_or(too_long)
}

pub(super) fn request(kind: Kind, seen: AppliedPosition, head: &Bytes) -> Result<Bytes, FrameError> {
    encode_record(&RequestHeader { kind, seen, head_bytes: head_len(head)? }, REQUEST_LIMIT)
}

pub(super) async fn read_request(from: &mut RecvStream) -> Result<(RequestHeader, Bytes), FrameError> {
    let header: RequestHeader = read_record(from, REQUEST_LIMIT).await?;
    let head = read_head(from, header.head_bytes).await?;
    Ok((header, head))
}

pub(super) fn answer(head: &Bytes) -> Result<Bytes, FrameError> {
    encode_record(&ResponseHeader::Answer { head_bytes: head_len(head)? }, RESPONSE_LIMIT)
}

pub(super) fn fault(mut fault: Fault) -> Result<Bytes, FrameError> {
    let end = fault.message.floor_char_boundary(MESSAGE_LIMIT);
    fault.message.truncate(end);
    encode_record(&ResponseHeader::Fault(fault), RESPONSE_LIMIT)
}

pub(super) async fn read_response(from: &mut RecvStream) -> Result<Result<Bytes, Fault>, FrameError> {
    match read_record(from, RESPONSE_LIMIT).await? {
        ResponseHeader::Answer { head_bytes } => Ok(Ok(read_head(from, head_bytes).await?)),
        ResponseHeader::Fault(fault) => Ok(Err(fault)),
    }
}

pub(super) fn hello(hello: &Hello) -> Result<Bytes, FrameError> {
    encode_record(hello, HELLO_LIMIT)
}

pub(super) async fn read_hello(from: &mut RecvStream) -> Result<Hello, FrameError> {
    read_record(from, HELLO_LIMIT).await
}
