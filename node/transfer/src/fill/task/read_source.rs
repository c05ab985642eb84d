//! Reads from one source into the partial file, until the source ends or fails.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
};

use flotilla_base::ByteLen;
use flotilla_storage::PartialWriter;
use flotilla_upstream::{Download, Priority};
use tokio::time::Instant;

use super::{
    FillError, FillRole, FillTask, Interruption, LEASE_RETRY_DELAY, MIN_PROGRESS, NextSource, PROGRESS_WINDOW,
    ReadOutcome::{self, Incomplete},
};
use crate::{
    Supplier, TransferError,
    cluster::{
        failure_reason::FailureReason,
        have::Holder,
        protocol::{Holding, MAX_ORIGINS, WantMode, WantRequest},
        want::PeerDownloadError,
    },
    core::{Core, Source},
    fill::{
        Fill, FillStage, StopReason,
        source_body::{SourceBodyError, SourceDownload},
        urgency::{MAX_DEFERRAL, MIN_DEFERRED_LEN, Urgency},
    },
};

impl FillTask<'_> {
    /// Downloads from `step.source` and appends the bytes to the blob's partial file. Opens that file first if
    /// necessary.
    pub(super) async fn read_source(
        &mut self,
        step: &NextSource,
        writer: &mut Option<PartialWriter>,
        mut stopped: Pin<&mut impl Future<Output = StopReason>>,
    ) -> Result<ReadOutcome, FillError> {
        let source = &step.source;
        self.fill.set_supplier(self.supplier(source));
        let from = writer.as_ref().map_or(0, PartialWriter::resume_at);
        tracing::debug!(digest = %self.fill.digest, ?step, from, "reading from a source");
        let mut windows = tokio::time::interval_at(Instant::now() + PROGRESS_WINDOW, PROGRESS_WINDOW);
        let fill = self.fill.clone();
        let mut takeover = std::pin::pin!(fill.wait_for_takeover());
        let opened = {
            let core = self.core.clone();
            let len = writer.as_ref().map(PartialWriter::len).or(self.fill.len);
            // A prefetch asks other nodes at a low priority, and a request's priority cannot change once it is sent. So
            // if a client starts waiting for the blob, drop the request. It is then sent again with the client's
            // priority.
            let is_prefetch = fill.class() == Priority::Background && matches!(source, Source::Peer(_));
            let mut opening = std::pin::pin!(open(&core, &fill, step, len, from));
            loop {
                tokio::select! {
                    biased;
                    stop = stopped.as_mut() => return Err(FillError::Stop(stop)),
                    () = &mut takeover, if self.role != FillRole::Fetcher => return Ok(Incomplete(Interruption::TakenOver)),
                    opened = &mut opening => break opened,
                    () = fill.wait_for_client(), if is_prefetch => return Ok(Incomplete(Interruption::Outdated)),
                    _ = windows.tick() => if self.try_demote_slow(source) {
                        return Ok(Incomplete(Interruption::SlowOrigin));
                    },
                    () = &mut self.header_timer, if self.header_timer_pending => {
                        self.header_timer_pending = false;
                        if writer.is_some() {
                            self.fill.set_stage(FillStage::Streaming);
                        }
                    }
                }
            }
        };
        let mut supply = match opened {
            Ok(supply) => supply,
            // A redirect without a place in the rollout names the region head, not a parent.
            Err(SourceFailure::Peer(PeerDownloadError::Redirect(head)))
                if step.mode.is_lead() && step.rollout.is_some() =>
            {
                return Ok(Incomplete(Interruption::Redirected { head }));
            }
            Err(failure) => return Ok(Incomplete(Interruption::Refused(failure))),
        };
        let known = writer.as_ref().map(PartialWriter::len).or(self.fill.len);
        if known.is_some_and(|len| len != supply.len()) {
            return Ok(Incomplete(Interruption::WrongLength));
        }
        let len = supply.len();
        if let (SourceDownload::Peer(remote), Source::Peer(node)) = (&mut supply, source)
            && let Some(place) = remote.place.take()
        {
            self.fill.set_rank(Some(place.rank));
            self.core.cluster.children.dismiss_up_to(&self.fill.digest, place.rank);
            self.parents.set_place(*node, place);
            self.avoid.retain(|avoided| avoided != node);
        }
        // By starting to send the blob, the upstream has confirmed that it has it. Record that now, because the code
        // below returns early if there is no room to store the blob.
        if let Source::Origin(origin) = source {
            self.fill.mark_confirmed(origin);
        }
        let partial = match writer {
            Some(partial) => partial,
            None => match self.open_writer(len).await {
                Ok(Some(begun)) => writer.insert(begun),
                Ok(None) => return Ok(ReadOutcome::AlreadyComplete),
                Err(FillError::PassThrough(reason)) => {
                    match (source, supply, &self.fill.bound_origin) {
                        (Source::Origin(origin), SourceDownload::Origin(download), _) => {
                            self.fill.put_unstored_download(origin, download);
                        }
                        (_, _, Some(_)) if step.rollout.is_some() => return Ok(Incomplete(Interruption::NotStorable)),
                        // Keep the response so that a reader can stream it. Label it with the upstream repository
                        // `only`, because the other node is just forwarding bytes from there.
                        (_, SourceDownload::Peer(remote), Some(only)) => {
                            self.fill.put_unstored_download(only, Download { len, body: remote.body.into_stream() });
                        }
                        _ => {}
                    }
                    return Err(FillError::PassThrough(reason));
                }
                Err(cut) => return Err(cut),
            },
        };
        self.fill.set_stage(FillStage::Streaming);
        if self.role == FillRole::Fetcher && self.fill.bound_origin.is_none() {
            self.notify_owners(len);
        }
        if partial.resume_at() != from {
            // Part or all of the blob is already on disk from an earlier download. Drop this response, and ask the same
            // source for just the missing bytes, if any.
            return Ok(if partial.resume_at() == partial.len().0 {
                ReadOutcome::Finished
            } else {
                Incomplete(Interruption::Outdated)
            });
        }
        // If no other node relies on this node's copy, save the work of computing the digest. Compare the blob's BLAKE3
        // hash with the recorded one (`root`) instead. A node that must keep the blob always checks the digest, because
        // other nodes trust its copy.
        if let Some(root) = supply.root()
            && !self.core.cluster.is_owner(&self.fill.digest)
        {
            partial.verify_by_root(root);
        }
        let (speed_test, is_unverified) = match &supply {
            SourceDownload::Peer(remote) if step.rollout.is_some() => {
                let request = want_request(self.core, &fill, step, Some(len), from);
                (Some(self.parents.speed_test(request, remote.body.position())), !remote.head.complete)
            }
            _ => (None, false),
        };
        let is_from_source = self.parents.is_source(source);
        let cluster = &self.core.cluster;
        let mut faster_parent = Box::pin(async {
            match speed_test {
                Some(speed_test) => speed_test.find_faster(cluster, &fill).await,
                None => std::future::pending().await,
            }
        });
        // Other nodes wait for the proof that a download from an untrusted upstream yields, so it never makes way.
        let may_defer = step.rollout.is_some()
            && !self.was_deferred
            && len >= MIN_DEFERRED_LEN
            && fill.bound_origin.is_none()
            && fill.urgency() == Urgency::Nobody;
        let mut pump = supply.into_body();
        let mut window_from = from;
        while partial.resume_at() < partial.len().0 {
            let part = tokio::select! {
                biased;
                stop = stopped.as_mut() => return Err(FillError::Stop(stop)),
                () = &mut takeover, if self.role != FillRole::Fetcher => return Ok(Incomplete(Interruption::TakenOver)),
                _ = windows.tick() => {
                    if partial.resume_at() - window_from < MIN_PROGRESS.0 && self.try_demote_slow(source) {
                        return Ok(Incomplete(Interruption::SlowOrigin));
                    }
                    if !self.may_continue(source) {
                        return Ok(Incomplete(Interruption::LeaseExpired));
                    }
                    window_from = partial.resume_at();
                    continue;
                }
                () = fill.wait_for_urgency(Urgency::Cluster), if self.parents.is_background() && !is_from_source => {
                    return Ok(Incomplete(Interruption::BecameUrgent));
                }
                () = self.core.client_fills.wait_until_any(true), if may_defer && fill.urgency() == Urgency::Nobody => {
                    return Ok(Incomplete(Interruption::Deferred));
                }
                faster = &mut faster_parent => {
                    tracing::debug!(digest = %fill.digest, slow = ?source, %faster, "replacing a slow parent");
                    return Ok(Incomplete(Interruption::SlowParent { faster }));
                }
                part = pump.next_part() => part,
            };
            if let Some(Ok(part)) = &part {
                if matches!(source, Source::Origin(_)) {
                    cluster.received.fetch_add(part.bytes().len() as u64, Ordering::Relaxed);
                }
                self.parents.record_progress();
                self.has_unverified_parent |= is_unverified;
                if !self.suppliers.contains(source) {
                    self.suppliers.push(source.clone());
                }
            }
            let failure = match part {
                Some(Ok(part)) => match partial.write_chunk(part).await {
                    Ok(()) if self.may_continue(source) => continue,
                    Ok(()) => return Ok(Incomplete(Interruption::LeaseExpired)),
                    Err(error) => {
                        // After an error the writer is unusable and its partial file has been deleted.
                        *writer = None;
                        return match TransferError::from(error.clone()) {
                            TransferError::Mismatch(_) => Ok(Incomplete(Interruption::Rejected)),
                            _ => Err(self.on_store_error(error)),
                        };
                    }
                },
                Some(Err(SourceBodyError::Peer(cut))) => SourceFailure::Peer(cut),
                Some(Err(SourceBodyError::Origin(error))) => {
                    SourceFailure::Origin(TransferError::from_body(&self.fill.digest, &label(source), error))
                }
                None => match source {
                    Source::Peer(node) => SourceFailure::Peer(PeerDownloadError::Lost { node: *node, source: None }),
                    _ => SourceFailure::Origin(TransferError::short_body(&label(source))),
                },
            };
            return Ok(Incomplete(Interruption::Failed(failure)));
        }
        Ok(ReadOutcome::Finished)
    }

    /// Prepares the choice of the next source after a read from `step` has ended early.
    pub(super) async fn on_interruption(
        &mut self,
        step: &NextSource,
        reason: Interruption,
        stopped: Pin<&mut impl Future<Output = StopReason>>,
    ) -> Result<(), FillError> {
        let mismatch = TransferError::Mismatch(self.fill.digest);
        match reason {
            Interruption::SlowOrigin
            | Interruption::TakenOver
            | Interruption::LeaseExpired
            | Interruption::BecameUrgent => {}
            Interruption::SlowParent { faster } => self.parents.skip_to(faster),
            Interruption::Outdated => self.retry_same_source(step),
            Interruption::Redirected { head } => self.return_to_head(head).await,
            Interruption::Deferred => self.defer(stopped).await?,
            Interruption::NotStorable => self.parents.leave(),
            Interruption::Refused(failure) => {
                self.source_failed(step, failure);
                if matches!(step.source, Source::Peer(_)) && self.role == FillRole::Fetcher && self.lease.is_none() {
                    // The lease holder may not have started its fill yet.
                    tokio::time::sleep(LEASE_RETRY_DELAY).await;
                }
            }
            Interruption::WrongLength => {
                match &step.source {
                    Source::Peer(node) => self.blame(*node),
                    other => {
                        self.source_failed(step, SourceFailure::Origin(TransferError::length_mismatch(&label(other))))
                    }
                }
                self.check_corrupt_limit(mismatch)?;
            }
            Interruption::Rejected => self.on_mismatch(mismatch)?,
            Interruption::Failed(failure) => {
                self.source_failed(step, failure);
                self.check_corrupt_limit(mismatch)?;
            }
        }
        Ok(())
    }

    /// Waits while clients need this node's link and nobody needs this blob. The download has dropped its source.
    async fn defer(&mut self, stopped: Pin<&mut impl Future<Output = StopReason>>) -> Result<(), FillError> {
        self.was_deferred = true;
        tokio::select! {
            biased;
            stop = stopped => return Err(FillError::Stop(stop)),
            () = self.fill.wait_for_urgency(Urgency::Cluster) => {}
            () = self.core.client_fills.wait_until_any(false) => {}
            () = tokio::time::sleep(MAX_DEFERRAL) => {}
        }
        Ok(())
    }

    fn supplier(&self, source: &Source) -> Supplier {
        match source {
            Source::Peer(node) if self.core.cluster.is_in_region(*node) => Supplier::Node,
            Source::Peer(_) => Supplier::Region,
            Source::Origin(_) | Source::Disk => Supplier::Upstream,
        }
    }

    /// Arranges for the same source to be chosen again next.
    fn retry_same_source(&mut self, step: &NextSource) {
        if let (Source::Peer(node), WantMode::Copy) = (&step.source, step.mode) {
            match self.role {
                FillRole::Replica(_) => self.replicas.insert(0, *node),
                _ if self.lease.is_some() => {
                    let held = Holding::Complete { len: ByteLen(0), root: [0; 32] };
                    self.holders.insert(0, Holder { node: *node, held });
                }
                _ => self.tried_without_lease.retain(|copied| copied != node),
            }
        }
    }

    fn try_demote_slow(&self, slow: &Source) -> bool {
        let demoted = matches!(slow, Source::Origin(origin) if self.fill.demote_slow(origin));
        if demoted {
            tracing::debug!(digest = %self.fill.digest, source = ?slow, "switching from a slow origin to an untried one");
        }
        demoted
    }

    fn may_continue(&self, source: &Source) -> bool {
        !matches!(source, Source::Origin(_)) || self.lease.as_ref().is_some_and(|lease| lease.is_valid())
    }

    fn source_failed(&mut self, step: &NextSource, failure: SourceFailure) {
        let digest = self.fill.digest;
        match failure {
            SourceFailure::Origin(error) => {
                tracing::debug!(%digest, source = ?step.source, %error, "an origin failed during a fill");
                if let Source::Origin(origin) = &step.source {
                    self.core.failures.remember(&digest, origin, &error);
                    self.fill.mark_failed(origin, error);
                }
            }
            SourceFailure::Peer(cut) => {
                tracing::debug!(%digest, source = ?step.source, error = %cut, "a download from another node failed during a fill");
                let Source::Peer(node) = step.source else { return };
                if let PeerDownloadError::Failed { reasons, .. } = &cut {
                    self.peer_reported_mismatch |= reasons.iter().any(|(_, reason)| *reason == FailureReason::Mismatch);
                }
                if step.rollout.is_some() && self.parents.handle(&self.core.cluster, node, &cut) {
                    return;
                }
                if matches!(cut, PeerDownloadError::Lost { .. }) {
                    self.core.metrics.lost_peers.inc();
                    // Allow one more try through another node, by not counting this one towards `MAX_RELAYS`. Clients
                    // are already reading the blob, and giving up would cut them off.
                    //
                    // A retry should succeed soon. The unreachable node loses its exclusive right to download the blob,
                    // so another node can take over.
                    if step.mode == WantMode::FromOrigin && self.fill.is_streaming() {
                        self.relays = self.relays.saturating_sub(1);
                    }
                }
                match cut {
                    PeerDownloadError::WrongBytes(_) => {
                        tracing::warn!(%digest, %node, "a node sent corrupt bytes, avoiding it for this blob");
                        self.blame(node);
                    }
                    // A parent passes on the head's failure. Without that, each node of a chain would ask the upstream
                    // again.
                    PeerDownloadError::Failed { reasons, .. }
                        if step.mode.is_lead() || (self.role == FillRole::Requester && !reasons.is_empty()) =>
                    {
                        self.head_reported_failure = true;
                        for (origin, reason) in reasons {
                            let error = reason.into_error(&digest, &origin);
                            // The node that got the wrong bytes decides when the upstream is asked again.
                            if !error.is_mismatch() {
                                self.core.failures.remember(&digest, &origin, &error);
                            }
                            self.fill.mark_failed(&origin, error);
                        }
                        if !self.fill.has_origins() || self.fill.next_origin(&self.core.failures).is_some() {
                            self.avoid_node(node);
                        }
                    }
                    // A parent that does not forward the blob may still be fit to fetch it for the region.
                    PeerDownloadError::NotHere(_)
                    | PeerDownloadError::Declined(_)
                    | PeerDownloadError::Failed { .. }
                        if self.role == FillRole::Requester && !step.mode.is_lead() => {}
                    _ if step.mode != WantMode::Copy => self.avoid_node(node),
                    _ => {}
                }
            }
        }
    }
}

