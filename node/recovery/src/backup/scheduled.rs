//! `flotilla backup create` and `flotilla backup list`, which ask any node about the backups of the schedule.

use std::time::Duration;

use flotilla_aws::{
    ErrorCode,
    flotilla::{BackupScheduleState, ListBackups, ListBackupsInput, ListBackupsOutput, StartBackup, StartBackupInput},
};
use flotilla_base::{ByteLen, Timestamp};
use flotilla_cli::{CliError, Client, facts, table};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{BackupError, Report};
use crate::retry::call_with_retry;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long a backup may wait for its node. Another node has taken over by then, if there is one.
const MAX_WAIT_FOR_START: Duration = Duration::from_secs(35 * 60);
/// Maximum number of other backups that may get ahead of a waiting one.
const MAX_RETRIES: usize = 20;
const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Started {
    schedule: BackupScheduleState,
    /// Whether the backup is good. It is absent unless the command has waited.
    #[serde(skip_serializing_if = "Option::is_none")]
    is_good: Option<bool>,
}

pub(super) async fn list(node: &Client) -> Result<ListBackupsOutput, BackupError> {
    node.call::<ListBackups>(&ListBackupsInput::default()).await.map_err(|error| explain(error.into()))
}

pub(super) async fn start(node: &Client, waits: bool) -> Result<Started, BackupError> {
    let mut retries = 0..MAX_RETRIES;
    let asked = loop {
        let may_retry = waits && wait_until(node, |schedule| !schedule.is_running).await?.is_some();
        match node.call::<StartBackup>(&StartBackupInput {}).await {
            // Another backup has begun since the check.
            Err(error) if may_retry && error.code() == Some("ConflictException") && retries.next().is_some() => {}
            answer => break answer.map_err(|error| explain(error.into()))?.schedule,
        }
    };
    if !waits {
        return Ok(Started { schedule: asked, is_good: None });
    }
    // The end of a backup sets the time of the next one. So does a new destination, whose backup is then due.
    let has_ended = |now: &BackupScheduleState| {
        let has_result = (now.last_good_at, now.failed_at) != (asked.last_good_at, asked.failed_at);
        now.next_at.to_bits() != asked.next_at.to_bits() && (has_result || !now.is_due)
    };
    let schedule = wait_until(node, has_ended).await?.ok_or_else(|| failure("the schedule has ended meanwhile"))?;
    let is_good = schedule.failure.is_none() && schedule.last_good_at != asked.last_good_at;
    Ok(Started { schedule, is_good: Some(is_good) })
}

/// Returns the schedule once it `is_ready`, or `None` if there is none.
async fn wait_until(
    node: &Client,
    is_ready: impl Fn(&BackupScheduleState) -> bool,
) -> Result<Option<BackupScheduleState>, BackupError> {
    let (input, began) = (ListBackupsInput { only_schedule: true }, Instant::now());
    let mut running_at = began;
    while began.elapsed() < MAX_WAIT && running_at.elapsed() < MAX_WAIT_FOR_START {
        match call_with_retry::<ListBackups>(node, &input).await.map_err(explain)?.schedule {
            Some(schedule) if is_ready(&schedule) => return Ok(Some(schedule)),
            Some(schedule) if schedule.is_running => running_at = Instant::now(),
            Some(_) => {}
            None => return Ok(None),
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(failure("the backup has not ended in time: `flotilla backup list` shows its state"))
}

fn failure(text: &str) -> BackupError {
    CliError::Outcome(text.to_owned()).into()
}

fn explain(error: CliError) -> BackupError {
    match &error {
        CliError::Call(call) if call.code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => failure(
            "this node runs an older release: make a backup with --to, and list them with `flotilla backup verify`",
        ),
        _ => error.into(),
    }
}

fn time(seconds: f64) -> String {
    Timestamp(seconds as u64 * 1000).to_rfc3339()
}

impl Report for Started {
    fn text(&self) -> String {
        let BackupScheduleState { node_name, destination, .. } = &self.schedule;
        match self.is_good {
            None => {
                format!("asked {node_name} for a backup to {destination}; `flotilla backup list` shows its state\n")
            }
            Some(true) => format!("{node_name} has made a backup to {destination}\n"),
            Some(false) => String::new(),
        }
    }

    fn problem(&self) -> Option<String> {
        let why = self.schedule.failure.as_deref().unwrap_or("it lacks blobs that were deleted meanwhile");
        (self.is_good == Some(false)).then(|| format!("the backup failed: {why}"))
    }
}

impl Report for ListBackupsOutput {
    fn text(&self) -> String {
        let Some(schedule) = &self.schedule else {
            return "no node has backup.to; `flotilla backup verify DIR|URL` lists the backups in any place\n".into();
        };
        let next = match (schedule.is_running, schedule.is_due) {
            (true, _) => "running".to_owned(),
            (_, true) => format!("waiting for {}", schedule.node_name),
            _ => time(schedule.next_at),
        };
        let is_cut = self.backup_count > self.backups.len() as u64;
        let head = facts([
            ("destination", Some(schedule.destination.clone())),
            ("made by", Some(schedule.node_name.clone())),
            ("next backup", Some(next)),
            ("last failure", schedule.failure.clone()),
            ("listed", is_cut.then(|| format!("the newest {} of {}", self.backups.len(), self.backup_count))),
        ]);
        if self.listing_failure.is_some() {
            return head;
        }
        let rows = self.backups.iter().map(|backup| {
            [
                backup.entry.clone(),
                time(backup.taken_at),
                if backup.is_good { "good" } else { "incomplete" }.to_owned(),
                if backup.has_keys { "yes" } else { "no" }.to_owned(),
                ByteLen(backup.state_in_bytes).to_string(),
            ]
        });
        format!("{head}\n{}", table(["ENTRY", "TAKEN", "WHEN MADE", "KEYS", "METADATA"], rows))
    }

    fn problem(&self) -> Option<String> {
        self.listing_failure.clone()
    }
}
