//! Serves blobs as a CDN that limits the rate of each stream, and may fail a client that asks for many ranges.

use std::time::Duration;

use super::{
    answer::blob,
    wire::{Answer, BodyMode, Head},
};
use crate::Content;

/// The path before the digest in a signed URL.
pub(super) const SIGNED_PATH: &str = "/signed/blobs/";
/// Each stream gets about 16 MB/s.
const TRICKLE: BodyMode = BodyMode::Trickle { step_bytes: 160 << 10, every: Duration::from_millis(10) };

/// What happens to requests with a `Range` once `after` of them have been served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeProfile {
    Served,
    /// Blobs are redirected to a signed URL, which then answers 403. A new URL starts a new count.
    UrlExpires {
        after: usize,
    },
    /// The answer is 200 with the whole blob, although `Accept-Ranges` promises ranges.
    Ignored {
        after: usize,
    },
    /// One request gets 429.
    Throttled {
        after: usize,
    },
}

pub(super) struct StreamLimit {
    profile: RangeProfile,
    /// The number of requests with a `Range` so far, or since the newest signed URL was issued.
    ranges: usize,
    /// The number of signed URLs so far, and the blob of the newest. Only that URL is valid.
    signed: (usize, Option<Content>),
}

impl StreamLimit {
    pub(super) fn new(profile: RangeProfile) -> Self {
        Self { profile, ranges: 0, signed: (0, None) }
    }

    /// Answers a request for a blob at its registry path.
    pub(super) fn blob(&mut self, head: &Head, content: Content) -> Answer {
        if !matches!(self.profile, RangeProfile::UrlExpires { .. }) {
            return self.send(head, content);
        }
        let location = format!("{SIGNED_PATH}{}?{}", content.digest(), self.signed.0 + 1);
        (self.signed, self.ranges) = ((self.signed.0 + 1, Some(content)), 0);
        Answer::new(307, Content::from_bytes("")).with("Location", &location)
    }

    pub(super) fn signed_blob(&mut self, head: &Head) -> Answer {
        match self.signed.1.clone().filter(|_| head.query == self.signed.0.to_string()) {
            Some(content) => self.send(head, content),
            None => refusal(403),
        }
    }

    fn send(&mut self, head: &Head, content: Content) -> Answer {
        let earlier = head.header("range").map(|_| self.ranges);
        self.ranges += usize::from(earlier.is_some());
        let answer = match (self.profile, earlier) {
            (RangeProfile::UrlExpires { after }, Some(earlier)) if earlier >= after => return refusal(403),
            (RangeProfile::Throttled { after }, Some(earlier)) if earlier == after => {
                return refusal(429).with("Retry-After", "1");
            }
            (RangeProfile::Ignored { after }, Some(earlier)) if earlier >= after => {
                Answer::new(200, content).with("Accept-Ranges", "bytes")
            }
            _ => blob(head, content, true),
        };
        Answer { body_mode: TRICKLE, ..answer }
    }
}

/// Returns a response without a body, so that it adds nothing to the bytes sent for a blob.
fn refusal(status: u16) -> Answer {
    Answer::new(status, Content::from_bytes(""))
}
