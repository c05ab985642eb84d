use std::{io, path::PathBuf, sync::Arc};

use flotilla_base::ByteLen;
use flotilla_runtime::{Host, RotatingLog, RotationLimits};
use parking_lot::Mutex;

/// The size limits of the dead letter files, enough for a few tens of thousands of events.
const LIMITS: RotationLimits = RotationLimits { file: ByteLen::mib(2), total: ByteLen::mib(16) };

/// The file of events that could not be delivered in time, one per line. It is written on the node that is the leader
/// at that moment.
pub(super) struct DeadLetters {
    host: Host,
    path: PathBuf,
    /// The file, opened on the first write.
    lines: Arc<Mutex<Option<RotatingLog>>>,
}

impl DeadLetters {
    pub(super) fn new(host: &Host, path: PathBuf) -> Self {
        Self { host: host.clone(), path, lines: Arc::default() }
    }

    /// Appends `letter`, which must be a complete line, and syncs it to disk.
    pub(super) async fn write(&self, letter: String) -> io::Result<()> {
        let (disk, path, lines) = (self.host.disk.clone(), self.path.clone(), self.lines.clone());
        let write = move || {
            let mut lines = lines.lock();
            let lines = match &mut *lines {
                Some(lines) => lines,
                none => none.insert(RotatingLog::open(disk, &path, LIMITS)?),
            };
            lines.append(letter.as_bytes())?;
            lines.sync()
        };
        self.host.blocking.run(write).await
    }
}
