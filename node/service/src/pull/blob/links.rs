//! Records a blob's link once its bytes have matched the digest, whether the blob was stored or only passed through.
//! Also waits for links that are about to be recorded.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Refusal,
    cache_rule::{Origin, Target},
};
use flotilla_runtime::Flight;
use flotilla_state::{LinkBlob, Op, View};
use flotilla_transfer::{FillCompletion, OnDelivered};
use flotilla_upstream::UpstreamError;
use tokio::time::timeout;

use super::{BlobProver, PROOF_TTL, Proven, delivery::Delivery};
use crate::{ServiceError, pull::failure::Failure};

/// How long to wait for a link that another node may be about to record. This allows for a leader election.
const LINK_WAIT: Duration = Duration::from_secs(2);

/// A guard that counts a link as pending, so that shutdown waits for it.
struct PendingLink(Arc<BlobProver>);

impl PendingLink {
    fn of(prover: Arc<BlobProver>) -> Self {
        prover.pending_links.send_modify(|linking| *linking += 1);
        prover.context.metrics.unrecorded.inc();
        Self(prover)
    }
}

impl Drop for PendingLink {
    fn drop(&mut self) {
        self.0.pending_links.send_modify(|linking| *linking = linking.saturating_sub(1));
        self.0.context.metrics.unrecorded.dec();
    }
}

impl BlobProver {
    /// Returns the blob's length if the repository may serve it.
    ///
    /// Below level 6 a redirect may have proven a link of a pull-through repository, so such a link counts only if an image
    /// of the repository names the blob. The step to level 6 deletes the others (`state/apply/unproven_links.rs`).
    pub(in crate::pull) fn link(&self, repository: &Name, digest: &Digest) -> Result<Option<ByteLen>, StoreError> {
        let view = self.context.view.load();
        let tables = view.tables();
        let Some(link) = tables.link(repository, digest)? else { return Ok(None) };
        if view.meta.has_strict_proofs() || self.named_links.get(&(repository.clone(), *digest)).is_some() {
            return Ok(Some(link.size));
        }
        if !tables.may_be_unproven(repository, digest)? {
            return Ok(Some(link.size));
        }
        let named = tables.referenced_blobs(repository)?;
        named.iter().for_each(|blob| self.named_links.put((repository.clone(), *blob), (), PROOF_TTL));
        Ok(named.contains(digest).then_some(link.size))
    }

    /// Returns a callback that records the link once the blob has passed through completely. The matching bytes are the
    /// proof.
    pub(super) fn link_on_delivery(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        digest: &Digest,
        delivery: Option<Arc<Delivery>>,
    ) -> OnDelivered {
        let (prover, target, proven, digest) = (self.clone(), target.clone(), self.current_proof(origin).ok(), *digest);
        Arc::new(move |len| {
            if let Some(proven) = &proven {
                prover.spawn_link(&target, proven.clone(), digest, len, None, delivery.clone());
            }
        })
    }

    /// Spawns a task that records the link of a proven blob. It does so as soon as the bytes match the digest, because
    /// the client may then already send its next request to another node. `proven` must have been read before the
    /// upstream was asked.
    pub(super) fn spawn_link(
        self: &Arc<Self>,
        target: &Target,
        proven: Proven,
        digest: Digest,
        size: ByteLen,
        sealing: Option<FillCompletion>,
        delivery: Option<Arc<Delivery>>,
    ) {
        // Read the incarnation now, so that the link is refused if the repository is deleted and recreated in the
        // meantime.
        let incarnation = self.context.view.load().tables().repository(&target.repository);
        let Ok(incarnation) = incarnation else { return };
        let link = LinkBlob {
            repository: target.repository.clone(),
            expect_incarnation: incarnation.map(|repository| repository.incarnation),
            origin: Some(proven.origin.clone()),
            digest,
            size,
            copies: Vec::new(),
        };
        let Flight::Lead(lead) = self.links.claim((target.repository.clone(), digest)) else { return };
        let pending = PendingLink::of(self.clone());
        self.context.host.tasks.spawn("link", async move {
            let prover = &pending.0;
            if let Some(sealing) = sealing
                && !sealing.matched().await
            {
                return;
            }
            // The proof is void if the rule or its credential has changed, because the new one might not have access to
            // the blob.
            if !prover.current_proof(&proven.origin).is_ok_and(|now| now == proven) {
                return;
            }
            // The bytes have matched, so the blob is proven even if the upstream is untrusted.
            prover.current_proof.put((link.repository.clone(), digest), proven, PROOF_TTL);
            drop(lead);
            prover.record_link(link).await;
            delivery.iter().for_each(|delivery| delivery.linked());
        });
    }

