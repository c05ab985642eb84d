//! Limits how many refusal lines one caller can add to the audit log.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

/// Maximum number of refusal lines per caller in one window.
const LINES_EACH: u64 = 20;
/// Maximum number of callers that are tracked separately in one window.
const WHO_MOST: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Who {
    /// The caller's address. IPv6 addresses are reduced to their /64 network, because one machine can use any address
    /// in it.
    pub source: Option<IpAddr>,
    pub principal: String,
}

#[derive(Default)]
pub(super) struct Refusals(BTreeMap<Who, u64>);

impl Who {
    pub(super) fn new(source: Option<IpAddr>, principal: &str) -> Self {
        let network = |address: IpAddr| match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
            address => address,
        };
        Self { source: source.map(network), principal: principal.to_owned() }
    }
}

impl Refusals {
    /// Counts a refusal, and returns whether it gets a line of its own.
    pub(super) fn admits(&mut self, who: Who) -> bool {
        let Self(seen) = self;
        // When the table is full, all further callers share a single quota.
        let who = if seen.len() < WHO_MOST || seen.contains_key(&who) { who } else { Who::default() };
        let count = seen.entry(who).or_default();
        *count += 1;
        *count <= LINES_EACH
    }

    /// Resets all quotas. Returns the callers that exceeded theirs, each with its number of unlogged refusals.
    pub(super) fn end_round(&mut self) -> Vec<(Who, u64)> {
        let seen = std::mem::take(&mut self.0).into_iter();
        seen.filter(|(_, count)| *count > LINES_EACH).map(|(who, count)| (who, count - LINES_EACH)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_fills_the_log_and_everybody_is_counted() {
        let mut refusals = Refusals::default();
        let who = |last: &str| Who::new(Some(format!("2001:db8::{last}").parse().unwrap()), "anonymous");
        let lines = (0..100).filter(|n| refusals.admits(who(&n.to_string()))).count() as u64;
        assert_eq!(lines, LINES_EACH, "one machine, whatever its address");
        let other = Who::new(Some("10.0.0.1".parse().unwrap()), "anonymous");
        assert!(refusals.admits(other), "another one has its own");
        let crowd = (0..10_000u32).filter(|n| refusals.admits(Who::new(Some(IpAddr::V4((*n).into())), "")));
        assert_eq!(crowd.count() as u64, WHO_MOST as u64 - 2 + LINES_EACH);
        let counted = refusals.end_round();
        let beyond = 10_000 - (WHO_MOST as u64 - 2) - LINES_EACH;
        assert_eq!(counted, [(Who::default(), beyond), (who("0"), 100 - LINES_EACH)]);
        assert!(refusals.admits(who("1")) && refusals.end_round().is_empty());
    }
}
