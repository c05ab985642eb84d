//! Pauses that an upstream has imposed on an account with a 429. Until a pause ends, no node sends that kind of
//! request.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// Maximum length of a pause, so that a mistaken `Retry-After` cannot block an upstream for a day.
const LONGEST: Duration = Duration::from_secs(15 * 60);

/// The categories of requests that an upstream's rate limit counts separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Head,
    Manifest,
    Other,
}

const KINDS: [Kind; 3] = [Kind::Head, Kind::Manifest, Kind::Other];

#[derive(Debug, Default)]
pub(crate) struct Pauses(Mutex<Ends>);

/// The end times of pauses, by kind of request. Pauses learned from other nodes are kept separately, so that they are
/// not sent back to them.
#[derive(Debug, Default)]
struct Ends {
    own: [Option<Instant>; 3],
    of_others: [Option<Instant>; 3],
    /// The end that the upstream requested, which may be later than [`MAX_PAUSE`] allows for the pause itself.
    named: [Option<Instant>; 3],
}

impl Pauses {
    fn lock(&self) -> MutexGuard<'_, Ends> {
        // The values stay valid after a panic, because lock holders only assign them.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, kind: Kind, wait: Duration) {
        let mut ends = self.lock();
        prolong(&mut ends.own[kind as usize], wait);
        ends.named[kind as usize] = Instant::now().checked_add(wait);
    }

    /// Records a pause reported by another node. Kinds that this program does not know are ignored.
    pub(crate) fn hear(&self, kind: u8, wait: Duration) {
        if let Some(end) = self.lock().of_others.get_mut(usize::from(kind)) {
            prolong(end, wait);
        }
    }

    /// Returns how long clients should still wait, or `None` if requests may be sent.
    pub(crate) fn left(&self, kind: Kind) -> Option<Duration> {
        let ends = self.lock();
        let pause = remaining(ends.own[kind as usize].max(ends.of_others[kind as usize]))?;
        Some(pause.max(remaining(ends.named[kind as usize]).unwrap_or_default()))
    }

    /// Returns the pauses that the upstream has imposed on this node, by kind.
    pub(crate) fn own(&self) -> impl Iterator<Item = (u8, Duration)> + use<> {
        let own = self.lock().own;
        KINDS.into_iter().filter_map(move |kind| Some((kind as u8, remaining(own[kind as usize])?)))
    }
}

fn prolong(end: &mut Option<Instant>, wait: Duration) {
    let until = Instant::now() + wait.min(LONGEST);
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
    async fn what_others_were_told_counts_and_is_not_told_again() {
        let pauses = Pauses::default();
        pauses.hear(Kind::Manifest as u8, Duration::from_secs(30));
        pauses.hear(200, Duration::from_secs(30));
        assert_eq!(pauses.left(Kind::Manifest), Some(Duration::from_secs(30)));
        assert_eq!(pauses.left(Kind::Other), None);
        assert_eq!(pauses.own().count(), 0);
        pauses.begin(Kind::Other, Duration::from_secs(5));
        assert_eq!(pauses.own().collect::<Vec<_>>(), [(Kind::Other as u8, Duration::from_secs(5))]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_of_its_kind_and_ends() {
        let pauses = Pauses::default();
        pauses.begin(Kind::Manifest, Duration::from_secs(30));
        pauses.begin(Kind::Manifest, Duration::from_secs(5));
        assert_eq!(pauses.left(Kind::Head), None);
        tokio::time::advance(Duration::from_secs(29)).await;
        assert_eq!(pauses.left(Kind::Manifest), Some(Duration::from_secs(1)));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(pauses.left(Kind::Manifest), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_mistaken_word_does_not_cut_us_off_for_long() {
        let pauses = Pauses::default();
        pauses.begin(Kind::Other, Duration::MAX);
        assert_eq!(pauses.left(Kind::Other), Some(LONGEST));
        pauses.begin(Kind::Manifest, LONGEST * 4);
        assert_eq!(pauses.left(Kind::Manifest), Some(LONGEST * 4), "clients are told the upstream's own wait");
        tokio::time::advance(LONGEST).await;
        assert_eq!((pauses.left(Kind::Other), pauses.left(Kind::Manifest)), (None, None));
    }
}
