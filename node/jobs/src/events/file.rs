//! Writes every event to a local file as a line of JSON. After a restart, writing resumes after the file's last line
//! that is not void, so no event is skipped or duplicated.

use std::{cell::Cell, io, path::PathBuf, time::Duration};

use flotilla_base::store::StoreError;
use flotilla_registry::event::{Envelope, read_id};
use flotilla_runtime::{RotatingLog, RotationLimits};
use flotilla_state::View;
use serde::Deserialize;
use serde_json::Value;

use super::Events;

/// Number of events written at a time.
const PAGE_SIZE: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const BARRIER_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
struct Line {
    id: String,
    time: String,
    detail: Value,
}

impl Events {
    pub(super) async fn write_file(&self, path: PathBuf) {
        let drain = self.host.tasks.drain();
        let mut view = self.view.clone();
        // Holds the open file and the number of the next event to write.
        let mut open: Option<(RotatingLog, u64)> = None;
        let mut error_logged = false;
        while !drain.is_begun() {
            let outcome = match open.take() {
                Some((lines, next)) => self.write_page(lines, next).await,
                None => match drain.unless_begun(self.open_file(path.clone())).await {
                    Some(opened) => opened,
                    None => return,
                },
            };
            let is_broken = outcome.is_err();
            match outcome {
                Ok(opened) => open = Some(opened),
                Err(error) if !error_logged => {
                    tracing::error!(path = %path.display(), %error, "failed to write to the event file");
                }
                Err(_) => {}
            }
            error_logged = is_broken;
            let next = open.as_ref().map_or(0, |(_, next)| *next);
            tokio::select! {
                () = drain.begun() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if is_broken => {}
                _ = view.wait_until(|view| view.events.next > next), if !is_broken => {}
            }
        }
        if let Some((lines, _)) = open {
            // A failed sync loses nothing: the next start resumes from the last line that reached the disk.
            let _ = self.host.blocking.run(move || lines.sync()).await;
        }
    }

    async fn open_file(&self, path: PathBuf) -> io::Result<(RotatingLog, u64)> {
        let (disk, view) = (self.host.disk.clone(), self.view.load());
        let limits = RotationLimits { file: self.config.file_bytes, total: self.config.all_files_bytes };
        let open = move || {
            let lines = RotatingLog::open(disk, &path, limits)?;
            let last = lines.last()?.map(|line| shared_number(&line, &view)).transpose().map_err(io::Error::other)?;
            Ok::<_, io::Error>((lines, last))
        };
        let (lines, shared) = match self.host.blocking.run(open).await? {
            (lines, None) => (lines, None),
            (lines, Some(Some(number))) => (lines, Some(number)),
            (lines, Some(None)) => {
                // A new or restarted node may not have the line's event yet, which does not make it void.
                while !self.group.barrier().await {
                    tokio::time::sleep(BARRIER_INTERVAL).await;
                }
                let view = self.view.load();
                self.host.blocking.run(move || last_shared(&lines, &view).map(|shared| (lines, shared))).await?
            }
        };
        // If the file is new or belongs to another cluster, start with the oldest event in the state.
        Ok((lines, shared.map_or(self.view.load().events.first, |number| number.saturating_add(1))))
    }

    async fn write_page(&self, mut lines: RotatingLog, next: u64) -> io::Result<(RotatingLog, u64)> {
        let view = self.view.load();
        let write = move || {
            let page = view.tables().events(next, PAGE_SIZE).map_err(io::Error::other)?;
            let Some((last, _)) = page.last() else { return Ok((lines, next.max(view.events.next), 0)) };
            let (first, last) = (page[0].0, *last);
            let registrar = view.registrar();
            let line = |(number, event)| super::json(&Envelope::of(&registrar, number, &event)) + "\n";
            let text: String = page.into_iter().map(line).collect();
            lines.append(text.as_bytes())?;
            Ok::<_, io::Error>((lines, last.saturating_add(1), first.saturating_sub(next)))
        };
        let (lines, next, missed) = self.host.blocking.run(write).await?;
        if missed > 0 {
            self.metrics.missed(missed);
            tracing::warn!(missed, "events were discarded before they were written to the event file");
        }
        Ok((lines, next))
    }
}

/// Returns the number of the newest event that the file and the state share. The file's later lines are void.
fn last_shared(lines: &RotatingLog, view: &View) -> io::Result<Option<u64>> {
    let (last, mut failure) = (Cell::new(None), None);
    let compare = |line: &[u8]| match shared_number(line, view) {
        Ok(number) => last.set(last.get().max(number)),
        Err(error) => failure = Some(io::Error::other(error)),
    };
    lines.snapshot().for_each_line(|_| last.get().is_none(), compare)?;
    failure.map_or(Ok(last.get()), Err)
}

/// Returns the number of a line's event, unless the state has never had that event.
fn shared_number(line: &[u8], view: &View) -> Result<Option<u64>, StoreError> {
    let Ok(line) = serde_json::from_slice::<Line>(line) else { return Ok(None) };
    let Some((cluster, number)) = read_id(&line.id) else { return Ok(None) };
    if number >= view.events.next {
        return Ok(None);
    }
    let is_own = Some(cluster) == view.meta.cluster;
    let stored = view.tables().events(number, 1)?.pop().filter(|(found, _)| *found == number);
    let is_shared = match stored.map(|(_, event)| Envelope::of(&view.registrar(), number, &event)) {
        // An event that the state has dropped cannot be compared.
        None => is_own,
        Some(envelope) if is_own => envelope.id == line.id && envelope.time == line.time,
        // A restored cluster has the old one's events under new ids.
        Some(envelope) => envelope.time == line.time && serde_json::to_value(envelope.detail).ok() == Some(line.detail),
    };
    Ok(is_shared.then_some(number))
}
