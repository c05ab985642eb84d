//! Undoes `Content-Encoding: gzip`, which some servers apply although every request asks for `identity`.

use std::io::{self, Write};

use bytes::{Buf, Bytes};
use flate2::write::MultiGzDecoder;

/// Decodes a gzip stream in small steps, so that a highly compressed input never takes much memory at once.
pub(crate) struct Gunzip(Box<MultiGzDecoder<Vec<u8>>>);

impl Gunzip {
    pub(crate) fn new() -> Self {
        Self(Box::new(MultiGzDecoder::new(Vec::new())))
    }

    /// Decompresses some bytes from the start of `input`, and removes them from it. `input` must not be empty. The
    /// output has at most a few tens of KiB, and may be empty.
    pub(crate) async fn step(&mut self, input: &mut Bytes) -> io::Result<Bytes> {
        tokio::task::coop::consume_budget().await;
        match self.0.write(input)? {
            0 => return Err(io::ErrorKind::InvalidData.into()),
            consumed => input.advance(consumed),
        }
        self.0.flush()?;
        Ok(std::mem::take(self.0.get_mut()).into())
    }
}
