//! Changes the cluster's [`BackupHistory`]: grants the turn to make a backup, and records results.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_consensus::ProposeError;
use flotilla_registry::{
    Refusal,
    access::PrincipalArn,
    document::{BackupHistory, BackupTurn, DocumentId, GoodBackup},
};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::Op;

use super::{Backups, scheduled::is_in_subfolder};

/// Maximum attempts to change the history while other nodes change it too.
const MAX_ATTEMPTS: usize = 5;
/// Maximum number of clusters in [`BackupHistory::lineage`].
const MAX_LINEAGE: usize = 32;

impl Backups {
    /// Takes or extends the turn `id` for `length`, and returns whether it is held. With `extends`, it is held only if
    /// no other backup has had a turn since, even if its time has passed.
    ///
    /// # Errors
    /// As [`Backups::change_history`].
    pub async fn hold_turn(
        &self,
        _: Permit<'_>,
        id: u64,
        length: Duration,
        extends: bool,
    ) -> Result<bool, ServiceError> {
        self.change_history(|history, now| {
            let own = history.turn.as_ref().filter(|turn| turn.id == id);
            if own.is_none() && (extends || history.live_turn(now).is_some()) {
                return false;
            }
            // A change waits for all nodes, so a fresh turn is left as it is.
            if own.is_none_or(|turn| turn.until.since(now) < length * 3 / 4) {
                history.turn = Some(BackupTurn { id, node: self.node, until: now.plus(length) });
            }
            true
        })
        .await
    }

    /// Ends the turn `turn_id` if it is the current one, and records `good`.
    ///
    /// # Errors
    /// As [`Backups::change_history`].
    pub async fn finish(
        &self,
        _: Permit<'_>,
        turn_id: Option<u64>,
        good: Option<GoodBackup>,
    ) -> Result<(), ServiceError> {
        self.change_history(|history, now| {
            history.turn.take_if(|turn| Some(turn.id) == turn_id);
            if let Some(good) = good.clone() {
                // A backup to another place says nothing about the schedule's.
                let is_elsewhere = history.schedule.as_ref().is_some_and(|it| !is_in_subfolder(&good, it));
                let failure = history.last_failure.clone().filter(|_| is_elsewhere);
                history.record_good(good, now);
                history.last_failure = history.last_failure.take().or(failure);
            }
        })
        .await
    }

    /// Applies `edit` to the cluster's current history, with this node's time, and stores the result if it differs.
    ///
    /// # Errors
    /// Fails without a majority, and while the cluster's level has no history. The change may still take effect.
    pub async fn change_history<T>(
        &self,
        edit: impl Fn(&mut BackupHistory, Timestamp) -> T,
    ) -> Result<T, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            self.consensus.read_barrier().await.map_err(ProposeError::from)?;
            let view = self.view.load();
            if !view.meta.knows_buckets() {
                return Err(Refusal::TooEarly.into());
            }
            let stored = view.documents.only::<BackupHistory>().cloned().unwrap_or_default();
            let mut history = stored.clone();
            let answer = edit(&mut history, self.host.clock.now());
            if history == stored {
                return Ok(answer);
            }
            if history.lineage.last() != view.meta.cluster.as_ref() {
                history.lineage.extend(view.meta.cluster);
                history.lineage.drain(..history.lineage.len().saturating_sub(MAX_LINEAGE));
            }
            let record = view.documents.record(&DocumentId::of::<BackupHistory>(""));
            let expect_revision = record.map_or(0, |record| record.revision);
            let op = Op::PutDocument { expect_revision, document: Box::new(history.into()) };
            match self.consensus.propose(&PrincipalArn::system(), None, op).await {
                Ok(_) => return Ok(answer),
                Err(ProposeError::Refused(Refusal::Moved | Refusal::DocumentExists(_))) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(ServiceError::Unavailable { retry_after: Duration::from_secs(1) })
    }
}
