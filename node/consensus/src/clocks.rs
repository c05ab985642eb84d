//! Checks this node's clock against the other voters' clocks. A leader only uses its own time while a majority of the
//! voters agrees with it.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::Health;

/// The largest tolerated difference between this node's clock and the voters' median.
pub(crate) const SKEW: Duration = Duration::from_secs(5);
/// Clock samples older than this are ignored.
const FRESH: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The clock is within [`MAX_CLOCK_SKEW`]. The value is its offset from the median, in milliseconds.
    Right(i64),
    Wrong(i64),
    /// Too few voters have sent a recent clock sample.
    Unknown,
}

/// Estimates the current time on the clock of `node` from its last sample. Returns `None` if the sample is too old.
/// After this node's own clock jumps, all samples briefly appear too old or in the future.
pub(crate) fn clock_of(health: &Health, node: NodeId, now: Timestamp) -> Option<Timestamp> {
    let peer = health.get(node).filter(|peer| peer.last_heard > Timestamp(0))?;
    let age = now.since(peer.last_heard);
    (age <= FRESH && peer.last_heard.since(now) <= FRESH).then(|| peer.sample.clock.plus(age))
}

/// Compares this node's clock with the median of the voters' clocks. With an even number of clocks the earlier median
/// is used, because a time that lags never causes a deletion.
pub(crate) fn judge(own: NodeId, now: Timestamp, voters: &BTreeSet<NodeId>, health: &Health) -> Verdict {
    let others = voters.iter().filter(|voter| **voter != own).filter_map(|voter| clock_of(health, *voter, now));
    let own_vote = voters.contains(&own).then_some(now);
    let mut clocks: Vec<Timestamp> = others.chain(own_vote).collect();
    if clocks.len() * 2 <= voters.len() {
        return Verdict::Unknown;
    }
    clocks.sort_unstable();
    let Some(median) = clocks.get((clocks.len() - 1) / 2) else { return Verdict::Unknown };
    let offset = i64::try_from(now.0).unwrap_or(i64::MAX).saturating_sub(i64::try_from(median.0).unwrap_or(i64::MAX));
    if Duration::from_millis(offset.unsigned_abs()) <= SKEW { Verdict::Right(offset) } else { Verdict::Wrong(offset) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_peer::{PeerHealth, Sample};

    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const YEAR_MS: u64 = 365 * 86_400_000;

    fn heard(clocks: &[(u64, u64)], at: Timestamp) -> Health {
        let peer = |clock: u64| {
            let sample = Sample { clock: Timestamp(clock), ..Sample::default() };
            PeerHealth { last_heard: at, sample, ..PeerHealth::default() }
        };
        Health::new(clocks.iter().map(|(node, clock)| (NodeId(*node), peer(*clock))).collect::<BTreeMap<_, _>>())
    }

    fn judged(now: Timestamp, others: &[(u64, u64)], heard_at: Timestamp) -> Verdict {
        let voters = [1, 2, 3].map(NodeId).into();
        judge(NodeId(1), now, &voters, &heard(others, heard_at))
    }

    #[test]
    fn a_majority_decides_whose_clock_is_right() {
        let ahead = NOW.0 + YEAR_MS;
        assert_eq!(judged(NOW, &[(2, NOW.0 + 900), (3, NOW.0 - 900)], NOW), Verdict::Right(0));
        assert_eq!(judged(NOW, &[(2, ahead), (3, NOW.0)], NOW), Verdict::Right(0));
        assert_eq!(
            judged(Timestamp(ahead), &[(2, NOW.0), (3, NOW.0)], Timestamp(ahead)),
            Verdict::Wrong(YEAR_MS as i64)
        );
        assert_eq!(judged(Timestamp(ahead), &[(2, NOW.0)], Timestamp(ahead)), Verdict::Wrong(YEAR_MS as i64));
        assert_eq!(judged(NOW, &[], NOW), Verdict::Unknown);
        assert_eq!(judge(NodeId(1), NOW, &[NodeId(1)].into(), &Health::default()), Verdict::Right(0));
    }

    #[test]
    fn after_a_jump_nothing_is_known_until_the_others_are_heard_again() {
        let others = [(2, NOW.0), (3, NOW.0)];
        assert_eq!(judged(NOW.plus(Duration::from_millis(YEAR_MS)), &others, NOW), Verdict::Unknown);
        assert_eq!(judged(Timestamp(NOW.0 - YEAR_MS), &others, NOW), Verdict::Unknown);
        assert_eq!(judged(NOW.plus(Duration::from_secs(8)), &others, NOW), Verdict::Right(0), "samples age");
    }
}
