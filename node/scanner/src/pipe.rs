//! A named pipe in the place of a layer's file. Trivy can read it once.
//!
//! Trivy reads 4 KiB at a time, and each read would wake a writer that waits for room. So the writer sleeps instead,
//! for about as long as Trivy needs to empty half of the pipe.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_runtime::{Blocking, ByteStream};
use rustix::{
    fs::{CWD, Mode, mkfifoat},
    pipe::fcntl_setpipe_size,
};

/// The largest pipe that Linux gives an ordinary user by default.
const CAPACITY_BYTES: usize = 1 << 20;

const MIN_PAUSE: Duration = Duration::from_micros(250);
const MAX_PAUSE: Duration = Duration::from_millis(8);

/// tokio's timer is too coarse for a shorter pause.
const MIN_TIMER_PAUSE: Duration = Duration::from_millis(2);

pub struct Pipe {
    path: PathBuf,
    file: File,
    blocking: Blocking,
}

impl Pipe {
    /// Minimum size of a layer. It exceeds the capacity, so that the node is still writing when Trivy opens the pipe.
    pub const MIN_LEN: ByteLen = ByteLen::mib(2);

    pub(crate) fn create(path: PathBuf, blocking: Blocking) -> io::Result<Self> {
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR)?;
        // Opening only for writing would fail until Trivy has opened the other end.
        let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(&path)?;
        fcntl_setpipe_size(&file, CAPACITY_BYTES)?;
        Ok(Self { path, file, blocking })
    }

    /// Writes `content` as Trivy reads it. Never ends if Trivy stops reading.
    ///
    /// # Errors
    /// Fails if `content` breaks off. Trivy's result must then be discarded.
    pub async fn feed(mut self, mut content: ByteStream) -> io::Result<()> {
        let (mut pause, mut written) = (MIN_PAUSE, 0);
        while let Some(chunk) = content.chunk().await.transpose().map_err(io::Error::other)? {
            let mut rest = &chunk[..];
            loop {
                let len = match self.file.write(rest) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
                    len => len?,
                };
                (rest, written) = (&rest[len..], written + len);
                if rest.is_empty() {
                    break;
                }
                (pause, written) = (next_pause(pause, written), 0);
                match pause < MIN_TIMER_PAUSE {
                    true => self.blocking.run(move || std::thread::sleep(pause)).await,
                    false => tokio::time::sleep(pause).await,
                }
            }
        }
        // Make a second attempt to open the pipe fail instead of hang.
        fs::remove_file(self.path)
    }
}

/// Returns the next pause, given that the pipe had room for `written` bytes after the last one.
fn next_pause(last: Duration, written: usize) -> Duration {
    match written * 4 / CAPACITY_BYTES {
        0 => MAX_PAUSE.min(last * 2),
        1 | 2 => last,
        _ => MIN_PAUSE.max(last / 4),
    }
}
