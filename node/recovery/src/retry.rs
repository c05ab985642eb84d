//! Retries API calls to a node, because the node may be busy or restarting.

use std::time::Duration;

use flotilla_aws::Operation;
use flotilla_cli::{CallError, CliError, Client};
use flotilla_runtime::Backoff;

const MAX_ATTEMPTS: u32 = 6;
const RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::MAX };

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
    for retries in 0..MAX_ATTEMPTS - 1 {
        match call().await.map_err(CliError::from) {
            Err(error) if error.is_transient() => tokio::time::sleep(RETRY.delay(retries)).await,
            answer => return answer,
        }
    }
    call().await.map_err(CliError::from)
}
