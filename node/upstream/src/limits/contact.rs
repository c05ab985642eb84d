//! Remembers how this node's requests to an upstream have ended, for `flotilla status`.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::UpstreamError;

/// How long one failure to deliver content counts, and how long several in a row do, unless such content arrives.
/// The client's retry may have succeeded at another node, and a warm cache may not ask again.
const UNDELIVERED_FOR: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(600));

/// How this node's latest requests to an upstream ended. Nodes send this to each other, and the greatest value
/// describes the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum Reachability {
    /// No request has ended yet.
    #[default]
    Unknown,
    Answered,
    /// There was no response or a 5xx one, or the latest manifest or blob did not arrive.
    Failed,
}

/// The kinds of content that an upstream can fail to deliver while it answers all other requests.
#[derive(Clone, Copy)]
pub(crate) enum Content {
    Manifest,
    Blob,
    /// A blob that matches its digest. Only the caller of a download can tell, and not every caller checks.
    VerifiedBlob,
    /// A manifest that the upstream has had. Any manifest, or its headers, shows that the registry is back.
    KnownManifest,
}

#[derive(Default)]
pub(crate) struct Contact(Mutex<State>);

#[derive(Default)]
struct State {
    latest: Reachability,
    /// For each kind of [`Content`], the time until which the failure of its latest request counts.
    undelivered_until: [Option<Instant>; 4],
}

impl Contact {
    pub(crate) fn reachability(&self) -> Reachability {
        let state = self.0.lock();
        let lacks_content = state.undelivered_until.iter().flatten().any(|until| Instant::now() < *until);
        if lacks_content { Reachability::Failed } else { state.latest }
    }

    /// Records the upstream's own response to a request, before any redirect or body.
    pub(crate) fn note_response(&self, reachability: Reachability) {
        self.0.lock().latest = reachability;
    }

    pub(crate) fn note_delivered(&self, content: Content) {
        self.0.lock().undelivered_until[content as usize] = None;
    }

    /// Records the error with which a request for content has ended, after all retries.
    pub(crate) fn note_error(&self, content: Content, error: &UpstreamError) {
        use UpstreamError::{Blocked, Loop, Mismatch, NotARegistry, Throttled, Unavailable};
        let is_upstreams_fault = matches!(
            error,
            Unavailable { .. }
                | Throttled { .. }
                | NotARegistry { .. }
                | Mismatch { .. }
                | Blocked { .. }
                | Loop { .. }
        );
        // An outage is over with the next response of any kind, but the store of blobs may fail on its own.
        let is_outage = self.0.lock().latest == Reachability::Failed
            && !(matches!(content, Content::Blob) && error.status().is_some());
        if is_upstreams_fault && !is_outage {
            self.note_undelivered(content, error.retry_after().unwrap_or_default());
        }
    }

    /// Records that content has not arrived, and that the upstream will not be asked again during `pause`.
    pub(crate) fn note_undelivered(&self, content: Content, pause: Duration) {
        let ((first, repeated), now) = (UNDELIVERED_FOR, Instant::now());
        let until = &mut self.0.lock().undelivered_until[content as usize];
        let is_repeated = until.is_some_and(|until| now < until + repeated);
        *until = Some(now + if is_repeated { repeated } else { pause.clamp(first, repeated) });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;
    use crate::HttpError;

    #[tokio::test(start_paused = true)]
    async fn one_failure_counts_briefly_and_repeated_ones_outlast_the_answers_to_other_requests() {
        let (contact, source) = (Contact::default(), HttpError::Status { target: "a".into(), status: 503 });
        let error = UpstreamError::Unavailable { host: "a".into(), source, retry_after: None };
        for expected in [Reachability::Answered, Reachability::Failed] {
            contact.note_response(Reachability::Failed);
            contact.note_error(Content::Blob, &error);
            contact.note_response(Reachability::Answered);
            contact.note_delivered(Content::Manifest);
            assert_eq!(contact.reachability(), Reachability::Failed);
            advance(UNDELIVERED_FOR.0).await;
            assert_eq!(contact.reachability(), expected);
        }
        contact.note_delivered(Content::Blob);
        assert_eq!(contact.reachability(), Reachability::Answered);
    }
}
