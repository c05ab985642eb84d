use std::{io, process::ExitStatus};

use flotilla_base::ByteLen;

/// Why a scan, or the installation of a database, failed. The messages are shown to the callers of the API.
#[derive(Debug, thiserror::Error)]
pub enum ScanError {
    #[error("Trivy did not finish within {0} s (scanning.timeout_seconds)")]
    TimedOut(u64),
    #[error("Trivy needed more than {0} of memory (scanning.max_memory)")]
    Memory(ByteLen),
    #[error("more than {0} of disk space was needed (scanning.max_disk)")]
    Disk(ByteLen),
    #[error("the node's disk has too little free space")]
    DiskFull,
    /// Trivy failed. The text has its exit status and its own message.
    #[error("Trivy failed ({0})")]
    Failed(String),
    /// A signal from outside has ended Trivy, as the kernel's does when the machine lacks memory.
    #[error("something else has killed Trivy ({0})")]
    Killed(ExitStatus),
    #[error("it is too old, because it opens its database for writing; install Trivy 0.69 or later")]
    TooOld,
    #[error("the image has JARs, and there is no Java index")]
    NoJavaIndex,
    #[error("Trivy's output cannot be used: {0}")]
    Output(String),
    #[error("the database is not usable: {0}")]
    Database(String),
    #[error("the node failed to run Trivy or to use its files: {0}")]
    Io(#[from] io::Error),
}

impl ScanError {
    /// Returns whether the node is at fault, so that the same input may succeed later.
    pub fn is_local(&self) -> bool {
        matches!(self, Self::DiskFull | Self::Killed(_) | Self::Io(_))
    }
}
