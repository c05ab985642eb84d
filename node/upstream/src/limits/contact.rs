//! Remembers how this node's requests to an upstream have ended, for `flotilla status`.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::UpstreamError;

/// How long undelivered content counts, unless other content of its kind arrives. A warm cache may not ask for any.
const UNDELIVERED_FOR: Duration = Duration::from_secs(600);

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
}

#[derive(Default)]
pub(crate) struct Contact(Mutex<State>);

#[derive(Default)]
struct State {
    latest: Reachability,
    /// For each kind of [`Content`], the time at which the latest request for it failed.
    undelivered_at: [Option<Instant>; 2],
}

impl Contact {
    pub(crate) fn reachability(&self) -> Reachability {
        let state = self.0.lock();
        let lacks_content = state.undelivered_at.iter().flatten().any(|at| at.elapsed() < UNDELIVERED_FOR);
        if lacks_content { Reachability::Failed } else { state.latest }
    }

    /// Records the upstream's own response to a request, before any redirect or body.
    pub(crate) fn note_response(&self, reachability: Reachability) {
        self.0.lock().latest = reachability;
    }

    pub(crate) fn note_delivered(&self, content: Content) {
        self.0.lock().undelivered_at[content as usize] = None;
    }

    /// Records the error with which a request for content has ended, after all retries.
    pub(crate) fn note_error(&self, content: Content, error: &UpstreamError) {
        use UpstreamError::{Blocked, Loop, Mismatch, NotARegistry, Throttled, Unavailable};
        if matches!(
            error,
            Unavailable { .. }
                | Throttled { .. }
                | NotARegistry { .. }
                | Mismatch { .. }
                | Blocked { .. }
                | Loop { .. }
        ) {
            self.note_undelivered(content);
        }
    }

    pub(crate) fn note_undelivered(&self, content: Content) {
        let mut state = self.0.lock();
        // An outage is over with the next response of any kind.
        if state.latest != Reachability::Failed {
            state.undelivered_at[content as usize] = Some(Instant::now());
        }
    }
}
