//! Downloads one blob into the backup folder.
//!
//! The node streams the blob, unless it runs an earlier release and sends parts as JSON. One thread receives and hashes
//! a part while another encrypts and writes the part before it.

#[cfg(test)]
mod tests;

use std::mem;

use bytes::Bytes;
use flotilla_aws::flotilla::{BackupBlobStatus, ReadBackupBlob, ReadBackupBlobInput};
use flotilla_cli::{Answer, Client, ReplyStream};
use flotilla_oci::Digest;
use flotilla_runtime::Blocking;
use flotilla_storage::Checksum;

use super::{BackupError, encrypted::StoredForm, folder::BackupWriter};
use crate::retry::{call_with_retry, with_retry};

/// Number of bytes in one write. Two such parts are in memory at a time.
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

/// Downloads and verifies one blob. Calls `on_progress` with the number of bytes written so far.
pub(super) async fn fetch(
    node: &Client,
    writer: &BackupWriter,
    digest: &Digest,
    form: &StoredForm,
    mut on_progress: impl FnMut(u64),
) -> Result<FetchOutcome, BackupError> {
    let mut file = writer.new_blob(form)?;
    let mut download =
        Download { node, digest, sum: Checksum::of(digest), received: 0, unread: Bytes::new(), next: Next::Request };
    let (mut part, mut next_part) = (Vec::new(), Vec::new());
    let mut ended = download.read_part(&mut part).await?;
    while ended.is_none() {
        let write = Blocking::Pool.run(move || file.write(&part).map(|()| (file, part)));
        let (written, read) = tokio::join!(write, download.read_part(&mut next_part));
        ((file, part), ended) = (written?, read?);
        mem::swap(&mut part, &mut next_part);
        on_progress(file.len());
    }
    if let Some(outcome @ (FetchOutcome::Absent | FetchOutcome::Unreadable | FetchOutcome::Gone)) = ended {
        return Ok(outcome);
    }
    file.write(&part)?;
    on_progress(file.len());
    // Verify the digest here too, because a node that runs an earlier release may send damaged bytes.
    if !download.sum.matches(digest) {
        return Ok(FetchOutcome::Unreadable);
    }
    file.finish(&writer.folder.blob(digest, form))?;
    Ok(FetchOutcome::Copied(download.received))
}

struct Download<'a> {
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

impl Download<'_> {
    /// Replaces `part` with the next bytes, and hashes them. Returns the outcome if no more bytes follow.
    async fn read_part(&mut self, part: &mut Vec<u8>) -> Result<Option<FetchOutcome>, BackupError> {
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
                Next::End(outcome) => return Ok(Some(*outcome)),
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
