//! Chooses the source of a fill's next bytes.

use std::{cmp::Ordering, pin::Pin};

use flotilla_base::{ByteLen, NodeId};

use super::{Cut, Drive, MAX_RELAYS, RECLAIM_AFTER, Role, Step};
use crate::{
    HeldBy, LeaseKey,
    cluster::{
        have::Holder,
        protocol::{Held, WantMode},
    },
    core::Source,
    fill::{Stage, Standing, Stop},
    metrics::Passing,
};

impl Drive<'_> {
    /// Returns the next source for the bytes from `resume_at` on. `has_writer` says whether the partial file is open.
    pub(super) async fn next_step(
        &mut self,
        begun: bool,
        resume_at: u64,
        mut stopped: Pin<&mut impl Future<Output = Stop>>,
    ) -> Result<Step, Cut> {
        let (core, fill) = (self.core.clone(), self.fill.clone());
        let peer = |node, mode| Ok(Step { source: Source::Peer(node), mode });
        let fed = |node, mode| {
            fill.stand(Standing::Fed);
            peer(node, mode)
        };
        // Fetch the blob here if another node relies on this fill, or if it already has bytes from an untrusted origin.
        // Another node may not copy those bytes and would start over.
        if fill.leads() || (fill.only.is_some() && resume_at > 0) {
            self.role = Role::Owner;
        }
        match self.role {
            Role::Attached(node) if !self.avoid.contains(&node) => return fed(node, WantMode::Follow),
            Role::Attached(_) if !fill.has_origins() => return Err(Cut::Exhausted),
            Role::Replica(_) if !self.replicas.is_empty() => return fed(self.replicas.remove(0), WantMode::Copy),
            Role::Replica(_) if !fill.has_origins() => return Err(Cut::Exhausted),
            Role::Attached(_) | Role::Replica(_) => self.role = Role::Asker,
            Role::Asker | Role::Owner => {}
        }
        if self.role == Role::Asker {
            // A cached origin failure does not mean that no node has the blob, so only give up after a region head has
            // answered.
            if self.answered && fill.has_origins() && fill.next_origin(&core.failures).is_none() {
                return Err(Cut::Exhausted);
            }
            // Prefer a node that is known to have the complete blob. The region head would first have to look for one.
            if fill.only.is_none()
                && let Some(holder) = core.cluster.foreseen_near(&fill.digest).filter(|node| !self.wrong.contains(node))
            {
                return fed(holder, WantMode::Copy);
            }
            match core.cluster.head(&fill.digest, &self.avoid) {
                Some(head) if fill.only.is_some() => return fed(head, WantMode::LeadFromOrigin),
                Some(head) => return fed(head, WantMode::Lead),
                None => self.role = Role::Owner,
            }
        }
        while !self.lease.as_ref().is_some_and(|lease| lease.is_valid()) {
            let Some(holder) = self.decide(begun, stopped.as_mut()).await? else { break };
            if fill.only.is_some() {
                return self.relay(holder).ok_or(Cut::Pass(Passing::Unproven));
            }
            if !self.wrong.contains(&holder) {
                return peer(holder, WantMode::Copy);
            }
            // The lease holder has sent corrupt bytes before. Wait and try for the lease again.
            tokio::time::sleep(RECLAIM_AFTER).await;
        }
        loop {
            while !self.holders.is_empty() {
                let holder = self.holders.remove(0);
                if holder.is_sealed() || (!self.whole_only && holder.prefix() > resume_at) {
                    return peer(holder.node, WantMode::Copy);
                }
            }
            // The previous lease holder has the blob, but may have been too busy to answer. Ask again before fetching
            // from the upstream a second time.
            let last = self.lease.as_ref().and_then(|lease| lease.last_holder());
            let last = last.filter(|node| !core.cluster.is_suspect(*node) && !self.wrong.contains(node));
            // For an untrusted origin, the previous lease holder can help only if it got the bytes from that origin.
            if let Some(node) = last.filter(|node| fill.only.is_some() && !self.avoid.contains(node))
                && let Some(step) = self.relay(node)
            {
                return Ok(step);
            }
            let is_busy = last.is_some() && fill.only.is_none();
            if !is_busy || self.asked_again {
                if let Some(origin) = fill.open_origin(&core.failures) {
                    return Ok(Step { source: Source::Origin(origin), mode: WantMode::Lead });
                }
            } else {
                tokio::time::sleep(RECLAIM_AFTER).await;
            }
            if fill.only.is_some() || std::mem::replace(&mut self.asked_again, true) {
                break;
            }
            // Repeat the lookup, because a holder may have been too busy to answer the first time (invariant 13).
            self.holders = tokio::select! {
                biased;
                stop = stopped.as_mut() => return Err(Cut::Stop(stop)),
                holders = core.cluster.holders(&fill.digest) => holders,
            };
            self.holders.retain(|holder| !self.wrong.contains(&holder.node));
        }
        let origin = fill.next_origin(&core.failures).ok_or(Cut::Exhausted)?;
        Ok(Step { source: Source::Origin(origin), mode: WantMode::Lead })
    }

    /// Returns the request for an untrusted origin's bytes from `node`, or `None` if this fill may not make such a
    /// request.
    fn relay(&mut self, node: NodeId) -> Option<Step> {
        let is_known = self.core.cluster.view.load().meta.has_strict_proofs();
        self.relays += 1;
        let is_allowed = is_known && self.relays <= MAX_RELAYS && !self.wrong.contains(&node);
        is_allowed.then_some(Step { source: Source::Peer(node), mode: WantMode::FromOrigin })
    }

    /// Claims the lease and looks up the blob's holders concurrently. Returns the node to copy from if a node has the
    /// complete blob or holds the lease. Returns `None` if this node got the lease.
    async fn decide(
        &mut self,
        begun: bool,
        mut stopped: Pin<&mut impl Future<Output = Stop>>,
    ) -> Result<Option<NodeId>, Cut> {
        // Release the previous lease first. An expired lease is never resumed.
        self.lease = None;
        self.fill.stand(Standing::Undecided);
        let core = self.core.clone();
        let (key, only) = (LeaseKey::Fill(self.fill.digest), self.fill.only.is_some());
        let useless = [self.wrong.as_slice(), &self.copied].concat();
        let whole = |holders: &[Holder]| {
            let whole = holders.iter().find(|holder| holder.is_sealed() && !useless.contains(&holder.node));
            whole.map(|holder| holder.node)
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
                holders = &mut holders => match whole(&holders) {
                    // Copying a complete blob involves no upstream, so it needs no lease.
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
                stop = stopped.as_mut() => return Err(Cut::Stop(stop)),
                decided = &mut deciding => break decided,
                () = &mut self.patience, if self.patient => {
                    self.patient = false;
                    if begun {
                        self.fill.enter(Stage::Flowing);
                    }
                }
            }
        };
        let whole = whole(&holders);
        self.holders = holders;
        if !only {
            for (node, prefix) in self.fill.offers() {
                if !self.holders.iter().any(|holder| holder.node == node) {
                    self.holders.push(Holder { node, held: Held::Partial { prefix, rooted: false } });
                }
            }
        }
        self.holders.retain(|holder| !self.wrong.contains(&holder.node));
        match claimed {
            Some(Ok(lease)) => {
                // The previous lease holder may have completed the blob after answering the lookup, so try it first.
                let last = lease.last_holder().filter(|node| *node != core.cluster.node && !self.wrong.contains(node));
                if let Some(node) = last.filter(|_| !only)
                    && !self.holders.iter().any(Holder::is_sealed)
                {
                    let held = Held::Sealed { len: ByteLen(0), root: [0; 32] };
                    self.holders.retain(|holder| holder.node != node);
                    self.holders.insert(0, Holder { node, held });
                }
                // Sort complete copies first, then partial copies from longest to shortest.
                let rank = |holder: &Holder| (!holder.is_sealed(), std::cmp::Reverse(holder.prefix()));
                self.holders.sort_by(|a, b| match (a.is_sealed(), b.is_sealed()) {
                    (true, true) => Ordering::Equal,
                    _ => rank(a).cmp(&rank(b)),
                });
                self.lease = Some(lease);
                self.fill.stand(Standing::Rooted);
                Ok(None)
            }
            held => {
                self.fill.stand(Standing::Fed);
                self.copied.extend(whole);
                Ok(whole.or(held.and_then(Result::err).map(|HeldBy(node)| node)))
            }
        }
    }
}
