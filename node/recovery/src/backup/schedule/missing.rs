//! Repeats an incomplete backup as soon as that would add a blob. Each backup pushes an older one out, so a lasting
//! loss must cause no repetitions.

use std::{convert::Infallible, future::pending};

use flotilla_cli::Client;
use flotilla_oci::Digest;
use flotilla_registry::document::BackupHistory;
use tokio::time::sleep;

use super::{RETRY, ScheduleParts};
use crate::backup::{BackupError, download::Download};

/// Some of the blobs that the last backup lacks.
#[derive(Default)]
pub(super) struct Missing {
    blobs: Vec<Digest>,
    /// The one that could be read since.
    found: Option<Digest>,
}

impl Missing {
    /// Takes the blobs of a new backup. If that has missed a readable blob, another repetition would not help either.
    pub(super) fn replace(&mut self, blobs: &[String]) {
        self.blobs = blobs.iter().filter_map(|digest| digest.parse().ok()).collect();
        if self.found.take().is_some_and(|found| self.blobs.contains(&found)) {
            self.blobs.clear();
        }
    }

    /// Makes the next backup due once one of the blobs can be read. Cancel safe.
    pub(super) async fn repeat_when_readable(&mut self, parts: &ScheduleParts) -> Infallible {
        let (node, mut pause) = (parts.client(), RETRY.first);
        let hasten = |history: &mut BackupHistory, now| {
            if let Some(schedule) = history.schedule.as_mut().filter(|schedule| schedule.node == parts.node) {
                schedule.next_at = schedule.next_at.min(now);
            }
        };
        while !self.blobs.is_empty() && self.found.is_none() {
            sleep(pause).await;
            pause = RETRY.next(pause);
            for digest in &self.blobs {
                if is_readable(&node, digest).await.unwrap_or(false) {
                    self.found = Some(*digest);
                    break;
                }
            }
        }
        while self.found.is_some() && parts.backups.change_history(hasten).await.is_err() {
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
