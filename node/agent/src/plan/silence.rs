//! Decides when a silent partner is given up, and whether it is to blame. Blame shuts its machine out for an hour, so
//! the silence must have no other explanation.

use std::time::Duration;

use flotilla_fleet::SkipReason;

use super::{ExchangeId, LATE_FACTOR, Plan};

/// How long a partner may answer no request, unless this machine's link makes all requests slow.
const MAX_SILENCE: Duration = Duration::from_secs(10);
/// If no block at all arrives for this long, the fault may be with this machine or its link.
pub(super) const MIN_OUTAGE: Duration = Duration::from_secs(5);

impl Plan {
    /// Records that the partner's upload limit holds its next block back `until` then.
    pub fn excuse(&mut self, id: ExchangeId, until: Duration) {
        self.exchanges.iter_mut().filter(|exchange| exchange.id == id).for_each(|it| it.excused_until = until);
    }

    /// Returns why the partner should be given up, if it has left all requests unanswered for too long.
    pub fn judge_silence(&self, id: ExchangeId, now: Duration) -> Option<SkipReason> {
        let exchange = self.exchanges.iter().find(|exchange| exchange.id == id)?;
        let since = exchange.asked.first()?.at.max(exchange.delivered_at).max(exchange.excused_until);
        let hears_others = now - self.received_at < MIN_OUTAGE;
        // TCP resends ever more rarely, so a partner may stay silent for long after an outage.
        let reason = if since < self.outage_ended_at { SkipReason::Gone } else { SkipReason::Slow };
        let patience = MAX_SILENCE.max(Duration::from_secs_f64(self.latency.unwrap_or_default() * LATE_FACTOR));
        (hears_others && now >= since.max(self.outage_ended_at) + patience).then_some(reason)
    }
}
