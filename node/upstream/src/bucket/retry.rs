//! Decides whether a failed request is sent again.
//!
//! Every request gets a few quick retries. A job, for which no pull waits, also has *patience*. It waits that long for
//! a server that says that it is busy. Other faults can look like a wrong setting, so a job waits for their end only
//! once one of its requests has succeeded.
//!
//! The retries of `object_store` are off: they repeat the old signature, and so cannot outlast an expired token.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_runtime::{Backoff, BoxFuture, Entropy};
use futures_util::TryFutureExt;
use object_store::RetryConfig;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::failure::{Failure, Kind};

/// The longest time for which a backup, a restore or a check of a backup repeats one request.
pub const JOB_PATIENCE: Duration = Duration::from_secs(600);
const PAUSE: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(10) };
/// The number of quick retries, and the time after which none follows.
const QUICK: (u32, Duration) = (4, Duration::from_secs(4));
/// The same for a job. They take long enough for a renewal of the keys.
const QUICK_IN_JOB: (u32, Duration) = (6, Duration::from_secs(10));
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

#[derive(Clone)]
pub(super) struct Retries {
    /// Zero unless the client serves a job.
    pub(super) patience: Duration,
    history: Arc<Mutex<History>>,
    entropy: Entropy,
}

#[derive(Default)]
struct History {
    has_succeeded: bool,
    /// Whether a request has used up the patience since the last success. The next ones then do not wait again.
    has_given_up: bool,
    warned_at: Option<Instant>,
}

/// Shares one history among the clients that are open together, since a job opens several folders. The next job starts
/// afresh.
#[derive(Default)]
pub(super) struct SharedHistory(Mutex<Weak<Mutex<History>>>);

/// The attempts at one request.
pub(super) struct Attempts<'a> {
    retries: &'a Retries,
    began: Instant,
    failures: u32,
    /// An upload may be slow to fail, and no pull waits for it.
    is_upload: bool,
}

impl Retries {
    pub(super) fn new(patience: Duration, shared: &SharedHistory, entropy: Entropy) -> Self {
        let mut shared = shared.0.lock();
        let history = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&history);
        Self { patience, history, entropy }
    }

    pub(super) fn begin(&self) -> Attempts<'_> {
        Attempts { retries: self, began: Instant::now(), failures: 0, is_upload: false }
    }

    pub(super) fn begin_upload(&self) -> Attempts<'_> {
        Attempts { is_upload: true, ..self.begin() }
    }
}

impl<'a> Attempts<'a> {
    /// Sends a request until it succeeds or must not be repeated.
    pub(super) fn run<T: Send + 'a, E: Into<Failure>, F: Future<Output = Result<T, E>> + Send + 'a>(
        mut self,
        request: impl Fn() -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T, Failure>> {
        Box::pin(async move {
            loop {
                match request().err_into::<Failure>().await {
                    Err(failure) if failure.kind != Kind::NoObject => self.pause(failure).await?,
                    answer => {
                        let mut history = self.retries.history.lock();
                        (history.has_succeeded, history.has_given_up) = (true, false);
                        return answer;
                    }
                }
            }
        })
    }

    /// Waits until the next attempt is due. Returns the failure if there is to be none.
    pub(super) async fn pause(&mut self, failure: Failure) -> Result<(), Failure> {
        if !self.has_quick_retry(failure.kind) && !self.use_patience(&failure) {
            return Err(failure);
        }
        sleep(Backoff::jitter(PAUSE.delay(self.failures), &self.retries.entropy)).await;
        self.failures += 1;
        Ok(())
    }

    fn has_quick_retry(&self, kind: Kind) -> bool {
        let is_job = !self.retries.patience.is_zero();
        let (count, time) = if is_job { QUICK_IN_JOB } else { QUICK };
        match kind {
            Kind::TimedOut => is_job && self.failures == 0,
            Kind::Busy | Kind::Cut | Kind::Unreachable | Kind::Expired => {
                self.failures < count && (self.is_upload || is_job && self.failures == 0 || self.began.elapsed() < time)
            }
            _ => false,
        }
    }

    /// Returns whether a job waits for the end of `failure`, and tells the operator if so.
    fn use_patience(&self, failure: &Failure) -> bool {
        let (mut history, patience) = (self.retries.history.lock(), self.retries.patience);
        let is_fault = failure.kind == Kind::Busy || failure.kind.may_pass() && history.has_succeeded;
        if patience.is_zero() || !is_fault || history.has_given_up {
            return false;
        }
        let Some(left) = patience.checked_sub(self.began.elapsed()) else {
            history.has_given_up = true;
            return false;
        };
        if history.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            history.warned_at = Some(Instant::now());
            tracing::warn!(error = %failure, seconds_left = left.as_secs(), "waiting for the bucket");
        }
        true
    }
}
