//! Repeats a command that reads a record and stores it again, if another caller has changed the record in between.

use flotilla_aws::ErrorCode;

use crate::{error::CliError, session::Report};

/// Each conflict means that another caller has succeeded, so this many can change a record at once.
const MAX_ATTEMPTS: usize = 32;

pub(super) async fn repeat_on_conflict<F>(change: impl Fn() -> F) -> Result<Report, CliError>
where
    F: Future<Output = Result<Report, CliError>>,
{
    for _ in 1..MAX_ATTEMPTS {
        match change().await {
            Err(error) if error.service_code() == Some(ErrorCode::OUTDATED_VERSION.0) => {}
            outcome => return outcome,
        }
    }
    change().await
}
