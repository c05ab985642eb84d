//! Checks the bytes that an earlier fill has left, before any follower gets them.
//!
//! They may be the start of a wrong blob: a fill that is interrupted never learns that its upstream sent wrong bytes.

use flotilla_storage::PartialWriter;

use super::{FillTask, sources::want_request};
use crate::{
    cluster::have::Holder,
    fill::source::{Read, Source},
};

impl FillTask<'_> {
    /// Returns whether the file differs from a complete copy on another node. Without such a copy, only the digest can
    /// show that, at the end.
    pub(super) async fn is_known_wrong(&self, file: &PartialWriter) -> bool {
        if file.resume_at() == 0 {
            return false;
        }
        let (core, fill, len) = (self.core, self.fill, file.len());
        let Some(holder) = core.cluster.holders(&fill.digest).await.into_iter().find(Holder::is_complete) else {
            return false;
        };
        // The answer to a request from the blob's end has the hashes of all pieces, and no bytes.
        let request = want_request(core, fill, &Read::copy(Source::Peer(holder.node)), Some(len), len.0);
        let Ok(answer) = core.cluster.want(holder.node, &request).await else { return false };
        let is_wrong = answer.body.verifier().is_some_and(|pieces| !file.resumed_bytes_match(pieces));
        if is_wrong {
            tracing::warn!(digest = %fill.digest, node = %holder.node, "discarding a partial blob that differs from a complete copy");
        }
        is_wrong
    }
}
