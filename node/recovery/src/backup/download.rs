//! Downloads a backup's state and blobs from the node, in parts.
//!
//! The node streams a blob, unless it runs an earlier release and sends parts as JSON.

#[cfg(test)]
mod tests;

use std::mem;

use bytes::Bytes;
use flotilla_aws::flotilla::{
    BackupBlobStatus, CreateBackupOutput, ReadBackup, ReadBackupBlob, ReadBackupBlobInput, ReadBackupInput,
};
use flotilla_base::ByteLen;
use flotilla_cli::{Answer, ByteProgress, Client, Progress, ProgressUpdate, ReplyStream};
use flotilla_oci::Digest;
use flotilla_storage::Checksum;

use super::BackupError;
use crate::retry::{call_with_retry, with_retry};

/// Number of bytes in one part of a blob. A download holds two or three at a time.
const PART_BYTES: usize = 1 << 20;

/// The result of downloading one blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FetchOutcome {
    Copied(u64),
    Absent,
    /// The cluster has the blob, but could not deliver it intact.
    Unreadable,
    Gone,
}

impl FetchOutcome {
    pub(super) fn is_copied(self) -> bool {
        matches!(self, Self::Copied(_))
    }
}

/// The download of the state that the node has exported as `new`.
pub(super) struct StateDownload<'a> {
    pub(super) node: &'a Client,
    pub(super) new: &'a CreateBackupOutput,
    pub(super) progress: &'a mut Progress,
}

impl StateDownload<'_> {
    /// Passes each part to `write`, and returns the BLAKE3 hash of all.
    pub(super) async fn run(
        self,
        mut write: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<blake3::Hash, BackupError> {
        let Self { node, new, progress } = self;
        let text = format!("the state, {}", ByteLen(new.size_in_bytes));
        let shown = ByteProgress { label: "the state".into(), total: new.size_in_bytes, ..ByteProgress::default() };
        progress.show_bytes(&shown);
        let mut hasher = blake3::Hasher::new();
        while hasher.count() < new.size_in_bytes {
            let input = ReadBackupInput { backup_id: new.backup_id.clone(), first_byte: hasher.count() };
            let part = call_with_retry::<ReadBackup>(node, &input).await?.part.0;
            if part.is_empty() {
                return Err(BackupError::Truncated);
            }
            write(&part)?;
            let done = hasher.update(&part).count();
            let fraction = Some((done, new.size_in_bytes));
            progress.print(&ProgressUpdate { text: text.clone(), fraction, seconds_left: None });
            progress.show_bytes(&ByteProgress { done, ..shown.clone() });
        }
        Ok(hasher.finalize())
    }
}

/// The download of one blob.
pub(super) struct Download<'a> {
    node: &'a Client,
    digest: &'a Digest,
    sum: Checksum,
    received: u64,
    /// The received bytes that are not in a part yet.
    unread: Bytes,
    next: Next,
}

/// Where the next bytes come from.
enum Next {
    Request,
    Stream(Box<ReplyStream>),
    /// A stream broke, and cannot say why. The next request asks for JSON, which has either the reason or more bytes,
    /// so streams cannot break forever at one offset.
    RequestAfterBreak,
    End(FetchOutcome),
}

impl<'a> Download<'a> {
    pub(super) fn new(node: &'a Client, digest: &'a Digest) -> Self {
        Self { node, digest, sum: Checksum::of(digest), received: 0, unread: Bytes::new(), next: Next::Request }
    }

    /// Asks the node for the blob's length, which is 0 if it lacks the blob.
    pub(super) async fn ask_len(&self) -> Result<u64, BackupError> {
        let input = ReadBackupBlobInput { layer_digest: self.digest.to_string(), encrypts: true, ..Default::default() };
        Ok(call_with_retry::<ReadBackupBlob>(self.node, &input).await?.size_in_bytes)
    }

    /// Replaces `part` with the next bytes. Returns the outcome if no more bytes follow, and must not be called again
    /// then. `Copied` means that the blob matches its digest.
    pub(super) async fn read_part(&mut self, part: &mut Vec<u8>) -> Result<Option<FetchOutcome>, BackupError> {
        part.clear();
        while part.len() < PART_BYTES {
            if !self.unread.is_empty() {
                let bytes = self.unread.split_to(self.unread.len().min(PART_BYTES - part.len()));
                self.sum.update(&bytes);
                part.extend_from_slice(&bytes);
                continue;
            }
            match &mut self.next {
                Next::Request | Next::RequestAfterBreak => self.next = self.request().await?,
                Next::Stream(stream) => match stream.chunk().await {
                    Ok(Some(bytes)) => self.receive(bytes),
                    Ok(None) => self.next = Next::End(FetchOutcome::Copied(self.received)),
                    Err(_) => self.next = Next::RequestAfterBreak,
                },
                Next::End(outcome) => {
                    // Verify the digest here too, because a node that runs an earlier release may send damaged bytes.
                    let sum = mem::replace(&mut self.sum, Checksum::of(self.digest));
                    let is_damaged = outcome.is_copied() && !sum.matches();
                    return Ok(Some(if is_damaged { FetchOutcome::Unreadable } else { *outcome }));
                }
            }
        }
        Ok(None)
    }

    fn receive(&mut self, bytes: Bytes) {
        self.received += bytes.len() as u64;
        self.unread = bytes;
    }

    /// Asks the node for the bytes after those received.
    async fn request(&mut self) -> Result<Next, BackupError> {
        let (node, is_after_break) = (self.node, matches!(self.next, Next::RequestAfterBreak));
        let input = ReadBackupBlobInput {
            layer_digest: self.digest.to_string(),
            first_byte: self.received,
            encrypts: true,
            streams: !is_after_break,
        };
        let answer = match is_after_break {
            true => call_with_retry::<ReadBackupBlob>(node, &input).await?,
            false => match with_retry(|| node.call_or_stream::<ReadBackupBlob>(&input)).await? {
                Answer::Output(answer) => answer,
                Answer::Stream(stream) => return Ok(Next::Stream(Box::new(stream))),
            },
        };
        Ok(match answer.status {
            BackupBlobStatus::Held => {
                self.receive(answer.part.0.into());
                match self.received >= answer.size_in_bytes {
                    true => Next::End(FetchOutcome::Copied(self.received)),
                    false if self.unread.is_empty() => return Err(BackupError::Truncated),
                    false => Next::Request,
                }
            }
            // A node quarantines the damaged copy that broke its stream, and then reports the blob as absent.
            BackupBlobStatus::Absent if answer.unreadable || is_after_break => Next::End(FetchOutcome::Unreadable),
            BackupBlobStatus::Absent => Next::End(FetchOutcome::Absent),
            BackupBlobStatus::Gone => Next::End(FetchOutcome::Gone),
        })
    }
}
