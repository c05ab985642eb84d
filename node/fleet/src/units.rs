//! Encodes a blob for an agent. Nodes and parents send the same stream: for each piece the list of its unit hashes,
//! and then its bytes. A stream that starts within a piece still begins with that piece's whole list.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use flotilla_base::{ByteLen, ByteRange};
use flotilla_runtime::{Blocking, BoxFuture, ByteStream, StreamError};
use flotilla_storage::{BlobReader, PIECE_BYTES, Piece, StorageError};
use futures_util::{StreamExt, TryStreamExt, stream};

/// Returns a piece's list of unit hashes by its number, once the list has arrived, or `None` if it is not kept.
pub type KnownUnitHashes = Arc<dyn Fn(usize) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

fn pieces_from(from: u64, len: ByteLen) -> impl Iterator<Item = Piece> {
    (from / PIECE_BYTES..len.0.div_ceil(PIECE_BYTES)).map(move |number| Piece::containing(number * PIECE_BYTES, len))
}

/// Returns the length of the stream that starts at the offset `from`.
pub(crate) fn stream_len(from: u64, len: ByteLen) -> u64 {
    len.0 - from + pieces_from(from, len).map(|piece| piece.unit_hashes_len() as u64).sum::<u64>()
}

/// Streams the blob from the offset `from` on. `reopen` returns a new reader of it. A piece whose list is `known` is
/// sent while it arrives. Any other piece is first read whole, and hashed.
pub fn unit_stream(
    reopen: impl Fn() -> BlobReader + Send + 'static,
    from: u64,
    known: KnownUnitHashes,
    blocking: Blocking,
) -> ByteStream {
    let pieces = stream::iter(pieces_from(from, reopen().len())).then(move |piece| {
        let range = ByteRange { start: from.max(piece.range.start), end: piece.range.end };
        let (mut rest, whole, known) = (reopen().range(range), reopen().range(piece.range), known.clone());
        async move {
            // The reader is awaited too, because it ends the wait if the blob fails.
            let (list, ready, rest) = tokio::select! {
                biased;
                Some(list) = known(piece.number) => (list, Vec::new(), Some(rest)),
                first = rest.chunk() => {
                    let content: Vec<Bytes> = match range == piece.range {
                        true => stream::iter(first).chain(chunks(rest)).try_collect().await?,
                        false => chunks(whole).try_collect().await?,
                    };
                    let (list, content) = blocking.run(move || (piece.hash_units(&content), content)).await;
                    (list, without_first(content, (range.start - piece.range.start) as usize), None)
                }
            };
            let ready = stream::iter([list].into_iter().chain(ready).map(Ok));
            Ok::<_, StorageError>(ready.chain(stream::iter(rest).flat_map(chunks)))
        }
    });
    ByteStream::new(pieces.try_flatten().map_err(|error| StreamError(Box::new(error))))
}

fn chunks(mut reader: BlobReader) -> impl stream::Stream<Item = Result<Bytes, StorageError>> {
    stream::poll_fn(move |cx| reader.poll_chunk(cx))
}

fn without_first(mut content: Vec<Bytes>, mut bytes: usize) -> Vec<Bytes> {
    content.retain_mut(|chunk| {
        let dropped = bytes.min(chunk.len());
        chunk.advance(dropped);
        bytes -= dropped;
        !chunk.is_empty()
    });
    content
}
