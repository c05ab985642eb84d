//! Refuses a layer that alone cannot fit below the limit of a prefix, so that it is not stored in vain. The state makes
//! the binding check when the manifest arrives.

use std::time::Duration;

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{ByteLimit, OverLimit, Refusal};
use flotilla_runtime::{ByteStream, Published, StreamError};
use flotilla_state::View;
use futures_util::stream;
use tokio::{sync::oneshot, time::timeout};

use super::{Push, owner::UploadStep};
use crate::{Proposer, ServiceError, UploadClaims};

/// How long the rest of a refused layer is read and dropped. A client reads the refusal only after it has sent
/// everything, and takes a closed connection for a reason to try again.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30 * 60);

impl Push {
    /// Like [`Push::send`], but stops storing an upload once it is larger than both a prefix's limit and its usage.
    /// A smaller one may be a layer that the prefix has already, which only its digest can tell.
    pub(super) async fn send_within_limits(
        &self,
        repository: &Name,
        upload: &UploadClaims,
        step: UploadStep,
        body: ByteStream,
    ) -> Result<ByteLen, ServiceError> {
        let Some(over) = tightest_limit(&self.view.load(), repository)? else {
            return self.send(upload, step, body).await;
        };
        let (ceiling, from) = (over.limit.max(over.used), step.offset().unwrap_or(0));
        let (body, mut cut) = cut_off(body, from, ceiling);
        let sent = Box::pin(self.send(upload, step, body)).await;
        let len = match (cut.try_recv(), sent) {
            (Ok((mut len, mut rest)), _) => {
                let drain = async {
                    while let Some(Ok(chunk)) = rest.chunk().await {
                        len = len.saturating_add(chunk.len() as u64);
                    }
                };
                let _ = timeout(DRAIN_TIMEOUT, drain).await;
                ByteLen(len)
            }
            // The client has not said where its chunk starts.
            (_, Ok(len)) if len > ceiling => len,
            (_, sent) => return sent,
        };
        // An upload that cannot be cancelled expires.
        let _ = Box::pin(self.send(upload, UploadStep::Cancel, ByteStream::empty())).await;
        Err(Refusal::OverLimit(Box::new(OverLimit { added: len, ..over })).into())
    }
}

/// Checks that a complete layer fits below the limits of its repository.
pub(super) async fn check_layer(
    view: &Published<View>,
    proposer: &Proposer,
    repository: &Name,
    layer: (Digest, ByteLen),
) -> Result<(), ServiceError> {
    let exceeded = || {
        let view = view.load();
        view.tables().exceeded_limit(&view.tables().byte_limits(repository)?, &[layer].into())
    };
    if exceeded()?.is_none() {
        return Ok(());
    }
    // Another node may have just recorded a deletion, or an image with this layer.
    proposer.barrier().await?;
    exceeded()?.map_or(Ok(()), |over| Err(Refusal::OverLimit(Box::new(over)).into()))
}

/// Returns the refusal of the limit that allows the smallest upload, without the upload's size.
fn tightest_limit(view: &View, repository: &Name) -> Result<Option<OverLimit>, StoreError> {
    let mut all = Vec::new();
    for ByteLimit { prefix, limit } in view.tables().byte_limits(repository)? {
        all.push(OverLimit { used: view.tables().prefix_usage(&prefix)?.pushed, added: ByteLen(0), prefix, limit });
    }
    Ok(all.into_iter().min_by_key(|over| over.limit.max(over.used)))
}

/// Returns a body that fails once it reaches beyond `ceiling`, if it starts at `from`. The receiver then gets the
/// length so far, and the rest of the body.
fn cut_off(body: ByteStream, from: u64, ceiling: ByteLen) -> (ByteStream, oneshot::Receiver<(u64, ByteStream)>) {
    let (sender, receiver) = oneshot::channel();
    let chunks = stream::unfold(Some((body, from, sender)), move |state| async move {
        let (mut body, len, sender) = state?;
        let chunk = body.chunk().await?;
        let len = len.saturating_add(chunk.as_ref().map_or(0, |bytes| bytes.len() as u64));
        if len <= ceiling.0 {
            return Some((chunk, Some((body, len, sender))));
        }
        drop(sender.send((len, body)));
        Some((Err(StreamError("the layer exceeds a quota".into())), None))
    });
    (ByteStream::new(chunks), receiver)
}