/// The reason why a source stopped sending.
#[derive(Debug)]
pub(super) enum SourceFailure {
    Origin(TransferError),
    Peer(PeerDownloadError),
}

async fn open(
    core: &Arc<Core>,
    fill: &Fill,
    step: &NextSource,
    len: Option<ByteLen>,
    from: u64,
) -> Result<SourceDownload, SourceFailure> {
    match &step.source {
        Source::Disk => Err(SourceFailure::Origin(TransferError::NotFound(fill.digest))),
        Source::Peer(node) => {
            let request = want_request(core, fill, step, len, from);
            let remote = match &step.rollout {
                Some(options) => core.cluster.relay(*node, &request, options.clone()).await,
                None => core.cluster.want(*node, &request).await,
            };
            let remote = remote.map_err(SourceFailure::Peer)?;
            for at in &remote.head.confirmed_origins {
                if let Some(origin) = request.origins.get(usize::from(*at)) {
                    fill.mark_confirmed(origin);
                }
            }
            Ok(SourceDownload::Peer(Box::new(remote)))
        }
        Source::Origin(origin) => {
            // `source_failed` records a failure. Recording it here too would count wrong bytes twice.
            let result = match core.failures.get(&fill.digest, origin) {
                Some(error) => Err(error),
                None => core.fetch.open(origin, &fill.digest, from, fill.shared_priority()).await,
            };
            result.map(SourceDownload::Origin).map_err(SourceFailure::Origin)
        }
    }
}

fn want_request(core: &Core, fill: &Fill, step: &NextSource, len: Option<ByteLen>, from: u64) -> WantRequest {
    let mut origins = fill.origins(MAX_ORIGINS);
    if step.mode.is_lead() {
        // Leave out upstreams that failed recently, so that the other node does not try them again. Send the
        // request even if none is left, because that node may already have the blob.
        origins.retain(|origin| core.failures.get(&fill.digest, origin).is_none());
    }
    let mode = match fill.rate() {
        Some(bytes_per_second) if step.mode == WantMode::Copy => WantMode::CopySlowly { bytes_per_second },
        _ => step.mode,
    };
    let (digest, class, seen) = (fill.digest, fill.class(), core.cluster.applied());
    WantRequest { digest, len, origins, class, from, mode, seen }
}

fn label(source: &Source) -> String {
    match source {
        Source::Disk => "disk".to_owned(),
        Source::Peer(node) => node.to_string(),
        Source::Origin(origin) => origin.rule.as_str().to_owned(),
    }
}
