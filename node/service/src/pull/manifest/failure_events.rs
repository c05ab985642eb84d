//! Turns failed upstream requests into events. They are written in one batch per minute, so a crash loses the last
//! batch.
//!
//! A batch has only a few events, and at most one per image. Otherwise an upstream outage, which fails every pull,
//! would push all other events out of the event log.

use std::collections::BTreeMap;

use flotilla_oci::{Name, Reference};
use flotilla_registry::event::{self, EventKind};
use flotilla_state::Op;
use flotilla_upstream::UpstreamError;

use super::ManifestResolver;
use crate::{
    Batch, Proposer,
    pull::{failure::Failure, import::ImportBasis},
};

/// Maximum number of failure events that a node writes per minute. It is low, so that even in a large cluster an hour
/// of failures does not push all other events out of the event log.
const MAX_EVENTS_PER_FLUSH: usize = 16;

const MAX_REASON_CHARS: usize = 200;

#[derive(Default)]
pub(super) struct FailureEvents(Batch<(Name, String), EventKind, MAX_EVENTS_PER_FLUSH>);

impl ManifestResolver {
    /// Queues an event that reports a failed pull from the upstream. Does nothing if no request was sent to the
    /// upstream.
    pub(super) fn note_failure(&self, repository: &Name, read: &ImportBasis, reference: &Reference, failure: &Failure) {
        let Some((code, reason)) = code_and_reason(failure) else { return };
        let view = self.context.view.load();
        let upstream = view.rules.get(&read.origin.rule).map(|rule| rule.upstream_url.clone()).unwrap_or_default();
        let (tag, digest) = match reference {
            Reference::Tag(tag) => (Some(tag.clone()), None),
            Reference::Digest(digest) => (None, Some(*digest)),
        };
        let reason = reason.chars().take(MAX_REASON_CHARS).collect();
        let event_kind = EventKind::PullThrough {
            rule: read.origin.rule.clone(),
            upstream,
            repository: repository.clone(),
            tag,
            digest,
            failure: Some(event::PullThroughFailure { code: code.to_owned(), reason }),
        };
        self.failure_events.0.put((repository.clone(), reference.to_string()), event_kind);
    }
}

impl FailureEvents {
    /// Proposes the events collected since the last flush. They are dropped if the proposal fails.
    pub(super) async fn flush(&self, proposer: &Proposer) {
        // Sort the events by repository, then by tag or digest.
        let batch: BTreeMap<_, _> = self.0.take().into_iter().collect();
        if batch.is_empty() {
            return;
        }
        if let Err(error) = proposer.propose_as_node(Op::RecordEvents(batch.into_values().collect())).await {
            tracing::debug!(%error, "failed to record upstream failure events");
        }
    }
}

/// Returns the error code and reason for an event that reports a failed upstream request. The reason contains no
/// network addresses. Returns `None` if no request was sent to the upstream.
fn code_and_reason(failure: &Failure) -> Option<(&'static str, String)> {
    let error = match failure {
        Failure::Absent => return Some(("UpstreamImageNotFound", "the upstream registry does not have it".to_owned())),
        Failure::Upstream(error) => error,
        _ => return None,
    };
    let code = match error {
        UpstreamError::NotFound { .. } => "UpstreamImageNotFound",
        UpstreamError::Unauthorized { .. } | UpstreamError::Denied { .. } => "UpstreamAccessDenied",
        UpstreamError::Throttled { .. } => "UpstreamTooManyRequests",
        UpstreamError::Unavailable { .. } => "UpstreamUnavailable",
        UpstreamError::Reserved { .. } | UpstreamError::Busy { .. } | UpstreamError::CircuitOpen { .. } => return None,
        UpstreamError::NotARegistry { .. }
        | UpstreamError::Malformed { .. }
        | UpstreamError::Status { .. }
        | UpstreamError::Mismatch { .. }
        | UpstreamError::TooLarge { .. }
        | UpstreamError::Blocked { .. }
        | UpstreamError::Schema1 { .. }
        | UpstreamError::Loop { .. } => "UpstreamInvalidResponse",
    };
    Some((code, error.to_string()))
}
