//! Reads from one source into the partial file, until the source ends or fails.

use std::{
    pin::{Pin, pin},
    sync::atomic::Ordering,
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_storage::{PartialWriter, StorageError};
use flotilla_upstream::{Download, Priority};
use tokio::time::{Instant, Interval};

use super::{
    FillError, FillTask,
    ReadOutcome::{self, Incomplete},
    Stopped, guest, neighbour,
    sources::{body_failure, open, supplier, want_request},
    speed_test::SpeedTest,
};
use crate::{
    TransferError,
    cluster::want::PeerDownloadError,
    fill::{
        FillStage,
        source::{Interruption, Read, Source, SourceFailure},
        source_body::SourceDownload,
        urgency::{MIN_DEFERRED_LEN, Urgency},
    },
    metrics::PassThroughReason,
    reader::feeding::TRICKLE_TIMEOUT,
};

/// The least that an origin must send within [`PROGRESS_WINDOW`], which includes the wait for its headers. If it is
/// slower, the fill switches to an origin that it has not tried yet.
const MIN_PROGRESS: ByteLen = ByteLen::kib(320);
const PROGRESS_WINDOW: Duration = Duration::from_secs(5);

/// The signals that can end a read at any time, from the request to the last byte.
struct Signals<'a> {
    stopped: Stopped<'a>,
    takeover: Pin<&'a mut (dyn Future<Output = ()> + Send)>,
    /// Ticks at the end of each [`PROGRESS_WINDOW`].
    windows: Interval,
}

