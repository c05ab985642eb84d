//! Streams a blob without storing it, because this node has no room or needs no copy. With a bucket, full disks are
//! normal.

use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_runtime::ByteStream;

use crate::{
    Blob, BlobRequest, Transfer, TransferError, core::Core, metrics::PassThroughReason,
    reader::verified_stream::VerifiedStream,
};

impl Transfer {
    /// Reads a blob from this node, another node or the bucket. This node stores nothing, and no upstream is asked.
    ///
    /// # Errors
    /// Fails if none of them delivers the blob.
    pub async fn read_through(&self, wanted: &BlobRequest) -> Result<ByteStream, TransferError> {
        match self.open_local(&wanted.digest).await? {
            Some(reader) => Ok(Blob::Local(reader).into_stream()),
            None => Box::pin(self.core.stream_copy(wanted)).await.map(|(_, body)| body),
        }
    }
}

impl Core {
    pub(crate) async fn pass_through_copy(
        self: &Arc<Self>,
        wanted: &BlobRequest,
        reason: PassThroughReason,
    ) -> Result<(ByteLen, ByteStream), TransferError> {
        self.stream_copy(wanted).await.inspect(|_| self.metrics.record_pass_through(reason))
    }

    /// Streams the blob from another node, which spares the bucket a read, or else from its object.
    async fn stream_copy(self: &Arc<Self>, wanted: &BlobRequest) -> Result<(ByteLen, ByteStream), TransferError> {
        let digest = wanted.digest;
        let download = match self.download_via_peer(wanted, None).await {
            Some(download) => download,
            None => self.open_object(&digest, 0).await?,
        };
        let core = self.clone();
        let on_end = Box::new(move |end: Result<ByteLen, &TransferError>| {
            if end.is_err() {
                core.doubt_object(&digest);
            }
        });
        let source = if self.object_of(&digest).is_some() { "bucket" } else { "cluster" };
        Ok((download.len, VerifiedStream::stream(download.body, digest, download.len, source.into(), None, on_end)))
    }
}
