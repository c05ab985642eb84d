//! Notices a disk that hangs, a failed store and a damaged snapshot. Restarts a node that a disk error has halted.
//!
//! After a failed write, the log and the state must be opened anew, which only a restart does. The restart waits until
//! the disk takes writes again: a node could not start on a full disk, while a halted one still serves pulls.

use std::{
    convert::Infallible,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_base::{
    ByteLen, causes,
    store::{Batch, Store},
};
use flotilla_runtime::{Blocking, Disk};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    RestartReason,
    halt::Halt,
    log_store::LogStore,
    promotion::fence::Fence,
    state_machine::{StateMachineInner, marker_files::Marker},
};

/// A disk counts as hung while an operation on it has taken longer than this.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The pause before each test of the disk. It also limits how often a node restarts.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The pause between two checks of whether a damaged state can be rebuilt. Each reads the whole snapshot.
const REBUILD_INTERVAL: Duration = Duration::from_secs(60);
/// How often the store is asked whether a read, a flush or a compaction has made it fail.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time from the start to the first check of the snapshot, and the least between two. Each reads the whole file.
const MIN_SNAPSHOT_PAUSE: Duration = Duration::from_secs(60);
/// The further time until the next check, unless a transfer of the snapshot fails.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Number of bytes that the disk must take, so that a start has room for its own writes.
const PROBE_BYTES: usize = 4 << 20;
/// How long a disk that is not merely full may fail before the node restarts anyway. That start fails and ends the
/// process, which lets a supervisor mount the volume again.
const GIVE_UP_AFTER: Duration = Duration::from_secs(300);

/// Runs the disk operation `work`, and reports the node as unhealthy for as long as it takes too long.
pub(crate) async fn watched<T: Send + 'static>(
    blocking: Blocking,
    halt: &Halt,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let mut work = std::pin::pin!(blocking.run(work));
    if let Ok(done) = timeout(HUNG_AFTER, &mut work).await {
        return done;
    }
    tracing::error!(waited = ?HUNG_AFTER, "the disk of the log or the state does not respond: this node is not ready");
    let _hung = halt.hang();
    let done = work.await;
    tracing::warn!("the disk of the log or the state responds again");
    done
}

pub(crate) struct DiskRecovery {
    pub disk: Arc<dyn Disk>,
    pub blocking: Blocking,
    /// The folders of the log, the state and the snapshots, which may be on different disks.
    pub dirs: [PathBuf; 3],
    pub state: Weak<StateMachineInner>,
    pub log: LogStore,
    pub snapshot_failed: Arc<Notify>,
    pub halt: Halt,
    pub fence: Fence,
}

impl DiskRecovery {
    /// Runs until the node stops or a restart is requested.
    pub(crate) async fn run(self, mut stopping: watch::Receiver<bool>) {
        tokio::select! {
            _ = stopping.wait_for(|stopping| *stopping) => {}
            () = self.restart_after_disk_error() => {}
        }
    }

    /// Halts consensus when the store has failed, which an idle node would otherwise learn only from its next change.
    async fn watch_store(&self) -> Infallible {
        loop {
            sleep(STORE_CHECK_INTERVAL).await;
            let Some(state) = self.state.upgrade() else { continue };
            let check = move || {
                // A failed store refuses even an empty batch.
                let written = state.applied().generation.write(Batch::default());
                if let Err(error) = written {
                    state.markers.mark_if_damaged(&error);
                    state.halt.set(&error);
                }
            };
            self.blocking.run(check).await;
        }
    }

    /// Has a damaged snapshot replaced while the state is whole. The file stays until the new one is complete.
    async fn watch_snapshot(&self) -> Infallible {
        let _ = timeout(MIN_SNAPSHOT_PAUSE, self.snapshot_failed.notified()).await;
        loop {
            if let Some(state) = self.state.upgrade()
                && let Err(error) = self.blocking.run(move || state.snapshots.check()).await
            {
                tracing::error!(error = causes(&error), "the snapshot is unusable: writing a new one from the state");
                self.log.request_compaction();
            }
            sleep(MIN_SNAPSHOT_PAUSE).await;
            let _ = timeout(SNAPSHOT_CHECK_INTERVAL, self.snapshot_failed.notified()).await;
        }
    }

    /// Waits for as long as a damaged state could not be rebuilt, because the next start would fail.
    async fn until_state_can_be_opened(&self) {
        while let Some(state) = self.state.upgrade() {
            let find = move || state.markers.is_set(Marker::Damaged).ok()?.then(|| obstacle_to_rebuilding(&state))?;
            let Some(obstacle) = self.blocking.run(find).await else { return };
            tracing::error!("this node cannot rebuild its damaged state, and only serves what it has: {obstacle}");
            sleep(REBUILD_INTERVAL).await;
        }
    }

    async fn restart_after_disk_error(&self) {
        tokio::select! {
            () = self.halt.wait() => {}
            never = self.watch_store() => match never {},
            never = self.watch_snapshot() => match never {},
        }
        if !self.halt.is_disk_error() {
            return;
        }
        tracing::warn!("this node restarts as soon as its disk takes writes again");
        self.until_state_can_be_opened().await;
        let halted = Instant::now();
        loop {
            sleep(PROBE_INTERVAL).await;
            let (disk, dirs) = (self.disk.clone(), self.dirs.clone());
            let probed = self.blocking.run(move || dirs.iter().try_for_each(|dir| probe(&*disk, dir))).await;
            match probed.map_err(|error| error.kind()) {
                Err(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {}
                Err(_) if halted.elapsed() < GIVE_UP_AFTER => {}
                _ => return self.fence.request_restart(RestartReason::DiskError),
            }
        }
    }
}

fn probe(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = dir.join("probe");
    // A failed probe, or a crash during one, may have left the file.
    let _ = disk.remove(&path);
    let file = disk.create(&path)?;
    let written = file.write_at(0, &vec![1; PROBE_BYTES]).and_then(|()| file.sync());
    written.and(disk.remove(&path))
}

/// Returns why a start could not rebuild the state now. Does blocking I/O.
pub(crate) fn obstacle_to_rebuilding(state: &StateMachineInner) -> Option<String> {
    let needed = ByteLen(3 * state.applied().generation.size().0);
    if state.disk.usage(state.pointer.parent()?).is_ok_and(|usage| usage.free_bytes < needed.0) {
        return Some(format!("the disk needs {needed} of free space"));
    }
    state.snapshots.check().err().map(|error| causes(&error))
}
