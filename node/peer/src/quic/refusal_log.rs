use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use flotilla_runtime::TtlCache;

use crate::PeerRefusal;

/// Maximum number of refusals that are remembered, so that they are not logged again within a minute. If there are
/// more, some are logged twice.
const MAX_ENTRIES: usize = 1024;
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Limits how often refused connections are logged. The same address and reason are logged at most once a minute.
/// Refusals due to overload are logged once a minute for all addresses together, because there can be many. The metrics
/// still count every refusal.
pub(super) struct RefusalLog(TtlCache<(IpAddr, &'static str), ()>);

impl Default for RefusalLog {
    fn default() -> Self {
        Self(TtlCache::new(MAX_ENTRIES))
    }
}

impl RefusalLog {
    fn is_due(&self, address: IpAddr, kind: &'static str) -> bool {
        let due = self.0.get(&(address, kind)).is_none();
        if due {
            self.0.put((address, kind), (), LOG_INTERVAL);
        }
        due
    }

    pub(super) fn refused(&self, from: IpAddr, refusal: PeerRefusal, detail: &str) {
        let key = if refusal == PeerRefusal::Crowded { Ipv4Addr::UNSPECIFIED.into() } else { from };
        if self.is_due(key, refusal.label()) {
            tracing::warn!(address = %from, reason = refusal.label(), detail, "refused a node");
        }
    }

    /// Logs a handshake that failed before the peer was identified.
    pub(super) fn handshake_failed(&self, from: IpAddr, error: &dyn std::fmt::Display) {
        if self.is_due(from, "handshake") {
            tracing::warn!(address = %from, %error, "a handshake with another node failed");
        }
    }

    /// Logs that another node refused this node.
    pub(super) fn refused_by(&self, by: IpAddr, refusal: PeerRefusal) {
        if self.is_due(by, "refused by") {
            tracing::warn!(address = %by, reason = refusal.label(), "another node refused this one");
        }
    }
}
