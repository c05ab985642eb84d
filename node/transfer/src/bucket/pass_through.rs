//! Streams a durable blob for which this node has no room. With a bucket, full disks are normal.

use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_runtime::ByteStream;

use crate::{
    BlobRequest, TransferError, core::Core, metrics::PassThroughReason, reader::verified_stream::VerifiedStream,
};

impl Core {
    /// Streams the blob from another node, which spares the bucket a read, or else from its object.
    pub(crate) async fn pass_through_copy(
        self: &Arc<Self>,
        wanted: &BlobRequest,
        reason: PassThroughReason,
    ) -> Result<(ByteLen, ByteStream), TransferError> {
        let (digest, holders) = (wanted.digest, self.cluster.holders(&wanted.digest).await);
        let holders = holders.iter().filter(|holder| holder.is_complete()).map(|holder| holder.node).collect();
        let download = match self.download_via_peer(wanted, None, holders).await {
            Some(download) => download,
            None => self.open_object(&digest, 0).await?,
        };
        self.metrics.record_pass_through(reason);
        let core = self.clone();
        let on_end = Box::new(move |end: Result<ByteLen, &TransferError>| {
            if end.is_err() {
                core.doubt_object(&digest);
            }
        });
        Ok((download.len, VerifiedStream::stream(download.body, digest, download.len, "bucket".into(), None, on_end)))
    }
}
