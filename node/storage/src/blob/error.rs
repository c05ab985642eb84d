use std::{io, path::PathBuf, sync::Arc};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use rustix::io::Errno;

/// An error from reading or writing a blob. It is cheap to clone, because every reader of a failed partial blob
/// receives it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// The written bytes do not match the expected digest. The blob was not published.
    #[error("bytes do not match {digest}")]
    Mismatch { digest: Digest },
    /// `publish` was called before all bytes were written. The partial file is kept.
    #[error("only {have} of {len} written for {digest}")]
    Incomplete { digest: Digest, have: ByteLen, len: ByteLen },
    /// The writer received more bytes than the announced length. The partial file is deleted.
    #[error("received more than the announced {len} for {digest}")]
    TooLong { digest: Digest, len: ByteLen },
    /// The blob would exceed the configured size limit, cut into the reserved free space, or not fit on the file
    /// system.
    #[error("no room for {digest}")]
    Full { digest: Digest },
    /// Another writer in this process is writing the blob, or the blob is about to be deleted.
    #[error("{digest} is being written")]
    Busy { digest: Digest },
    /// The blob is already complete, so there is nothing to write.
    #[error("{digest} is already stored")]
    AlreadyComplete { digest: Digest },
    /// The blob cannot be removed while it is being read.
    #[error("{digest} is being read")]
    Pinned { digest: Digest },
    /// The blob cannot be removed yet, because a reference to it may be about to be recorded.
    #[error("{digest} is still in its grace period")]
    Recent { digest: Digest },
    /// The writer stopped before the blob was complete. The bytes written so far are kept for the next writer.
    #[error("the writer of {digest} stopped before finishing")]
    Abandoned { digest: Digest },
    /// A piece did not match its BLAKE3 hash. The blob was quarantined and is treated as absent.
    #[error("{digest} is damaged and was quarantined")]
    Quarantined { digest: Digest },
    /// The blob is encrypted, and none of its keys is available. It is not damaged.
    #[error("no key that opens {digest} is available")]
    Locked { digest: Digest },
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: Arc<io::Error> },
}

/// Returns whether `error` means that the data is lost, rather than temporarily unavailable. This includes the errors
/// that checksumming file systems report for corrupt data.
pub(super) fn is_damage(error: &io::Error) -> bool {
    let lost = [Errno::IO, Errno::BADMSG, Errno::UCLEAN];
    error.kind() == io::ErrorKind::InvalidData || Errno::from_io_error(error).is_some_and(|errno| lost.contains(&errno))
}

impl StorageError {
    pub(super) fn is_disk_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}
