//! Checks the bytes that an earlier fill has left, before any follower gets them.
//!
//! They may be the start of a wrong blob: a fill that is interrupted never learns that its upstream sent wrong bytes.

use std::{pin::pin, time::Duration};

use flotilla_base::ByteLen;
use flotilla_storage::{EarlierBytes, PartialWriter, StorageError};
use tokio::time::timeout;

use super::{FillTask, sources::want_request};
use crate::{
    cluster::have::Holder,
    fill::{
        FillStage,
        source::{Read, Source},
    },
};

/// How long followers wait for the check of the file, before they start to read behind it. Until then, a source that
/// fails can still give them a proper error.
const CHECK_PATIENCE: Duration = Duration::from_secs(1);

impl FillTask<'_> {
    /// Returns a writer that continues after the last of the `earlier` bytes that are not known to be wrong.
    pub(super) async fn resume(&self, mut earlier: EarlierBytes, len: ByteLen) -> Result<PartialWriter, StorageError> {
        self.cut_wrong_pieces(&mut earlier, len).await;
        let mut resuming = pin!(earlier.resume());
        if let Ok(writer) = timeout(CHECK_PATIENCE, &mut resuming).await {
            return writer;
        }
        self.fill.set_stage(FillStage::Streaming);
        resuming.await
    }

    /// Compares the file with a complete copy on another node. Without such a copy, only the digest can show wrong
    /// bytes, at the end.
    async fn cut_wrong_pieces(&self, earlier: &mut EarlierBytes, len: ByteLen) {
        let (core, fill) = (self.core, self.fill);
        let Some(holder) = core.cluster.holders(&fill.digest).await.into_iter().find(Holder::is_complete) else {
            return;
        };
        // The answer to a request from the blob's end has the hashes of all pieces, and no bytes.
        let request = want_request(core, fill, &Read::copy(Source::Peer(holder.node)), Some(len), len.0);
        let Ok(answer) = core.cluster.want(holder.node, &request).await else { return };
        if answer.body.verifier().is_some_and(|pieces| earlier.cut_to_match(pieces)) {
            tracing::warn!(digest = %fill.digest, node = %holder.node, "discarding a partial blob that differs from a complete copy");
        }
    }
}