impl FillTask<'_> {
    /// Appends the bytes of `read.source` to the partial file. Opens that file first if necessary.
    pub(super) async fn read_source(
        &mut self,
        read: &Read,
        writer: &mut Option<PartialWriter>,
        stopped: Stopped<'_>,
    ) -> Result<ReadOutcome, FillError> {
        let (fill, from) = (self.fill, writer.as_ref().map_or(0, PartialWriter::resume_at));
        fill.set_supplier(supplier(self.core, &read.source));
        tracing::debug!(digest = %fill.digest, ?read, from, "reading from a source");
        let windows = tokio::time::interval_at(Instant::now() + PROGRESS_WINDOW, PROGRESS_WINDOW);
        let takeover = pin!(fill.wait_for_takeover());
        let mut signals = Signals { stopped, takeover, windows };
        let file_len = writer.as_ref().map(PartialWriter::len);
        let download = match self.open_source(read, file_len, from, &mut signals).await? {
            Ok(download) => download,
            Err(reason) => return Ok(Incomplete(reason)),
        };
        let partial = match writer {
            Some(partial) => partial,
            None => match self.open_writer(download.len()).await {
                Ok(Some(begun)) => writer.insert(begun),
                Ok(None) => return Ok(ReadOutcome::AlreadyComplete),
                Err(FillError::PassThrough(reason)) => return self.pass_through(read, download, reason),
                Err(error) => return Err(error),
            },
        };
        fill.set_stage(FillStage::Streaming);
        if self.plan.shares_growing_blob() {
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
        // An object was checked against the digest after its upload, so it cannot pass on a wrong root.
        if read.source == Source::Bucket
            && let Some(root) = self.core.root_for_object(&fill.digest)
        {
            partial.verify_by_root(root);
        }
        let copied = self.copy(read, download, partial, &mut signals).await?;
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
        read: &Read,
        file_len: Option<ByteLen>,
        from: u64,
        signals: &mut Signals<'_>,
    ) -> Result<Result<SourceDownload, Interruption>, FillError> {
        let (fill, len) = (self.fill, file_len.or(self.fill.len));
        // The priority of a request to another node cannot change once it is sent.
        let is_prefetch = fill.priority() == Priority::Background && matches!(read.source, Source::Peer(_));
        let mut opening = pin!(open(self.core, fill, read, len, from));
        let opened = loop {
            tokio::select! {
                biased;
                stop = &mut signals.stopped => return Err(FillError::Stop(stop)),
                () = &mut signals.takeover, if !self.plan.is_fetching() => return Ok(Err(Interruption::TakenOver)),
                opened = &mut opening => break opened,
                () = fill.wait_for_client(), if is_prefetch => return Ok(Err(Interruption::Outdated)),
                _ = signals.windows.tick() => if self.try_demote_slow(&read.source) {
                    return Ok(Err(Interruption::SlowOrigin));
                },
                () = self.header_timer.expire(fill, file_len.is_some()) => {}
            }
        };
        Ok(match opened {
            // A redirect without a place in the rollout names the region head, not a parent.
            Err(SourceFailure::Peer(PeerDownloadError::Redirect(head)))
                if read.mode.is_lead() && read.rollout.is_some() =>
            {
                Err(Interruption::Redirected { head })
            }
            Err(failure) => Err(Interruption::Refused(failure)),
            Ok(download) if len.is_some_and(|len| len != download.len()) => Err(Interruption::WrongLength),
            Ok(mut download) => {
                self.record_answer(&read.source, &mut download);
                Ok(download)
            }
        })
    }

    fn record_answer(&mut self, source: &Source, download: &mut SourceDownload) {
        if let (Source::Peer(node), SourceDownload::Peer(remote)) = (source, download)
            && let Some(place) = remote.place.take()
        {
            if !place.rank.is_guest() {
                self.fill.set_rank(Some(place.rank));
                self.core.cluster.children.dismiss_up_to(&self.fill.digest, place.rank);
            }
            self.plan.record_place(*node, place, self.began.elapsed());
        }
        if let Source::Origin(origin) = source {
            self.fill.mark_confirmed(origin);
        }
    }

    /// Ends a fill that cannot store its blob, and leaves the unread response to one client of the same origin.
    fn pass_through(
        &self,
        read: &Read,
        download: SourceDownload,
        reason: PassThroughReason,
    ) -> Result<ReadOutcome, FillError> {
        match (&read.source, download, &self.fill.proof_origin) {
            (Source::Origin(origin), SourceDownload::External(download), _) => {
                self.fill.put_unstored_download(origin, download);
            }
            (_, _, Some(_)) if read.rollout.is_some() => return Ok(Incomplete(Interruption::NotStorable)),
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
        read: &Read,
        download: SourceDownload,
        partial: &mut PartialWriter,
        signals: &mut Signals<'_>,
    ) -> Result<Result<ReadOutcome, StorageError>, FillError> {
        let (core, fill, source, len) = (self.core, self.fill, &read.source, partial.len());
        let mut window_from = partial.resume_at();
        let (speed_test, is_unverified) = match &download {
            SourceDownload::Peer(remote) if read.rollout.is_some() => {
                let request = want_request(core, fill, read, Some(len), window_from);
                let (candidates, tested_rate) = (self.plan.parents().alternatives(), self.tested_rate.clone());
                let position = remote.body.position();
                (Some(SpeedTest { candidates, request, position, tested_rate }), !remote.head.complete)
            }
            _ => (None, false),
        };
        let host = self.plan.parents().host();
        let mut bad_parent = Box::pin(async {
            let Some(speed_test) = speed_test else { return std::future::pending().await };
            let position = speed_test.position.clone();
            tokio::select! {
                biased;
                faster = speed_test.find_faster(&core.cluster, fill) => Interruption::SlowParent { faster },
                () = guest::stalled(&core.cluster, &fill.digest, host, &position) => Interruption::Stalled,
            }
        });
        let crossing = match (&download, source) {
            (SourceDownload::Peer(remote), Source::Peer(node)) if !core.cluster.is_in_region(*node) => {
                self.plan.may_turn_to_neighbour(read).then(|| remote.body.position())
            }
            _ => None,
        };
        let mut overtaken = Box::pin(neighbour::overtaken(&core.cluster, fill, crossing.as_deref()));
        let has_background_parent = self.plan.parents().may_pause(source);
        let is_background = self.plan.parents().is_background();
        // The source itself slows a background copy only while it feeds an agent, which shows as silence.
        let needs_better_rank = || async {
            fill.wait_for_urgency(Urgency::Cluster).await;
            if !has_background_parent {
                tokio::time::sleep(TRICKLE_TIMEOUT).await;
            }
        };
        let may_defer = read.rollout.is_some() && len >= MIN_DEFERRED_LEN && self.plan.may_defer();
        let mut body = download.into_body();
        let supplier = fill.supplier();
        fill.meter.lock().resume(partial.resume_at(), len.0);
        let reason = loop {
            if partial.resume_at() >= len.0 {
                return Ok(Ok(ReadOutcome::Finished));
            }
            let part = tokio::select! {
                biased;
                stop = &mut signals.stopped => return Err(FillError::Stop(stop)),
                () = &mut signals.takeover, if !self.plan.is_fetching() => break Interruption::TakenOver,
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
                () = needs_better_rank(), if is_background => break Interruption::BecameUrgent,
                () = core.client_fills.wait_until_any(true), if may_defer && fill.urgency() == Urgency::Nobody => {
                    break Interruption::Deferred;
                }
                reason = &mut bad_parent => break reason,
                reason = &mut overtaken => break reason,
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
            self.plan.record_bytes(source, is_unverified);
            fill.meter.lock().receive(supplier, part.bytes().len() as u64);
            if let Err(error) = partial.write_chunk(part).await {
                return Ok(Err(error));
            }
            if !self.may_continue(source) {
                break Interruption::LeaseExpired;
            }
        };
        Ok(Ok(Incomplete(reason)))
    }

    fn try_demote_slow(&self, slow: &Source) -> bool {
        matches!(slow, Source::Origin(origin) if self.fill.demote_slow(origin))
    }

    fn may_continue(&self, source: &Source) -> bool {
        !matches!(source, Source::Origin(_)) || self.has_lease()
    }
}
