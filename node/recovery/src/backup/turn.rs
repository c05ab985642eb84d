//! The cluster's grant to make one backup at a time. It replaces a lock in the bucket, because some servers ignore
//! conditional writes.
//!
//! Safety rests on [`Turn::confirm`] and not on clocks. The length of a turn only decides how soon a holder that has
//! died is replaced.

use std::time::Duration;

use flotilla_aws::flotilla::{HoldBackupTurn, HoldBackupTurnInput, MAX_BACKUP_TURN_SECONDS};
use flotilla_cli::{CallError, CliError, Client, Progress, ProgressUpdate};
use tokio::time::{Instant, sleep};

use super::BackupError;
use crate::retry::call_with_retry;

/// How long a command waits for its turn. That outlasts the turn of a holder that has died.
const MAX_WAIT: Duration = Duration::from_secs(MAX_BACKUP_TURN_SECONDS + 60);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(300);

pub(super) struct Turn<'a> {
    pub(super) node: &'a Client,
    pub(super) id: u64,
    pub(super) length: Duration,
}

impl Turn<'_> {
    /// Waits until the cluster grants the turn. Returns `false` if another backup keeps it for [`MAX_WAIT`].
    ///
    /// # Errors
    /// Fails if the node cannot grant turns: it has no majority, or the cluster runs an earlier release.
    pub(super) async fn take(&self, progress: &mut Progress) -> Result<bool, BackupError> {
        let deadline = Instant::now() + MAX_WAIT;
        while !self.ask(false).await? {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            progress.show(&ProgressUpdate { text: "waiting for another backup to end".into(), ..Default::default() });
            sleep(ASK_AGAIN_AFTER).await;
        }
        Ok(true)
    }

    /// Checks with a majority that no other backup has had a turn since this one began.
    ///
    /// # Errors
    /// Fails if one has, or if that is unknown.
    pub(super) async fn confirm(&self) -> Result<(), BackupError> {
        if self.ask(true).await? { Ok(()) } else { Err(BackupError::LostTurn) }
    }

    /// Runs `work` while extending the turn, and cancels it if the turn is lost.
    pub(super) async fn during<T>(&self, work: impl Future<Output = Result<T, BackupError>>) -> Result<T, BackupError> {
        let until_lost = async {
            loop {
                sleep(self.length / 3).await;
                // Any other failure may pass, and the work confirms the turn before it commits.
                if matches!(self.confirm().await, Err(BackupError::LostTurn)) {
                    return;
                }
            }
        };
        tokio::select! {
            done = work => done,
            () = until_lost => Err(BackupError::LostTurn),
        }
    }

    async fn ask(&self, extends: bool) -> Result<bool, BackupError> {
        let input = HoldBackupTurnInput { turn_id: self.id, seconds: self.length.as_secs(), extends };
        match call_with_retry::<HoldBackupTurn>(self.node, &input).await {
            Ok(answer) => Ok(answer.is_held),
            Err(error @ CliError::Call(CallError::Service { .. })) => Err(BackupError::NoTurn(Box::new(error))),
            Err(error) => Err(error.into()),
        }
    }
}
