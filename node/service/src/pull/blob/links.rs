//! Links of blobs: recorded once their bytes have matched, here or on their way through, and waited for where they may be
//! under way.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Refusal,
    cache_rule::{Origin, Target},
};
use flotilla_runtime::Flight;
use flotilla_state::{LinkBlob, Op, View};
use flotilla_transfer::{Delivered, Sealing};
use flotilla_upstream::UpstreamError;
use tokio::time::timeout;

use super::{BlobProver, PROVEN, Proven, delivery::Delivery};
use crate::{ServiceError, pull::failure::Failure};

/// From a blob's last byte at another node to its link here, also when a leader has just been elected.
const LINKED_WITHIN: Duration = Duration::from_secs(2);

/// A link on its way: the end of a node waits for it.
struct Pending(Arc<BlobProver>);

impl Pending {
    fn of(prover: Arc<BlobProver>) -> Self {
        prover.linking.send_modify(|linking| *linking += 1);
        prover.context.metrics.unrecorded.inc();
        Self(prover)
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.linking.send_modify(|linking| *linking = linking.saturating_sub(1));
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
        let named = tables.named_blobs(repository)?;
        named.iter().for_each(|blob| self.named_links.put((repository.clone(), *blob), (), PROVEN));
        Ok(named.contains(digest).then_some(link.size))
    }

    /// Records the link of a blob that passed by: its bytes were the proof.
    pub(super) fn delivered(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        digest: &Digest,
        delivery: Option<Arc<Delivery>>,
    ) -> Delivered {
        let (prover, target, proven, digest) = (self.clone(), target.clone(), self.proven(origin).ok(), *digest);
        Arc::new(move |len| {
            if let Some(proven) = &proven {
                prover.spawn_link(&target, proven.clone(), digest, len, None, delivery.clone());
            }
        })
    }

    /// Records the link of a blob that was proven, as soon as its bytes have matched: a client may have its last byte by then,
    /// and ask another node. `proven` was read before upstream was asked.
    pub(super) fn spawn_link(
        self: &Arc<Self>,
        target: &Target,
        proven: Proven,
        digest: Digest,
        size: ByteLen,
        sealing: Option<Sealing>,
        delivery: Option<Arc<Delivery>>,
    ) {
        // Read now: a repository that is deleted and made again meanwhile is another one.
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
        let pending = Pending::of(self.clone());
        self.context.host.tasks.spawn("link", async move {
            let prover = &pending.0;
            if let Some(sealing) = sealing
                && !sealing.matched().await
            {
                return;
            }
            // By another rule of this prefix, or with another credential, it might not have come.
            if !prover.proven(&proven.origin).is_ok_and(|now| now == proven) {
                return;
            }
            // From here on the bytes themselves are the proof, also of an upstream that is not believed without them.
            prover.proven.put((link.repository.clone(), digest), proven, PROVEN);
            drop(lead);
            prover.record_link(link).await;
            delivery.iter().for_each(|delivery| delivery.linked());
        });
    }

    /// Waits until a proof by bytes that is under way has ended; `false` when there is none.
    pub(super) async fn link_made(&self, target: &Target, digest: &Digest) -> bool {
        let Some(mut linking) = self.links.follow(&(target.repository.clone(), *digest)) else { return false };
        // Closed at its end; it publishes nothing.
        while linking.changed().await.is_ok() {}
        true
    }

    /// Whether the link of a blob that could not be proven comes all the same: another node may have pulled it a moment ago.
    /// Asked before every "no" (13), and waited for when `failure` says nothing about the blob.
    ///
    /// # Errors
    /// When nobody can say whether there is a link, and upstream's "no" is all that there is.
    pub(super) async fn is_linked_after_all(
        &self,
        target: &Target,
        digest: &Digest,
        failure: &Failure,
    ) -> Result<bool, Failure> {
        let says_nothing = matches!(
            failure,
            Failure::Upstream(
                UpstreamError::Unavailable { .. } | UpstreamError::CircuitOpen { .. } | UpstreamError::Throttled { .. }
            )
        );
        if !says_nothing && !matches!(failure, Failure::Absent) {
            return Ok(false);
        }
        let barrier = self.context.barrier().await;
        if self.link(&target.repository, digest)?.is_some() {
            return Ok(true);
        }
        if !says_nothing {
            return barrier.map(|()| false);
        }
        let mut view = self.context.view.clone();
        let is_linked = |_: &View| self.link(&target.repository, digest).is_ok_and(|link| link.is_some());
        Ok(timeout(LINKED_WITHIN, view.wait_until(is_linked)).await.is_ok_and(|view| view.is_some()))
    }

    async fn record_link(self: &Arc<Self>, link: LinkBlob) {
        match self.context.proposer.propose_as_node(Op::LinkBlob(link.clone())).await {
            Ok(_) => {}
            Err(ServiceError::Refused(refusal)) => self.link_refused(&link.repository, &link.digest, &refusal),
            // Nobody could record it now.
            Err(error) => {
                tracing::debug!(repository = %link.repository, digest = %link.digest, error = %error, "link not recorded");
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
        self.provisional.keep_link(link, Arc::new(on_refused))
    }

    /// The next pull proves it again, so losing one costs a HEAD.
    fn link_refused(&self, repository: &Name, digest: &Digest, refusal: &Refusal) {
        // The repository is another one by now: what was proven for it counts no more.
        if *refusal == Refusal::Moved {
            self.proven.remove(&(repository.clone(), *digest));
        }
        tracing::info!(%repository, %digest, %refusal, "link of a blob refused");
        self.context.metrics.links_failed.inc();
    }
}
