//! Notices a log disk that hangs, and restarts a node that a disk error has halted.
//!
//! After a failed write, the log and the state must be opened anew, which only a restart does. The restart waits until
//! the disk takes writes again: a node could not start on a full disk, while a halted one still serves pulls.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_base::{ByteLen, store::Store};
use flotilla_runtime::{Blocking, Disk};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    RestartReason, SnapshotError,
    halt::Halt,
    promotion::fence::Fence,
    snapshot,
    state_machine::{StateMachineInner, marker_files::Marker},
};

/// A disk counts as hung while an operation on it has taken longer than this.
const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The pause before each test of the disk. It also limits how often a node restarts.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The pause between two checks of whether a damaged state can be rebuilt. Each reads the whole snapshot.
const REBUILD_INTERVAL: Duration = Duration::from_secs(60);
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
    tracing::error!(waited = ?HUNG_AFTER, "the disk of the log does not respond: this node is not ready until it does");
    let _hung = halt.hang();
    let done = work.await;
    tracing::warn!("the disk of the log responds again");
    done
}

pub(crate) struct DiskRecovery {
    pub disk: Arc<dyn Disk>,
    pub blocking: Blocking,
    /// The folders of the log, the state and the snapshots, which may be on different disks.
    pub dirs: [PathBuf; 3],
    pub state: Weak<StateMachineInner>,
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

    /// Waits for as long as a damaged state could not be rebuilt, because the next start would fail.
    async fn until_state_can_be_opened(&self) {
        while let Some(state) = self.state.upgrade() {
            let Some(obstacle) = self.blocking.run(move || obstacle_to_rebuilding(&state)).await else { return };
            tracing::error!("this node cannot rebuild its damaged state, and only serves what it has: {obstacle}");
            sleep(REBUILD_INTERVAL).await;
        }
    }

    async fn restart_after_disk_error(&self) {
        self.halt.wait().await;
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

fn obstacle_to_rebuilding(state: &StateMachineInner) -> Option<String> {
    state.markers.is_set(Marker::Damaged).ok().filter(|is_damaged| *is_damaged)?;
    let needed = ByteLen(3 * state.applied().generation.size().0);
    if state.disk.usage(state.pointer.parent()?).ok()?.free_bytes < needed.0 {
        return Some(format!("the disk needs {needed} of free space"));
    }
    let (_, file) = state.snapshots.current().ok()??;
    snapshot::verify(&*file.0).err().filter(SnapshotError::is_damage).map(|error| error.to_string())
}
