//! Gathers the facts for a fill's plan, and records what the plan concludes.

use std::sync::atomic::Ordering;

use flotilla_placement::Rank;
use flotilla_registry::cache_rule::Origin;

use super::{FillError, FillTask, sources::label};
use crate::{
    TransferError,
    cluster::want::PeerDownloadError,
    fill::{
        plan::{Action, Claim, Event, Facts, GiveUp, Note, Origins},
        source::{Interruption, Read, Source, SourceFailure},
        urgency::Urgency,
    },
    metrics::PassThroughReason,
};

impl FillTask<'_> {
    /// Asks the plan what follows `event`. The partial file has `offset` bytes.
    pub(super) fn decide(&mut self, event: Event, offset: u64) -> Action {
        let (cluster, failures, fill) = (&self.core.cluster, &self.core.failures, self.fill);
        if let Event::Interrupted(read, reason) = &event {
            tracing::debug!(digest = %fill.digest, source = ?read.source, ?reason, "a read ended early");
            self.record_origin_failures(read, reason);
            if let (Source::Bucket, Interruption::Refused(failure) | Interruption::Failed(failure)) =
                (&read.source, reason)
                && let SourceFailure::External(error) = failure
            {
                if error.is_mismatch() {
                    self.core.doubt_object(&fill.digest);
                } else if matches!(reason, Interruption::Failed(_)) && self.core.talks_to_bucket() {
                    // A server that notices a rotten part cuts the response there.
                    self.core.ask_for_check(&fill.digest);
                }
                self.bucket_failure = Some(error.clone());
            }
        }
        let origins = fill.peek_origins(failures);
        let is_held_afar = matches!(event, Event::Claimed(Claim::HeldBy(holder), _) if !cluster.is_in_region(holder));
        let facts = Facts {
            age: self.began.elapsed(),
            offset,
            is_taken_over: fill.taken_over(),
            is_background: fill.urgency() == Urgency::Nobody,
            is_streaming: fill.is_streaming(),
            has_lease: self.has_lease(),
            has_origin_erred: matches!(&origins, Origins::Next(next) if failures.has_mismatch(&fill.digest, next)),
            origins,
            was_stored: cluster.was_stored(&fill.digest),
            has_object: self.core.object_of(&fill.digest).is_some(),
            heads: cluster.candidates(&fill.digest).into_iter().take_while(|node| *node != cluster.node).collect(),
            hint: cluster.hint_in_region(&fill.digest),
            // A throttled guest would slow down the regions behind it.
            guest_rank: (is_held_afar && fill.rate().is_none()).then(|| Rank::of_guest(cluster.node)),
            health: cluster.health.load(),
            is_large_cluster: cluster.is_large(),
            can_share_proofs: cluster.view.load().meta.has_strict_proofs(),
        };
        let (action, notes) = self.plan.next(event, &facts);
        notes.into_iter().for_each(|note| self.record(note));
        action
    }

    fn record(&self, note: Note) {
        let (digest, metrics) = (self.fill.digest, &self.core.metrics);
        match note {
            Note::HintUsed => self.core.cluster.forget_hint_in_region(&digest),
            Note::SpeedTestVoid => self.tested_rate.store(0, Ordering::Relaxed),
            Note::PeerLost => {
                metrics.lost_peers.inc();
            }
            Note::Corrupt(Source::Bucket) => self.core.doubt_object(&digest),
            Note::Corrupt(source) => {
                metrics.wrong_peers.inc();
                tracing::warn!(%digest, node = %label(&source), "a node sent corrupt bytes, avoiding it for this blob");
            }
            Note::Refetch => {
                metrics.duplicates.inc();
                tracing::warn!(%digest, "bytes from several sources do not match the digest, fetching again");
            }
            Note::Discarded(suppliers) => {
                tracing::warn!(%digest, ?suppliers, "discarded a blob that does not match its digest");
            }
        }
    }

    fn record_origin_failures(&self, read: &Read, reason: &Interruption) {
        let failure = match (reason, &read.source) {
            (Interruption::WrongLength, Source::Origin(origin)) => {
                return self.fail_origin(origin, TransferError::length_mismatch(&label(&read.source)));
            }
            (Interruption::Refused(failure) | Interruption::Failed(failure), _) => failure,
            _ => return,
        };
        match (failure, &read.source) {
            (SourceFailure::External(error), Source::Origin(origin)) => self.fail_origin(origin, error.clone()),
            (SourceFailure::Peer(error @ PeerDownloadError::Failed { reasons, .. }), _)
                if self.plan.adopts_failures(read, error) =>
            {
                for (origin, reason) in reasons.iter().cloned() {
                    match reason.into_error(&self.fill.digest, &origin) {
                        // The node that got the wrong bytes decides when the upstream is asked again.
                        error if error.is_mismatch() => self.fill.mark_failed(&origin, error),
                        error => self.fail_origin(&origin, error),
                    }
                }
                // A fill that may still find a copy must stay open for further clients.
                if self.fill.has_origins() && !self.core.cluster.was_stored(&self.fill.digest) {
                    self.fill.close_if_exhausted(&self.core.failures);
                }
            }
            _ => {}
        }
    }

    fn fail_origin(&self, origin: &Origin, error: TransferError) {
        self.core.remember_failure(&self.fill.digest, origin, &error);
        self.fill.mark_failed(origin, error);
    }

    /// Ends the fill, unless a follower has just brought another origin.
    pub(super) fn give_up(&self, reason: GiveUp) -> Result<Event, FillError> {
        let mismatch = TransferError::Mismatch(self.fill.digest);
        match reason {
            GiveUp::NoSource if self.fill.close_if_exhausted(&self.core.failures) => {
                Err(self.bucket_failure.clone().map_or(FillError::Exhausted, FillError::Failed))
            }
            GiveUp::NoSource => Ok(Event::Ready),
            GiveUp::WrongOrigins(origins) => {
                origins.iter().for_each(|origin| self.fail_origin(origin, mismatch.clone()));
                Err(FillError::Exhausted)
            }
            GiveUp::TooManyCorruptCopies => Err(FillError::Failed(mismatch)),
            GiveUp::Unproven => Err(FillError::PassThrough(PassThroughReason::Unproven)),
        }
    }
}
