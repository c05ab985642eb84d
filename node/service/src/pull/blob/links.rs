//! Records proofs as links, and waits for links to appear. A link is recorded once the bytes have matched the digest,
//! even if they were not stored.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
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

/// When the upstream is unavailable, a pull waits this long before it fails. Another node may have just fetched the
/// blob. If that node records the link in time, the pull can still succeed.
///
/// Recording needs a leader, so the wait is long enough for an election.
const LINK_WAIT: Duration = Duration::from_secs(2);

/// A guard that delays shutdown until a link is recorded.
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
    /// Returns a callback that records the link. Call it only after the whole blob has been streamed to a client and
    /// has matched its digest, because only that is a proof.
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

    /// Records the link in the background, as soon as the bytes match the digest. Other nodes need it quickly, because
    /// the client's next request may go to any of them.
    ///
    /// Nothing is recorded if the cache rule has changed since the upstream was asked. To make that check possible,
    /// create `proven` before asking the upstream: it notes the rule's version.
    pub(super) fn spawn_link(
        self: &Arc<Self>,
        target: &Target,
        proven: Proven,
        digest: Digest,
        size: ByteLen,
        sealing: Option<FillCompletion>,
        delivery: Option<Arc<Delivery>>,
    ) {
        // The repository may be deleted and created again before the task below runs, and the new one must not get the
        // link. So note its incarnation now; the link is refused if that has changed.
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
        self.context.host.tasks.spawn_for_request("link", async move {
            let prover = &pending.0;
            if let Some(sealing) = sealing
                && !sealing.matched().await
            {
                return;
            }
            // Do not record the link if the cache rule or its credential has changed since the upstream was asked. With
            // the new settings, the upstream might deny access to the blob.
            if !prover.current_proof(&proven.origin).is_ok_and(|now| now == proven) {
                return;
            }
            // Remember the proof for later requests. This is safe even for an operator-added host, because the bytes
            // have matched the digest.
            prover.current_proof.put((link.repository.clone(), digest), proven, PROOF_TTL);
            drop(lead);
            // In a rollout, many nodes finish the same blob one after another. Only the first needs to link it.
            if !prover.context.servable.link(&link.repository, &digest).is_ok_and(|recorded| recorded.is_some()) {
                prover.record_link(link).await;
            }
            delivery.iter().for_each(|delivery| delivery.linked());
        });
    }

    /// If a link is pending, waits until its bytes have been checked against the digest and returns `true`. Otherwise
    /// returns `false` at once.
    ///
    /// After a successful check, the proof is complete.
    pub(super) async fn wait_for_pending_link(&self, target: &Target, digest: &Digest) -> bool {
        let Some(mut linking) = self.links.follow(&(target.repository.clone(), *digest)) else { return false };
        // No value is ever published; the channel just closes when the check ends.
        while linking.changed().await.is_ok() {}
        true
    }

    /// Returns whether the repository has a link after all, although asking its upstream ended in `failure`. Another
    /// node may have just pulled the blob, and this node may not know that yet.
    ///
    /// To find out, this node catches up with the leader (invariant 13 in `docs/invariants.md`). If the upstream was
    /// unavailable, it also waits briefly for another node to record the link.
    ///
    /// # Errors
    /// Fails if the upstream said "not found" and this node cannot catch up. The node then cannot be sure that the blob
    /// is missing.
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
        if self.context.servable.link(&target.repository, digest)?.is_some() {
            return Ok(true);
        }
        if !is_inconclusive {
            return barrier.map(|()| false);
        }
        let mut view = self.context.view.clone();
        let is_linked =
            |_: &View| self.context.servable.link(&target.repository, digest).is_ok_and(|link| link.is_some());
        Ok(timeout(LINK_WAIT, view.wait_until(is_linked)).await.is_ok_and(|view| view.is_some()))
    }

    async fn record_link(self: &Arc<Self>, link: LinkBlob) {
        match self.context.proposer.propose_as_node(Op::LinkBlob(link.clone())).await {
            Ok(_) => {}
            Err(ServiceError::Refused(refusal)) => self.link_refused(&link.repository, &link.digest, &refusal),
            // The write failed, probably because there is no Raft majority. Record the link later.
            Err(error) => {
                tracing::debug!(repository = %link.repository, digest = %link.digest, error = %error, "failed to record a blob link");
                if !self.keep_link(link) {
                    self.context.metrics.links_failed.inc();
                }
            }
        }
    }

    /// Keeps a link until a quorum can commit it. Returns `false` if the queue is full.
    pub(in crate::pull) fn keep_link(&self, link: LinkBlob) -> bool {
        self.provisional.keep_provisional_link(link)
    }

    /// Lets this prover learn of the kept links that are refused later.
    pub(in crate::pull) fn watch_kept_links(self: &Arc<Self>) {
        // Use a weak reference. `self` owns the queue that will hold this callback, so a strong one would form a cycle
        // and leak both.
        let prover = Arc::downgrade(self);
        self.provisional.on_refused(Box::new(move |link, refusal| {
            if let Some(prover) = prover.upgrade() {
                prover.link_refused(&link.repository, &link.digest, refusal);
            }
        }));
    }

    /// Logs and counts a refused link. It costs little: the next pull repeats one HEAD request to the upstream.
    fn link_refused(&self, repository: &Name, digest: &Digest, refusal: &Refusal) {
        // `Moved` means that the repository was deleted and created again. The proof was for the old repository, so
        // forget it.
        if *refusal == Refusal::Moved {
            self.current_proof.remove(&(repository.clone(), *digest));
        }
        tracing::info!(%repository, %digest, %refusal, "a blob link was refused");
        self.context.metrics.links_failed.inc();
    }
}
