//! Pauses an account's requests after the upstream has answered 429. A pause applies to one kind of request, such as
//! HEAD. Nodes share their pauses, so that all of them wait.

use std::time::Duration;

use flotilla_runtime::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum length of a pause, so that a mistaken `Retry-After` cannot block an upstream for a day.
const MAX_PAUSE: Duration = Duration::from_secs(15 * 60);

/// The pauses after 429s that name no wait. The first is short, because a busy upstream often refuses only one request.
const GUESSED_PAUSE: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(30) };
/// How long after the end of a guessed pause another 429 counts as the same rate limit.
const SAME_LIMIT_WITHIN: Duration = Duration::from_secs(60);

/// The categories of requests that an upstream's rate limit counts separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Head,
    Manifest,
    Other,
}

const KINDS: [RequestKind; 3] = [RequestKind::Head, RequestKind::Manifest, RequestKind::Other];

#[derive(Debug, Default)]
pub(crate) struct Pauses(Mutex<PauseEnds>);

/// The end times of the current pauses, one per kind of request.
///
/// `own` holds the pauses that the upstream demanded from this node. `from_peers` holds those that other nodes
/// reported. Only `own` is shared with other nodes, so that a node's report never comes back to it.
#[derive(Debug, Default)]
struct PauseEnds {
    own: [Option<Instant>; 3],
    from_peers: [Option<Instant>; 3],
    /// The end times that the upstream asked for, without the [`MAX_PAUSE`] cap. They are only used to tell clients
    /// when to retry.
    requested: [Option<Instant>; 3],
    /// The length and the end of the last guessed pause, unless the upstream has accepted a request since.
    guessed: [Option<(Duration, Instant)>; 3],
}

impl Pauses {
    /// Begins the pause after a 429, and returns its length. If the upstream has `requested` no wait, the pause doubles
    /// for as long as the upstream keeps refusing.
    pub(crate) fn note_throttled(&self, kind: RequestKind, requested: Option<Duration>) -> Duration {
        let wait = requested.filter(|wait| !wait.is_zero()).unwrap_or_else(|| self.guess(kind));
        self.begin(kind, wait);
        wait
    }

    /// Records a response other than 429, after which a guessed pause is short again.
    pub(crate) fn note_accepted(&self, kind: RequestKind) {
        self.0.lock().guessed[kind as usize] = None;
    }

    fn guess(&self, kind: RequestKind) -> Duration {
        let (now, guessed) = (Instant::now(), &mut self.0.lock().guessed[kind as usize]);
        let wait = match *guessed {
            // The request was sent before this pause began, so it does not show that the pause is too short.
            Some((_, end)) if now < end => return end - now,
            Some((last, end)) if now - end < SAME_LIMIT_WITHIN => GUESSED_PAUSE.next(last),
            _ => GUESSED_PAUSE.first,
        };
        *guessed = Some((wait, now + wait));
        wait
    }

    pub(crate) fn begin(&self, kind: RequestKind, wait: Duration) {
        let mut ends = self.0.lock();
        prolong(&mut ends.own[kind as usize], wait);
        ends.requested[kind as usize] = Instant::now().checked_add(wait);
    }

    /// Records a pause reported by another node. Kinds that this program does not know are ignored.
    pub(crate) fn add_from_peer(&self, kind: u8, wait: Duration) {
        if let Some(end) = self.0.lock().from_peers.get_mut(usize::from(kind)) {
            prolong(end, wait);
        }
    }

    /// Returns `None` if this kind of request may be sent to the upstream. During a pause, returns how long clients
    /// should wait before they retry.
    pub(crate) fn left(&self, kind: RequestKind) -> Option<Duration> {
        let ends = self.0.lock();
        let pause = remaining(ends.own[kind as usize].max(ends.from_peers[kind as usize]))?;
        Some(pause.max(remaining(ends.requested[kind as usize]).unwrap_or_default()))
    }

    /// Returns the pauses that the upstream has imposed on this node directly. Each item is a kind of request and the
    /// time left in its pause. Pauses reported by other nodes are left out.
    pub(crate) fn own(&self) -> impl Iterator<Item = (u8, Duration)> + use<> {
        let own = self.0.lock().own;
        KINDS.into_iter().filter_map(move |kind| Some((kind as u8, remaining(own[kind as usize])?)))
    }
}

fn prolong(end: &mut Option<Instant>, wait: Duration) {
    let until = Instant::now() + wait.min(MAX_PAUSE);
    *end = Some(end.map_or(until, |end| end.max(until)));
}

fn remaining(end: Option<Instant>) -> Option<Duration> {
    let left = end?.saturating_duration_since(Instant::now());
    (!left.is_zero()).then_some(left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_from_a_peer_applies_but_is_not_forwarded() {
        let pauses = Pauses::default();
        pauses.add_from_peer(RequestKind::Manifest as u8, Duration::from_secs(30));
        pauses.add_from_peer(200, Duration::from_secs(30));
        assert_eq!(pauses.left(RequestKind::Manifest), Some(Duration::from_secs(30)));
        assert_eq!(pauses.left(RequestKind::Other), None);
        assert_eq!(pauses.own().count(), 0);
        pauses.begin(RequestKind::Other, Duration::from_secs(5));
        assert_eq!(pauses.own().collect::<Vec<_>>(), [(RequestKind::Other as u8, Duration::from_secs(5))]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_applies_to_one_request_kind_and_expires() {
        let pauses = Pauses::default();
        pauses.begin(RequestKind::Manifest, Duration::from_secs(30));
        pauses.begin(RequestKind::Manifest, Duration::from_secs(5));
        assert_eq!(pauses.left(RequestKind::Head), None);
        tokio::time::advance(Duration::from_secs(29)).await;
        assert_eq!(pauses.left(RequestKind::Manifest), Some(Duration::from_secs(1)));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(pauses.left(RequestKind::Manifest), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_guessed_pause_grows_only_while_the_upstream_keeps_refusing() {
        let (pauses, first) = (Pauses::default(), GUESSED_PAUSE.first);
        let refuse = || pauses.note_throttled(RequestKind::Manifest, None);
        assert_eq!([refuse(), refuse()], [first; 2], "concurrent requests must count once");
        tokio::time::advance(first).await;
        assert_eq!(refuse(), first * 2);
        tokio::time::advance(first * 2).await;
        pauses.note_accepted(RequestKind::Manifest);
        assert_eq!(refuse(), first);
        tokio::time::advance(first + SAME_LIMIT_WITHIN).await;
        assert_eq!(refuse(), first);
    }

    #[tokio::test(start_paused = true)]
    async fn an_excessive_retry_after_is_capped() {
        let pauses = Pauses::default();
        pauses.begin(RequestKind::Other, Duration::MAX);
        assert_eq!(pauses.left(RequestKind::Other), Some(MAX_PAUSE));
        pauses.begin(RequestKind::Manifest, MAX_PAUSE * 4);
        assert_eq!(pauses.left(RequestKind::Manifest), Some(MAX_PAUSE * 4), "clients are told the upstream's own wait");
        tokio::time::advance(MAX_PAUSE).await;
        assert_eq!((pauses.left(RequestKind::Other), pauses.left(RequestKind::Manifest)), (None, None));
    }
}
