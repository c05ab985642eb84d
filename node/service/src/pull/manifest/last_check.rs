//! Shares recent tag revalidations between nodes. A revalidation is written to the Raft log up to a minute later, so
//! other nodes may not know about it yet. A node that is about to check a tag therefore first asks the node that
//! checked it last. This avoids a second upstream request (invariant 1 in `docs/invariants.md`).

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_oci::{Name, Tag};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::ByteStream;

use super::{ManifestResolver, validate::CheckResult};
use crate::pull::{Freshness, Validation, context::CLOCK_SKEW};

/// Asks another node which version of a tag the upstream last confirmed, and when. The handler answers at once, without
/// waiting for a running check: the requester holds the tag's lease (the exclusive right to check it), so that check
/// could be waiting for the requester.
pub(super) struct LastCheck;

impl Protocol for LastCheck {
    const KIND: Kind = Kind(0x0311);
    const CLASS: Class = Class::Control;
    /// Short, because a timeout only costs one HEAD request to the upstream.
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = (Name, Tag);
    type Response = Option<(u64, Timestamp)>;
}

impl Serve<LastCheck> for ManifestResolver {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        (repository, tag): (Name, Tag),
        _: ByteStream,
    ) -> Result<Answer<Option<(u64, Timestamp)>>, Fault> {
        Ok(Answer::head(self.last_confirmation(&self.context.view.load(), &repository, &tag)))
    }
}

impl ManifestResolver {
    /// Asks `node` when it last revalidated the tag. If the tag was still fresh at `requested_at` according to that
    /// check, returns the cached image. Cancel safe.
    pub(super) async fn checked_by(
        &self,
        node: NodeId,
        target: &Target,
        tag: &Tag,
        requested_at: Timestamp,
    ) -> Option<CheckResult> {
        let (repository, origin) = (&target.repository, target.origin.as_ref()?);
        if self.health.load().is_suspect(node) {
            return None;
        }
        let (version, at) = self.peers.call::<LastCheck>(node, &(repository.clone(), tag.clone())).await.ok()?.head?;
        let view = self.context.view.load();
        let stored = view.tables().tag(repository, tag).ok()??;
        let is_past = at <= self.context.host.clock.now().plus(CLOCK_SKEW);
        let is_fresh = is_past && requested_at < at.plus(self.context.ttl(&view, origin, repository, tag));
        if stored.version != version || !is_fresh {
            return None;
        }
        self.adopt_confirmation(&view, origin, repository, tag, version, at);
        self.cached_result(target, stored.digest, Freshness::Hit, Validation::Unchanged).ok()
    }
}
