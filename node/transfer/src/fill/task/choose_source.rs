//! Chooses where a download gets its next bytes.

use std::{cmp::Ordering, pin::Pin};

use flotilla_base::{ByteLen, NodeId};

use super::{FillError, FillRole, FillTask, LEASE_RETRY_DELAY, MAX_RELAYS, NextSource};
use crate::{
    HeldBy, LeaseKey,
    cluster::{
        have::Holder,
        protocol::{Holding, WantMode},
    },
    fill::{FillLeaseStatus, StopReason, urgency::Urgency},
    metrics::PassThroughReason,
};

impl FillTask<'_> {
    /// Chooses the node or upstream from which to download the rest of the blob, starting at offset `resume_at`.
    /// `has_writer` says whether this download has already opened its file on disk.
    pub(super) async fn next_source(
        &mut self,
        has_writer: bool,
        resume_at: u64,
        mut stopped: Pin<&mut impl Future<Output = StopReason>>,
    ) -> Result<NextSource, FillError> {
        let (core, fill) = (self.core.clone(), self.fill.clone());
        let peer = |node, mode| Ok(NextSource::peer(node, mode));
        // Give up only if both of these hold:
        // - The node that fetches this blob for the region has reported a failure.
        // - All upstreams have failed recently.
        //
        // Failed upstreams alone are not enough, because another node may still have the blob.
        if self.role == FillRole::Requester
            && !fill.taken_over()
            && self.head_reported_failure
            && fill.has_origins()
            && fill.next_origin(&core.failures).is_none()
        {
            return Err(FillError::Exhausted);
        }
        if self.role != FillRole::Fetcher
            && !fill.taken_over()
            && let Some((node, options)) = self.parents.next(&core.cluster, fill.urgency() == Urgency::Nobody)
        {
            let mode = if fill.bound_origin.is_some() { WantMode::FromOrigin } else { WantMode::Follow };
            return Ok(NextSource { rollout: Some(options), ..NextSource::peer(node, mode) });
        }
        // Fetch the blob on this node, instead of waiting for another node, in two cases:
        // - A request has told this download to stop waiting for its current source (`take_over`).
        // - An untrusted upstream has to send the whole blob, and part of it has already arrived here. Another node
        //   could not reuse that part, and would have to start over.
        if fill.taken_over() || (fill.bound_origin.is_some() && resume_at > 0) {
            self.role = FillRole::Fetcher;
        }
        match self.role {
            FillRole::Attached(node) if !self.avoid.contains(&node) => {
                return Ok(self.join_rollout(node, WantMode::Follow));
            }
            FillRole::Attached(_) if !fill.has_origins() => return Err(FillError::Exhausted),
            FillRole::Replica(_) if !self.replicas.is_empty() => {
                fill.set_lease_status(FillLeaseStatus::Follower);
                return peer(self.replicas.remove(0), WantMode::Copy);
            }
            FillRole::Replica(_) if !fill.has_origins() => return Err(FillError::Exhausted),
            FillRole::Attached(_) | FillRole::Replica(_) => self.role = FillRole::Requester,
            FillRole::Requester | FillRole::Fetcher => {}
        }
        if self.role == FillRole::Requester {
            // If a node in this region is known to have the complete blob, copy it straight from there. This is quicker
            // than asking the region's designated fetcher, as below, which would first have to search for a copy.
            if fill.bound_origin.is_none()
                && let Some(holder) =
                    core.cluster.take_hint_in_region(&fill.digest).filter(|node| !self.corrupt_peers.contains(node))
            {
                return Ok(self.join_rollout(holder, WantMode::Copy));
            }
            match core.cluster.region_head(&fill.digest, &self.avoid) {
                Some(head) if fill.bound_origin.is_some() => {
                    return Ok(self.join_rollout(head, WantMode::LeadFromOrigin));
                }
                Some(head) => return Ok(self.join_rollout(head, WantMode::Lead)),
                None => {}
            }
            if !self.parents.has_left()
                && fill.bound_origin.is_none()
                && let Some(head) = core.cluster.working_head(&fill.digest).await
            {
                self.return_to_head(head).await;
                if !self.parents.has_left() {
                    return Ok(self.join_rollout(head, WantMode::Lead));
                }
            }
            self.role = FillRole::Fetcher;
        }
        fill.set_rank(None);
        self.parents.leave();
        while !self.lease.as_ref().is_some_and(|lease| lease.is_valid()) {
            let Some(holder) = self.claim_or_find_holder(has_writer, stopped.as_mut()).await? else { break };
            if fill.bound_origin.is_some() {
                return self.relay(holder).ok_or(FillError::PassThrough(PassThroughReason::Unproven));
            }
            if !self.corrupt_peers.contains(&holder) {
                return peer(holder, WantMode::Copy);
            }
            // Another node has the right to fetch the blob (the lease). Do not copy from it, because it has sent
            // corrupt bytes before. Wait, and then try again to get the lease.
            tokio::time::sleep(LEASE_RETRY_DELAY).await;
        }
        loop {
            while !self.holders.is_empty() {
                let holder = self.holders.remove(0);
                if holder.is_complete() || (!self.complete_copies_only && holder.prefix_len() > resume_at) {
                    return peer(holder.node, WantMode::Copy);
                }
            }
            // Another node may have just finished downloading the blob, as the previous holder of the lease. Try that
            // node before the upstream, to avoid a second download. It may be missing from `holders` only because it
            // was too busy to answer.
            let last = self.lease.as_ref().and_then(|lease| lease.last_holder());
            let last = last.filter(|node| !core.cluster.is_suspect(*node) && !self.corrupt_peers.contains(node));
            // `bound_origin` names an untrusted upstream that must prove that it has the blob, by sending it. In that
            // case not just any copy will do. `relay` asks `node` only for a copy that came from this upstream.
            if let Some(node) = last.filter(|node| fill.bound_origin.is_some() && !self.avoid.contains(node))
                && let Some(step) = self.relay(node)
            {
                return Ok(step);
            }
            let is_busy = last.is_some() && fill.bound_origin.is_none();
            if !is_busy || self.lookup_repeated {
                if let Some(origin) = fill.usable_origin(&core.failures) {
                    return Ok(NextSource::origin(origin));
                }
            } else {
                tokio::time::sleep(LEASE_RETRY_DELAY).await;
            }
            if fill.bound_origin.is_some() || std::mem::replace(&mut self.lookup_repeated, true) {
                break;
            }
            // Search the other nodes once more before reporting the blob as missing. A node that has it may have been
            // too busy to answer the first time.
            self.holders = tokio::select! {
                biased;
                stop = stopped.as_mut() => return Err(FillError::Stop(stop)),
                holders = core.cluster.holders(&fill.digest) => holders,
            };
            self.holders.retain(|holder| !self.corrupt_peers.contains(&holder.node));
        }
        let origin = fill.next_origin(&core.failures).ok_or(FillError::Exhausted)?;
        Ok(NextSource::origin(origin))
    }

    /// Chooses `source`, which either sends the blob or names the node that will forward it.
    fn join_rollout(&mut self, source: NodeId, mode: WantMode) -> NextSource {
        self.fill.set_lease_status(FillLeaseStatus::Follower);
        NextSource {
            rollout: self.parents.join(self.fill.urgency() == Urgency::Nobody),
            ..NextSource::peer(source, mode)
        }
    }

    /// Chooses `node` to pass on the blob from this download's upstream. The download must prove that this untrusted
    /// upstream has the blob. So `node` may send only bytes that it got from there.
    ///
    /// Returns `None` in any of these cases:
    /// - Some nodes of the cluster are too old for such a request.
    /// - This download has already made too many such attempts.
    /// - `node` has sent corrupt bytes.
    fn relay(&mut self, node: NodeId) -> Option<NextSource> {
        let is_supported = self.core.cluster.view.load().meta.has_strict_proofs();
        self.relays += 1;
        let is_allowed = is_supported && self.relays <= MAX_RELAYS && !self.corrupt_peers.contains(&node);
        is_allowed.then_some(NextSource::peer(node, WantMode::FromOrigin))
    }

    /// Decides whether this node downloads the blob from the upstream, or copies it from another node.
    ///
    /// Only the node that holds the blob's *lease* may ask the upstream. This function tries to get the lease, and at
    /// the same time searches for existing copies.
    ///
    /// Returns `None` if this node got the lease. Otherwise returns the node to copy from, which has either the
    /// complete blob or the lease.
    async fn claim_or_find_holder(
        &mut self,
        has_writer: bool,
        mut stopped: Pin<&mut impl Future<Output = StopReason>>,
    ) -> Result<Option<NodeId>, FillError> {
        // Release any earlier lease first. An expired lease is never reused, so a new one must be claimed.
        self.lease = None;
        self.fill.set_lease_status(FillLeaseStatus::Undecided);
        let core = self.core.clone();
        let (key, only) = (LeaseKey::Fill(self.fill.digest), self.fill.bound_origin.is_some());
        let excluded = [self.corrupt_peers.as_slice(), &self.tried_without_lease].concat();
        let complete_holder = |holders: &[Holder]| {
            let complete_holder =
                holders.iter().find(|holder| holder.is_complete() && !excluded.contains(&holder.node));
            complete_holder.map(|holder| holder.node)
        };
        let holders = async {
            match only {
                true => Vec::new(),
                false => core.cluster.likely_holders(&self.fill.digest).await,
            }
        };
        let deciding = async {
            let (mut claim, mut holders) = (core.lease.claim(&key), std::pin::pin!(holders));
            tokio::select! {
                biased;
                holders = &mut holders => match complete_holder(&holders) {
                    // Another node has the complete blob. Copy it from there, without claiming the lease (the right to
                    // ask the upstream).
                    Some(_) => (None, holders),
                    None => (Some(claim.await), holders),
                },
                claimed = &mut claim => (Some(claimed), holders.await),
            }
        };
        let mut deciding = std::pin::pin!(deciding);
        let (claimed, holders) = loop {
            tokio::select! {
                biased;
                stop = stopped.as_mut() => return Err(FillError::Stop(stop)),
                decided = &mut deciding => break decided,
                () = self.header_timer.expire(self.fill, has_writer) => {}
            }
        };
        let complete_holder = complete_holder(&holders);
        self.holders = holders;
        if !only {
            for (node, prefix) in self.fill.offers() {
                if !self.holders.iter().any(|holder| holder.node == node) {
                    self.holders.push(Holder { node, held: Holding::Partial { prefix, has_lease: false } });
                }
            }
        }
        self.holders.retain(|holder| !self.corrupt_peers.contains(&holder.node));
        match claimed {
            Some(Ok(lease)) => {
                // This node may now ask the upstream. If the search found no complete copy, first try the node that
                // held the lease before. That node may have finished its download just after it answered the search.
                let last =
                    lease.last_holder().filter(|node| *node != core.cluster.node && !self.corrupt_peers.contains(node));
                if let Some(node) = last.filter(|_| !only)
                    && !self.holders.iter().any(Holder::is_complete)
                {
                    let held = Holding::Complete { len: ByteLen(0), root: [0; 32] };
                    self.holders.retain(|holder| holder.node != node);
                    self.holders.insert(0, Holder { node, held });
                }
                // Sort complete copies first, then partial copies from longest to shortest.
                let rank = |holder: &Holder| (!holder.is_complete(), std::cmp::Reverse(holder.prefix_len()));
                self.holders.sort_by(|a, b| match (a.is_complete(), b.is_complete()) {
                    (true, true) => Ordering::Equal,
                    _ => rank(a).cmp(&rank(b)),
                });
                self.lease = Some(lease);
                self.fill.set_lease_status(FillLeaseStatus::Holder);
                Ok(None)
            }
            held => {
                self.fill.set_lease_status(FillLeaseStatus::Follower);
                self.tried_without_lease.extend(complete_holder);
                Ok(complete_holder.or(held.and_then(Result::err).map(|HeldBy(node)| node)))
            }
        }
    }
}
