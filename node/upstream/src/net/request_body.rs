//! The body of an outgoing request.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

pub(crate) enum RequestBody {
    Whole(Bytes),
    /// A body whose chunks arrive while it is sent. `left` counts the bytes that are still expected.
    Streamed {
        chunks: mpsc::Receiver<Bytes>,
        left: u64,
    },
}

impl RequestBody {
    fn left(&self) -> u64 {
        match self {
            Self::Whole(bytes) => bytes.len() as u64,
            Self::Streamed { left, .. } => *left,
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let chunk = match &mut *self {
            Self::Whole(bytes) => Some(std::mem::take(bytes)),
            Self::Streamed { chunks, left } => {
                ready!(chunks.poll_recv(cx)).inspect(|chunk| *left = left.saturating_sub(chunk.len() as u64))
            }
        };
        Poll::Ready(Some(chunk.map(Frame::data).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.left() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left())
    }
}