    /// Waits for a pending link's digest check to finish. Returns `false` if no link is pending.
    pub(super) async fn wait_for_pending_link(&self, target: &Target, digest: &Digest) -> bool {
        let Some(mut linking) = self.links.follow(&(target.repository.clone(), *digest)) else { return false };
        // No value is ever published; the channel just closes when the check ends.
        while linking.changed().await.is_ok() {}
        true
    }

    /// Returns whether a link exists although the proof failed, because another node may have just pulled the blob.
    /// This is checked before every "not found" (invariant 13). If the upstream was merely unavailable, it also waits
    /// briefly for a link.
    ///
    /// # Errors
    /// Fails if the upstream said "not found" but the read barrier failed, so that a link cannot be ruled out.
    pub(super) async fn is_linked_after_all(
        &self,
        target: &Target,
        digest: &Digest,
        failure: &Failure,
    ) -> Result<bool, Failure> {
        let is_inconclusive = matches!(
            failure,
            Failure::Upstream(
                UpstreamError::Unavailable { .. } | UpstreamError::CircuitOpen { .. } | UpstreamError::Throttled { .. }
            )
        );
        if !is_inconclusive && !matches!(failure, Failure::Absent) {
            return Ok(false);
        }
        let barrier = self.context.barrier().await;
        if self.link(&target.repository, digest)?.is_some() {
            return Ok(true);
        }
        if !is_inconclusive {
            return barrier.map(|()| false);
        }
        let mut view = self.context.view.clone();
        let is_linked = |_: &View| self.link(&target.repository, digest).is_ok_and(|link| link.is_some());
        Ok(timeout(LINK_WAIT, view.wait_until(is_linked)).await.is_ok_and(|view| view.is_some()))
    }

    async fn record_link(self: &Arc<Self>, link: LinkBlob) {
        match self.context.proposer.propose_as_node(Op::LinkBlob(link.clone())).await {
            Ok(_) => {}
            Err(ServiceError::Refused(refusal)) => self.link_refused(&link.repository, &link.digest, &refusal),
            // The proposal failed, probably for lack of a majority. Keep the link in memory and record it later.
            Err(error) => {
                tracing::debug!(repository = %link.repository, digest = %link.digest, error = %error, "failed to record a blob link");
                if !self.keep_link(link) {
                    self.context.metrics.links_failed.inc();
                }
            }
        }
    }

    /// Queues a link until there is a quorum. Returns `false` if the queue is full.
    pub(in crate::pull) fn keep_link(self: &Arc<Self>, link: LinkBlob) -> bool {
        // The prover owns the queue, so a strong reference would leak both if the node stopped with queued links.
        let prover = Arc::downgrade(self);
        let on_refused = move |link: &LinkBlob, refusal: &Refusal| {
            if let Some(prover) = prover.upgrade() {
                prover.link_refused(&link.repository, &link.digest, refusal);
            }
        };
        self.provisional.keep_provisional_link(link, Arc::new(on_refused))
    }

    /// Handles a link that the state machine refused. This only costs one HEAD request, because the next pull proves
    /// the blob again.
    fn link_refused(&self, repository: &Name, digest: &Digest, refusal: &Refusal) {
        // The repository was recreated, so the proof for the old one no longer counts.
        if *refusal == Refusal::Moved {
            self.current_proof.remove(&(repository.clone(), *digest));
        }
        tracing::info!(%repository, %digest, %refusal, "a blob link was refused");
        self.context.metrics.links_failed.inc();
    }
}
