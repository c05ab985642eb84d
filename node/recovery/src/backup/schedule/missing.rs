//! Repeats an incomplete backup once the blobs that it lacks can be read. Each backup pushes an older one out, so a
//! lasting loss causes no repetition, and a repetition causes no further one.

use std::{convert::Infallible, future::pending};

use flotilla_cli::Client;
use flotilla_oci::Digest;
use flotilla_registry::document::BackupHistory;
use flotilla_runtime::{read_file, write_file};
use tokio::time::sleep;

use super::{RETRY, ScheduleParts};
use crate::backup::{BackupError, download::Download};

/// A rolling restart may both cause an incomplete backup and restart its maker, so the blobs are saved in this file.
const FILE: &str = "backup-gaps.json";
const MAX_FILE_BYTES: u64 = 64 << 10;

pub(super) struct Missing<'a> {
    parts: &'a ScheduleParts,
    /// The blobs that the last backup's report lists as missing.
    blobs: Vec<Digest>,
    /// Number of the first `blobs` that could be read since.
    readable: usize,
}

impl<'a> Missing<'a> {
    pub(super) async fn load(parts: &'a ScheduleParts) -> Self {
        let (disk, path) = (parts.host.disk.clone(), parts.data.join(FILE));
        let saved = parts.host.blocking.run(move || read_file(&*disk, &path, MAX_FILE_BYTES)).await;
        let blobs = saved.ok().flatten().and_then(|content| serde_json::from_slice(&content).ok());
        Self { parts, blobs: blobs.unwrap_or_default(), readable: 0 }
    }

    fn are_back(&self) -> bool {
        !self.blobs.is_empty() && self.readable == self.blobs.len()
    }

    /// Takes the missing blobs of a new backup.
    pub(super) async fn replace(&mut self, listed: &[String]) {
        let listed = if self.are_back() { &[] } else { listed };
        let blobs = Vec::from_iter(listed.iter().filter_map(|digest| digest.parse().ok()));
        self.readable = 0;
        if std::mem::replace(&mut self.blobs, blobs.clone()) != blobs {
            let (disk, path) = (self.parts.host.disk.clone(), self.parts.data.join(FILE));
            let save = move || write_file(&*disk, &path, &serde_json::to_vec(&blobs)?);
            if let Err(error) = self.parts.host.blocking.run(save).await {
                tracing::warn!(%error, "failed to save the list of blobs that a backup lacks");
            }
        }
    }

    /// Makes the next backup due once all the blobs can be read. Cancel safe.
    pub(super) async fn repeat_when_readable(&mut self) -> Infallible {
        let (parts, node, mut pause) = (self.parts, self.parts.client(), RETRY.first);
        while self.readable < self.blobs.len() {
            sleep(pause).await;
            pause = RETRY.next(pause);
            while let Some(digest) = self.blobs.get(self.readable)
                && is_readable(&node, digest).await.unwrap_or(false)
            {
                self.readable += 1;
            }
        }
        let hasten = |history: &mut BackupHistory, now| {
            let has_failed = history.last_failure.is_some();
            if let Some(schedule) = history.schedule.as_mut().filter(|it| it.node == parts.node && has_failed) {
                schedule.next_at = schedule.next_at.min(now);
            }
        };
        while self.are_back() && parts.backups.change_history(hasten).await.is_err() {
            sleep(RETRY.first).await;
        }
        pending().await
    }
}

async fn is_readable(node: &Client, digest: &Digest) -> Result<bool, BackupError> {
    let (mut download, mut part) = (Download::new(node, digest), Vec::new());
    loop {
        if let Some(outcome) = download.read_part(&mut part).await? {
            return Ok(outcome.is_copied());
        }
    }
}
