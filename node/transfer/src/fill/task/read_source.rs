//! Reads from one source into the partial file, until the source ends or fails.

use std::{
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
};

use flotilla_base::ByteLen;
use flotilla_storage::{PartialWriter, StorageError};
use flotilla_upstream::{Download, Priority};
use tokio::time::{Instant, Interval};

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
    metrics::PassThroughReason,
};

/// The signals that can end a read at any time, from the request to the last byte.
struct Signals<'a> {
    stopped: Pin<&'a mut (dyn Future<Output = StopReason> + Send)>,
    takeover: Pin<&'a mut (dyn Future<Output = ()> + Send)>,
    /// Ticks at the end of each [`PROGRESS_WINDOW`].
    windows: Interval,
}

impl FillTask<'_> {
    /// Appends the bytes of `step.source` to the partial file. Opens that file first if necessary.
    pub(super) async fn read_source(
        &mut self,
        step: &NextSource,
        writer: &mut Option<PartialWriter>,
        stopped: Pin<&mut (impl Future<Output = StopReason> + Send)>,
    ) -> Result<ReadOutcome, FillError> {
        let (fill, from) = (self.fill, writer.as_ref().map_or(0, PartialWriter::resume_at));
        fill.set_supplier(self.supplier(&step.source));
        tracing::debug!(digest = %fill.digest, ?step, from, "reading from a source");
        let windows = tokio::time::interval_at(Instant::now() + PROGRESS_WINDOW, PROGRESS_WINDOW);
        let takeover = pin!(fill.wait_for_takeover());
        let mut signals = Signals { stopped, takeover, windows };
        let file_len = writer.as_ref().map(PartialWriter::len);
        let download = match self.open_source(step, file_len, from, &mut signals).await? {
            Ok(download) => download,
            Err(reason) => return Ok(Incomplete(reason)),
        };
        let partial = match writer {
            Some(partial) => partial,
            None => match self.open_writer(download.len()).await {
                Ok(Some(begun)) => writer.insert(begun),
                Ok(None) => return Ok(ReadOutcome::AlreadyComplete),
                Err(FillError::PassThrough(reason)) => return self.pass_through(step, download, reason),
                Err(error) => return Err(error),
            },
        };
        fill.set_stage(FillStage::Streaming);
        if self.role == FillRole::Fetcher && fill.bound_origin.is_none() {
            self.notify_owners(download.len());
        }
        if partial.resume_at() != from {
            // An earlier fill has left a part of the blob, or all of it.
            let is_whole = partial.resume_at() == partial.len().0;
            return Ok(if is_whole { ReadOutcome::Finished } else { Incomplete(Interruption::Outdated) });
        }
        // The recorded BLAKE3 root is cheaper to check. An owner checks the digest, because other nodes trust its copy.
        if let Some(root) = download.root()
            && !self.core.cluster.is_owner(&fill.digest)
        {
            partial.verify_by_root(root);
        }
        let copied = self.copy(step, download, partial, &mut signals).await?;
        copied.or_else(|error| {
            // The store has deleted the partial file.
            *writer = None;
            match TransferError::from(error.clone()) {
                TransferError::Mismatch(_) => Ok(Incomplete(Interruption::Rejected)),
                _ => Err(self.on_store_error(error)),
            }
        })
    }

    /// Requests the blob, and waits until the source announces it. `file_len` is set if the partial file is open.
    async fn open_source(
        &mut self,
        step: &NextSource,
        file_len: Option<ByteLen>,
        from: u64,
        signals: &mut Signals<'_>,
    ) -> Result<Result<SourceDownload, Interruption>, FillError> {
        let (fill, len) = (self.fill, file_len.or(self.fill.len));
        // The priority of a request to another node cannot change once it is sent.
        let is_prefetch = fill.class() == Priority::Background && matches!(step.source, Source::Peer(_));
        let mut opening = pin!(open(self.core, fill, step, len, from));
        let opened = loop {
            tokio::select! {
                biased;
                stop = &mut signals.stopped => return Err(FillError::Stop(stop)),
                () = &mut signals.takeover, if self.role != FillRole::Fetcher => return Ok(Err(Interruption::TakenOver)),
                opened = &mut opening => break opened,
                () = fill.wait_for_client(), if is_prefetch => return Ok(Err(Interruption::Outdated)),
                _ = signals.windows.tick() => if self.try_demote_slow(&step.source) {
                    return Ok(Err(Interruption::SlowOrigin));
                },
                () = self.header_timer.expire(fill, file_len.is_some()) => {}
            }
        };
        Ok(match opened {
            // A redirect without a place in the rollout names the region head, not a parent.
            Err(SourceFailure::Peer(PeerDownloadError::Redirect(head)))
                if step.mode.is_lead() && step.rollout.is_some() =>
            {
                Err(Interruption::Redirected { head })
            }
            Err(failure) => Err(Interruption::Refused(failure)),
            Ok(download) if len.is_some_and(|len| len != download.len()) => Err(Interruption::WrongLength),
            Ok(mut download) => {
                self.record_answer(&step.source, &mut download);
                Ok(download)
            }
        })
    }

    fn record_answer(&mut self, source: &Source, download: &mut SourceDownload) {
        if let (Source::Peer(node), SourceDownload::Peer(remote)) = (source, download)
            && let Some(place) = remote.place.take()
        {
            self.fill.set_rank(Some(place.rank));
            self.core.cluster.children.dismiss_up_to(&self.fill.digest, place.rank);
            self.parents.set_place(*node, place);
            self.avoid.retain(|avoided| avoided != node);
        }
        if let Source::Origin(origin) = source {
            self.fill.mark_confirmed(origin);
        }
    }

    /// Ends a fill that cannot store its blob, and leaves the unread response to one client of the same origin.
    fn pass_through(
        &self,
        step: &NextSource,
        download: SourceDownload,
        reason: PassThroughReason,
    ) -> Result<ReadOutcome, FillError> {
        match (&step.source, download, &self.fill.bound_origin) {
            (Source::Origin(origin), SourceDownload::Origin(download), _) => {
                self.fill.put_unstored_download(origin, download)
            }
            (_, _, Some(_)) if step.rollout.is_some() => return Ok(Incomplete(Interruption::NotStorable)),
            (_, SourceDownload::Peer(remote), Some(origin)) => {
                self.fill.put_unstored_download(origin, Download { len: remote.len, body: remote.body.into_stream() });
            }
            _ => {}
        }
        Err(FillError::PassThrough(reason))
    }

    /// Copies the body of `download` into `partial`. After an error of the store, `partial` is unusable.
    async fn copy(
        &mut self,
        step: &NextSource,
        download: SourceDownload,
        partial: &mut PartialWriter,
        signals: &mut Signals<'_>,
    ) -> Result<Result<ReadOutcome, StorageError>, FillError> {
        let (core, fill, source, len) = (self.core, self.fill, &step.source, partial.len());
        let mut window_from = partial.resume_at();
        let (speed_test, is_unverified) = match &download {
            SourceDownload::Peer(remote) if step.rollout.is_some() => {
                let request = want_request(core, fill, step, Some(len), window_from);
                (Some(self.parents.speed_test(request, remote.body.position())), !remote.head.complete)
            }
            _ => (None, false),
        };
        let mut faster_parent = Box::pin(async {
            match speed_test {
                Some(speed_test) => speed_test.find_faster(&core.cluster, fill).await,
                None => std::future::pending().await,
            }
        });
        let has_background_parent = self.parents.is_background() && !self.parents.is_source(source);
        // Other nodes wait for a proof, so a proof fill never makes way.
        let may_defer =
            step.rollout.is_some() && !self.was_deferred && len >= MIN_DEFERRED_LEN && fill.bound_origin.is_none();
        let mut body = download.into_body();
        let reason = loop {
            if partial.resume_at() >= len.0 {
                return Ok(Ok(ReadOutcome::Finished));
            }
            let part = tokio::select! {
                biased;
                stop = &mut signals.stopped => return Err(FillError::Stop(stop)),
                () = &mut signals.takeover, if self.role != FillRole::Fetcher => break Interruption::TakenOver,
                _ = signals.windows.tick() => {
                    if partial.resume_at() - window_from < MIN_PROGRESS.0 && self.try_demote_slow(source) {
                        break Interruption::SlowOrigin;
                    }
                    if !self.may_continue(source) {
                        break Interruption::LeaseExpired;
                    }
                    window_from = partial.resume_at();
                    continue;
                }
                () = fill.wait_for_urgency(Urgency::Cluster), if has_background_parent => {
                    break Interruption::BecameUrgent;
                }
                () = core.client_fills.wait_until_any(true), if may_defer && fill.urgency() == Urgency::Nobody => {
                    break Interruption::Deferred;
                }
                faster = &mut faster_parent => {
                    tracing::debug!(digest = %fill.digest, slow = ?source, %faster, "replacing a slow parent");
                    break Interruption::SlowParent { faster };
                }
                part = body.next_part() => part,
            };
            let part = match part.transpose() {
                Ok(Some(part)) => part,
                ended => break Interruption::Failed(body_failure(fill, source, ended.err())),
            };
            // The body from another node counts its own bytes.
            if !matches!(source, Source::Peer(_)) {
                core.cluster.received.fetch_add(part.bytes().len() as u64, Ordering::Relaxed);
            }
            self.parents.record_progress();
            self.has_unverified_parent |= is_unverified;
            if !self.suppliers.contains(source) {
                self.suppliers.push(source.clone());
            }
            if let Err(error) = partial.write_chunk(part).await {
                return Ok(Err(error));
            }
            if !self.may_continue(source) {
                break Interruption::LeaseExpired;
            }
        };
        Ok(Ok(Incomplete(reason)))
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

/// Describes a body that has ended too early, with or without an error.
fn body_failure(fill: &Fill, source: &Source, error: Option<SourceBodyError>) -> SourceFailure {
    match (error, source) {
        (Some(SourceBodyError::Peer(error)), _) => SourceFailure::Peer(error),
        (Some(SourceBodyError::Origin(error)), _) => {
            SourceFailure::Origin(TransferError::from_body(&fill.digest, &label(source), error))
        }
        (None, Source::Peer(node)) => SourceFailure::Peer(PeerDownloadError::Lost { node: *node, source: None }),
        (None, _) => SourceFailure::Origin(TransferError::short_body(&label(source))),
    }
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
