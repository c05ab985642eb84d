//! Checks this node's clock against the other voters' clocks. A leader timestamps log entries with its own clock only
//! while that clock agrees with a majority of the voters.
//!
//! When a cluster starts, state time stands still for a second or two, until the voters know each other's clocks.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::Health;

/// The largest tolerated difference between this node's clock and the voters' median.
pub(crate) const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);
/// Clock readings that other nodes reported longer ago than this are ignored.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClockStatus {
    /// The clock is within [`MAX_CLOCK_SKEW`]. The value is its offset from the median, in milliseconds.
    InSync(i64),
    Skewed(i64),
    /// Too few voters have sent a recent clock sample.
    Unknown,
}

/// Estimates what the clock of `node` shows now, from the last time that `node` reported.
///
/// Returns `None` if that report is too old. Its age is measured with the local clock. So after the local clock jumps,
/// this returns `None` until a new report arrives.
pub(crate) fn clock_of(health: &Health, node: NodeId, now: Timestamp) -> Option<Timestamp> {
    let peer = health.get(node).filter(|peer| peer.last_heard > Timestamp(0))?;
    let age = now.since(peer.last_heard);
    (age <= MAX_SAMPLE_AGE && peer.last_heard.since(now) <= MAX_SAMPLE_AGE).then(|| peer.sample.clock.plus(age))
}

/// Compares this node's clock with the median of the voters' clocks.
///
/// If there are two middle values, the earlier one is used. Erring towards the past is safer, because it never makes
/// data expire too early.
pub(crate) fn check_clock(own: NodeId, now: Timestamp, voters: &BTreeSet<NodeId>, health: &Health) -> ClockStatus {
    let others = voters.iter().filter(|voter| **voter != own).filter_map(|voter| clock_of(health, *voter, now));
    let own_vote = voters.contains(&own).then_some(now);
    let mut clocks: Vec<Timestamp> = others.chain(own_vote).collect();
    if clocks.len() * 2 <= voters.len() {
        return ClockStatus::Unknown;
    }
    clocks.sort_unstable();
    let Some(median) = clocks.get((clocks.len() - 1) / 2) else { return ClockStatus::Unknown };
    let offset = i64::try_from(now.0).unwrap_or(i64::MAX).saturating_sub(i64::try_from(median.0).unwrap_or(i64::MAX));
    if Duration::from_millis(offset.unsigned_abs()) <= MAX_CLOCK_SKEW {
        ClockStatus::InSync(offset)
    } else {
        ClockStatus::Skewed(offset)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_peer::{HealthSample, PeerHealth};

    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const YEAR_MS: u64 = 365 * 86_400_000;

    fn health_with_clocks(clocks: &[(u64, u64)], at: Timestamp) -> Health {
        let peer = |clock: u64| {
            let sample = HealthSample { clock: Timestamp(clock), ..HealthSample::default() };
            PeerHealth { last_heard: at, sample, ..PeerHealth::default() }
        };
        Health::new(clocks.iter().map(|(node, clock)| (NodeId(*node), peer(*clock))).collect::<BTreeMap<_, _>>())
    }

    fn status_of_node_1(now: Timestamp, others: &[(u64, u64)], heard_at: Timestamp) -> ClockStatus {
        let voters = [1, 2, 3].map(NodeId).into();
        check_clock(NodeId(1), now, &voters, &health_with_clocks(others, heard_at))
    }

    #[test]
    fn a_majority_decides_whose_clock_is_right() {
        let ahead = NOW.0 + YEAR_MS;
        assert_eq!(status_of_node_1(NOW, &[(2, NOW.0 + 900), (3, NOW.0 - 900)], NOW), ClockStatus::InSync(0));
        assert_eq!(status_of_node_1(NOW, &[(2, ahead), (3, NOW.0)], NOW), ClockStatus::InSync(0));
        assert_eq!(
            status_of_node_1(Timestamp(ahead), &[(2, NOW.0), (3, NOW.0)], Timestamp(ahead)),
            ClockStatus::Skewed(YEAR_MS as i64)
        );
        assert_eq!(
            status_of_node_1(Timestamp(ahead), &[(2, NOW.0)], Timestamp(ahead)),
            ClockStatus::Skewed(YEAR_MS as i64)
        );
        assert_eq!(status_of_node_1(NOW, &[], NOW), ClockStatus::Unknown);
        assert_eq!(check_clock(NodeId(1), NOW, &[NodeId(1)].into(), &Health::default()), ClockStatus::InSync(0));
    }

    #[test]
    fn after_a_clock_jump_the_status_is_unknown_until_new_samples_arrive() {
        let others = [(2, NOW.0), (3, NOW.0)];
        assert_eq!(status_of_node_1(NOW.plus(Duration::from_millis(YEAR_MS)), &others, NOW), ClockStatus::Unknown);
        assert_eq!(status_of_node_1(Timestamp(NOW.0 - YEAR_MS), &others, NOW), ClockStatus::Unknown);
        assert_eq!(
            status_of_node_1(NOW.plus(Duration::from_secs(8)), &others, NOW),
            ClockStatus::InSync(0),
            "a sample's age must not count as skew"
        );
    }
}
