//! Lets a node reuse another node's recent check of a tag against the upstream. This avoids a second upstream request
//! (invariant 1 in `docs/invariants.md`).
//!
//! The result of a check can take a minute to reach the Raft log. So before a node checks a tag, it asks the node that
//! checked the tag last.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_oci::{Name, Tag};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::ByteStream;

use super::{ManifestResolver, validate::CheckResult};
use crate::{
    Freshness,
    pull::{Validation, context::CLOCK_SKEW},
};

/// Asks another node when it last checked a tag against the upstream, and which version of the tag was confirmed.
///
/// The receiver answers at once, even if it is about to check the tag again. Waiting for that check could deadlock:
/// only one node at a time may check a tag, and the requester currently holds that right.
pub(super) struct LastCheck;

impl Protocol for LastCheck {
    const KIND: Kind = Kind(0x0311);
    const CLASS: Class = Class::Control;
    /// Short, because a timeout costs little. The requester then checks the tag itself, which takes one HEAD request to
    /// the upstream.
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
    /// Reuses another node's check of the tag, to save an upstream request. Cancel safe.
    ///
    /// Asks `node` when it last compared the tag with the upstream. Returns the cached image if that was less than one
    /// TTL before `requested_at`.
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
