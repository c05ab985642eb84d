use std::{fs, io};

/// The resident memory of a process in bytes, read from `/proc/PID/status`.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// Heap and stacks. The memory limits in tests apply to this value.
    pub anonymous: u64,
    /// Mapped files. The kernel can reclaim these pages at any time.
    pub file: u64,
}

impl Memory {
    /// Reads the memory of any process.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn of(pid: u32) -> io::Result<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kib = |key: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(key))?;
            line.trim().trim_end_matches(" kB").parse::<u64>().ok()
        };
        match (kib("RssAnon:"), kib("RssFile:")) {
            (Some(anonymous), Some(file)) => Ok(Self { anonymous: anonymous << 10, file: file << 10 }),
            // A zombie process has no memory lines.
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }
}
