//! Receives a snapshot into a temporary file that has no name on disk. Verifies the snapshot's checksum before it is
//! used.

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_runtime::{Blocking, ByteStream, StreamError};
use tokio::time::timeout;

use crate::{SnapshotError, network::SNAPSHOT_IDLE_TIMEOUT, snapshot, types::SnapshotFile};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error("no snapshot data arrived for {SNAPSHOT_IDLE_TIMEOUT:?}")]
    IdleTimeout,
    #[error("the snapshot transfer was interrupted")]
    Interrupted(#[from] StreamError),
    #[error("received {found} instead of the announced {announced}")]
    Length { announced: ByteLen, found: ByteLen },
    #[error("failed to store the snapshot")]
    File(#[from] SnapshotError),
}

/// Writes a received snapshot to `file`, and calls `on_chunk` for each chunk. Cancel safe.
///
/// Also verifies the checksum, because installing a damaged snapshot would halt this node.
pub(crate) async fn receive(
    blocking: Blocking,
    file: &SnapshotFile,
    mut body: ByteStream,
    announced: ByteLen,
    on_chunk: impl Fn(),
) -> Result<(), ReceiveError> {
    let mut offset = 0u64;
    while let Some(chunk) = timeout(SNAPSHOT_IDLE_TIMEOUT, body.chunk()).await.map_err(|_| ReceiveError::IdleTimeout)? {
        let chunk: Bytes = chunk?;
        let end = offset.saturating_add(chunk.len() as u64);
        if end > announced.0 {
            return Err(ReceiveError::Length { announced, found: ByteLen(end) });
        }
        let to = file.0.clone();
        let written = blocking.run(move || to.write_at(offset, &chunk)).await;
        written.map_err(|source| snapshot::write_error("write", source))?;
        offset = end;
        on_chunk();
    }
    if offset != announced.0 {
        return Err(ReceiveError::Length { announced, found: ByteLen(offset) });
    }
    let file = file.0.clone();
    Ok(blocking.run(move || snapshot::verify(&*file)).await?)
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, io, pin::Pin, task::Poll};

    use flotilla_base::store::{InMemoryStore, Store};
    use flotilla_runtime::{Disk, MemoryDisk};

    use super::*;
    use crate::{snapshot::SnapshotFolder, types::SnapshotMeta};

    struct Chunks(VecDeque<Option<Bytes>>);

    impl futures_core::Stream for Chunks {
        type Item = Result<Bytes, StreamError>;

        fn poll_next(mut self: Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Poll<Option<Self::Item>> {
            match self.0.pop_front() {
                Some(Some(chunk)) if chunk.is_empty() => {
                    Poll::Ready(Some(Err(StreamError(Box::new(io::Error::other("cut"))))))
                }
                Some(Some(chunk)) => Poll::Ready(Some(Ok(chunk))),
                // A `None` item makes the stream stall forever.
                Some(None) => {
                    self.0.push_front(None);
                    Poll::Pending
                }
                None => Poll::Ready(None),
            }
        }
    }

    fn folder() -> SnapshotFolder {
        let disk: std::sync::Arc<dyn Disk> = std::sync::Arc::new(MemoryDisk::default());
        SnapshotFolder::open(disk, "/snapshot".into()).unwrap()
    }

    fn sent() -> Bytes {
        let (_, file) = folder().write(&SnapshotMeta::default(), &*InMemoryStore::default().freeze().unwrap()).unwrap();
        let mut bytes = vec![0; usize::try_from(file.0.len().unwrap()).unwrap()];
        assert_eq!(file.0.read_at(0, &mut bytes).unwrap(), bytes.len());
        bytes.into()
    }

    async fn received(chunks: Vec<Option<Bytes>>, announced: usize) -> Result<(), ReceiveError> {
        let file = folder().create_receive_file().unwrap();
        let body = ByteStream::new(Chunks(chunks.into()));
        receive(Blocking::Inline, &file, body, ByteLen(announced as u64), || {}).await
    }

    #[tokio::test(start_paused = true)]
    async fn damaged_short_long_interrupted_and_stalled_snapshots_are_rejected() {
        let bytes = sent();
        let len = bytes.len();
        let (one, two) = (bytes.slice(..10), bytes.slice(10..));
        received(vec![Some(one.clone()), Some(two.clone())], len).await.unwrap();
        let mut damaged = two.to_vec();
        damaged[3] ^= 1;
        let damaged = received(vec![Some(one.clone()), Some(damaged.into())], len).await;
        assert!(matches!(damaged, Err(ReceiveError::File(SnapshotError::Damaged(_)))), "{damaged:?}");
        let short = received(vec![Some(one.clone())], len).await;
        assert!(matches!(short, Err(ReceiveError::Length { .. })), "{short:?}");
        let long = received(vec![Some(bytes.clone()), Some(one.clone()), None], len).await;
        assert!(matches!(long, Err(ReceiveError::Length { .. })), "{long:?}");
        let cut = received(vec![Some(one.clone()), Some(Bytes::new())], len).await;
        assert!(matches!(cut, Err(ReceiveError::Interrupted(_))), "{cut:?}");
        let begin = tokio::time::Instant::now();
        let silent = received(vec![Some(one), None], len).await;
        assert!(matches!(silent, Err(ReceiveError::IdleTimeout)), "{silent:?}");
        assert_eq!(begin.elapsed(), SNAPSHOT_IDLE_TIMEOUT);
    }
}
