//! A circuit breaker: stops requests to an upstream that has failed repeatedly, then probes it with one request at a
//! time.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::Backoff;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

/// Consecutive failures that open the circuit.
const FAILURE_THRESHOLD: u32 = 5;
const PERIOD: Backoff = Backoff { first: Duration::from_secs(10), max: Duration::from_secs(60) };
/// How long other callers are told to wait while one trial request tests whether the upstream has recovered.
const TRIAL_RETRY_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct Breaker {
    upstream: Arc<str>,
    state: Mutex<BreakerState>,
    gauge: Gauge,
}

#[derive(Default)]
struct BreakerState {
    failures: u32,
    open: Option<OpenCircuit>,
}

struct OpenCircuit {
    until: Instant,
    period: Duration,
    trial: bool,
}

/// Permission to send one request. Dropping it without reporting a result counts as neither success nor failure.
#[must_use]
pub(crate) struct BreakerPermit {
    breaker: Arc<Breaker>,
    trial: bool,
}

impl Breaker {
    pub(crate) fn new(upstream: Arc<str>, gauge: Gauge) -> Self {
        Self { upstream, state: Mutex::default(), gauge }
    }

    /// Asks for permission to send one request to the upstream.
    ///
    /// # Errors
    /// Fails while requests are paused because the upstream has been failing. The error says how long to wait.
    pub(crate) fn admit(self: &Arc<Self>) -> Result<BreakerPermit, Duration> {
        let mut state = self.lock();
        let trial = match &mut state.open {
            None => false,
            Some(open) => {
                let left = open.until.saturating_duration_since(Instant::now());
                if !left.is_zero() {
                    return Err(left);
                }
                if open.trial {
                    return Err(TRIAL_RETRY_AFTER);
                }
                open.trial = true;
                true
            }
        };
        Ok(BreakerPermit { breaker: self.clone(), trial })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.lock().open.is_some()
    }

    /// Returns how much longer the circuit stays open.
    pub(crate) fn wait(&self) -> Option<Duration> {
        let left = self.lock().open.as_ref()?.until.saturating_duration_since(Instant::now());
        (!left.is_zero()).then_some(left)
    }

    fn lock(&self) -> MutexGuard<'_, BreakerState> {
        self.state.lock()
    }
}

impl BreakerPermit {
    /// Records that the upstream responded, with whatever status, and closes the circuit.
    pub(crate) fn success(&mut self) {
        self.trial = false;
        let mut state = self.breaker.lock();
        state.failures = 0;
        if state.open.take().is_some() {
            self.breaker.gauge.set(0);
            tracing::info!(upstream = %self.breaker.upstream, "upstream is responding again");
        }
    }

    /// Records that the upstream was unreachable, timed out, or answered 5xx.
    pub(crate) fn failure(&mut self) {
        let was_trial = std::mem::take(&mut self.trial);
        let state = &mut *self.breaker.lock();
        let now = Instant::now();
        state.failures = state.failures.saturating_add(1);
        match &mut state.open {
            Some(open) if was_trial => {
                let period = PERIOD.next(open.period);
                *open = OpenCircuit { until: now + period, period, trial: false };
            }
            // The circuit is already open. This request began before that, so its failure does not extend the pause.
            Some(_) => {}
            None if state.failures >= FAILURE_THRESHOLD => {
                state.open = Some(OpenCircuit { until: now + PERIOD.first, period: PERIOD.first, trial: false });
                self.breaker.gauge.set(1);
                tracing::warn!(upstream = %self.breaker.upstream, "upstream failed repeatedly; pausing requests to it");
            }
            None => {}
        }
    }
}

impl Drop for BreakerPermit {
    fn drop(&mut self) {
        if self.trial
            && let Some(open) = &mut self.breaker.lock().open
        {
            open.trial = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn breaker() -> Arc<Breaker> {
        Arc::new(Breaker::new("registry.example".into(), Gauge::default()))
    }

    fn fail(breaker: &Arc<Breaker>, times: u32) {
        for _ in 0..times {
            breaker.admit().ok().unwrap().failure();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_circuit_opens_after_consecutive_failures_and_closes_on_a_successful_trial() {
        let breaker = breaker();
        fail(&breaker, FAILURE_THRESHOLD - 1);
        breaker.admit().ok().unwrap().success();
        fail(&breaker, FAILURE_THRESHOLD - 1);
        assert!(!breaker.is_open());
        fail(&breaker, 1);
        assert_eq!((breaker.is_open(), breaker.gauge.get()), (true, 1));
        assert_eq!(breaker.admit().err(), Some(PERIOD.first));
        tokio::time::advance(PERIOD.first).await;
        let mut trial = breaker.admit().ok().unwrap();
        assert_eq!(breaker.admit().err(), Some(TRIAL_RETRY_AFTER), "the breaker must admit only one trial at a time");
        trial.success();
        assert_eq!((breaker.is_open(), breaker.gauge.get()), (false, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_trial_doubles_the_open_period_and_a_dropped_trial_allows_another() {
        let breaker = breaker();
        fail(&breaker, FAILURE_THRESHOLD);
        for period in [20, 40, 60, 60].map(Duration::from_secs) {
            tokio::time::advance(PERIOD.max).await;
            drop(breaker.admit().ok().unwrap());
            fail(&breaker, 1);
            assert_eq!(breaker.admit().err(), Some(period));
        }
    }
}
