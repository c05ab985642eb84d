//! Limits how many refusal lines one caller can add to the audit log.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

/// Maximum number of log lines for one caller's refused requests per one-minute window.
const MAX_LINES_PER_CALLER: u64 = 20;
/// Maximum number of callers that get their own quota of log lines per one-minute window.
const MAX_CALLERS: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallerKey {
    /// The caller's address. IPv6 addresses are reduced to their /64 network, because one machine can use any address
    /// in it.
    pub source: Option<IpAddr>,
    pub principal: String,
}

#[derive(Default)]
pub(super) struct RefusalLimiter(BTreeMap<CallerKey, u64>);

impl CallerKey {
    pub(super) fn new(source: Option<IpAddr>, principal: &str) -> Self {
        Self { source: source.map(client_network), principal: principal.to_owned() }
    }
}

/// Reduces an IPv6 address to its /64 network. An IPv4 address stays as it is.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}

impl RefusalLimiter {
    /// Counts a refused request. Returns whether to write it to the audit log, which is the case until the caller has
    /// used up its quota of log lines.
    pub(super) fn should_log(&mut self, caller: CallerKey) -> bool {
        let Self(seen) = self;
        // When the table is full, all further callers share a single quota.
        let caller = if seen.len() < MAX_CALLERS || seen.contains_key(&caller) { caller } else { CallerKey::default() };
        let count = seen.entry(caller).or_default();
        *count += 1;
        *count <= MAX_LINES_PER_CALLER
    }

    /// Resets all quotas. Returns the callers that exceeded theirs, each with its number of unlogged refusals.
    pub(super) fn end_window(&mut self) -> Vec<(CallerKey, u64)> {
        let seen = std::mem::take(&mut self.0).into_iter();
        seen.filter(|(_, count)| *count > MAX_LINES_PER_CALLER)
            .map(|(caller, count)| (caller, count - MAX_LINES_PER_CALLER))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_limited_per_caller_and_the_excess_is_counted() {
        let mut refusals = RefusalLimiter::default();
        let caller = |last: &str| CallerKey::new(Some(format!("2001:db8::{last}").parse().unwrap()), "anonymous");
        let lines = (0..100).filter(|n| refusals.should_log(caller(&n.to_string()))).count() as u64;
        assert_eq!(lines, MAX_LINES_PER_CALLER, "the addresses of one IPv6 network must share a limit");
        let other = CallerKey::new(Some("10.0.0.1".parse().unwrap()), "anonymous");
        assert!(refusals.should_log(other), "another caller must have its own limit");
        let crowd = (0..10_000u32).filter(|n| refusals.should_log(CallerKey::new(Some(IpAddr::V4((*n).into())), "")));
        assert_eq!(crowd.count() as u64, MAX_CALLERS as u64 - 2 + MAX_LINES_PER_CALLER);
        let counted = refusals.end_window();
        let beyond = 10_000 - (MAX_CALLERS as u64 - 2) - MAX_LINES_PER_CALLER;
        assert_eq!(counted, [(CallerKey::default(), beyond), (caller("0"), 100 - MAX_LINES_PER_CALLER)]);
        assert!(refusals.should_log(caller("1")) && refusals.end_window().is_empty());
    }
}
