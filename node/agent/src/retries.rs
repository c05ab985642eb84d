//! Decides how long an agent keeps asking the nodes.

use std::time::Duration;

use flotilla_runtime::Backoff;
use tokio::time::{Instant, sleep};

use crate::AskError;

const PAUSES: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(3) };
/// Maximum number of times in a row that nodes fail. Each may have cost a new attempt at the upstream.
const MAX_FAILURES: u32 = 3;

pub(crate) struct Retries {
    /// Number of requests that have gone wrong, so that the next one reaches another node.
    pub attempt: usize,
    patience: Duration,
    /// When the requests began to bring nothing, how many have, and how many of those a node has failed.
    streak: Option<(Instant, u32, u32)>,
}

impl Retries {
    /// For a fill, whose clients can still go on with a plain download.
    pub(crate) fn brief() -> Self {
        Self { attempt: 0, patience: Duration::from_secs(15), streak: None }
    }

    /// For that plain download. A node waits as long for a silent upstream.
    pub(crate) fn lasting() -> Self {
        Self { patience: Duration::from_secs(300), ..Self::brief() }
    }

    /// Pauses after a request unless it `was_useful`.
    ///
    /// # Errors
    /// Returns the request's error if no further one should follow.
    pub(crate) async fn after(&mut self, outcome: Result<(), AskError>, was_useful: bool) -> Result<(), AskError> {
        self.attempt += usize::from(outcome.is_err());
        if was_useful {
            self.streak = None;
            return Ok(());
        }
        let (since, requests, failures) = self.streak.get_or_insert((Instant::now(), 0, 0));
        match outcome {
            Ok(()) => (*since, *requests) = (Instant::now(), 0),
            Err(AskError::Unanswered(_)) if since.elapsed() < self.patience => *requests += 1,
            Err(AskError::Failed(_)) if *failures < MAX_FAILURES => {
                (*requests, *failures) = (*requests + 1, *failures + 1);
            }
            Err(error) => return Err(error),
        }
        sleep(PAUSES.delay(requests.saturating_sub(1))).await;
        Ok(())
    }
}
