//! Retries API calls to a node, because the node may be busy or restarting.

use std::time::Duration;

use flotilla_aws::{ErrorCode, Operation};
use flotilla_cli::{CallError, CliError, Client};
use flotilla_runtime::Backoff;
use flotilla_upstream::JOB_PATIENCE;
use tokio::time::{Instant, sleep};

/// Maximum number of failed attempts at a call. Throttled ones do not count.
const MAX_ATTEMPTS: u32 = 6;
const RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(8) };

/// Makes an idempotent call, and retries transient errors with exponential backoff.
///
/// # Errors
/// Returns the error of the last attempt.
pub(crate) async fn call_with_retry<O: Operation>(node: &Client, input: &O::Input) -> Result<O::Output, CliError> {
    with_retry(|| node.call::<O>(input)).await
}

/// Like [`call_with_retry`], for any way of making the call.
pub(crate) async fn with_retry<T, F: Future<Output = Result<T, CallError>>>(
    call: impl Fn() -> F,
) -> Result<T, CliError> {
    let mut attempts = Attempts::default();
    let began = Instant::now();
    loop {
        match call().await.map_err(CliError::from) {
            Err(error) => sleep(attempts.pause_after(&error, began.elapsed()).ok_or(error)?).await,
            answer => return answer,
        }
    }
}

#[derive(Default)]
struct Attempts {
    failed: u32,
    throttled: u32,
}

impl Attempts {
    /// Returns the pause before the next attempt, if there is to be one. A node throttles a backup while its own
    /// bucket fails, so that gets the same patience as the backup's bucket.
    fn pause_after(&mut self, error: &CliError, waited: Duration) -> Option<Duration> {
        let pause = RETRY.delay(self.failed + self.throttled);
        if !matches!(error, CliError::Call(CallError::Service { code, .. }) if code == ErrorCode::THROTTLING.0) {
            self.failed += 1;
            return (error.is_transient() && self.failed < MAX_ATTEMPTS).then_some(pause);
        }
        let left = JOB_PATIENCE.checked_sub(waited)?;
        self.throttled += 1;
        if self.throttled.is_multiple_of(MAX_ATTEMPTS) {
            tracing::warn!(%error, seconds_left = left.as_secs(), "waiting for the node");
        }
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_throttling_is_waited_out_for_minutes() {
        for (code, seconds) in [(ErrorCode::THROTTLING, 607), (ErrorCode::SERVER, 15), (ErrorCode::ACCESS_DENIED, 0)] {
            let error =
                CliError::Call(CallError::Service { code: code.0.into(), message: String::new(), request_id: None });
            let (mut attempts, mut waited) = (Attempts::default(), Duration::ZERO);
            while let Some(pause) = attempts.pause_after(&error, waited) {
                waited += pause;
            }
            assert_eq!(waited.as_secs(), seconds, "{error}");
        }
    }
}
