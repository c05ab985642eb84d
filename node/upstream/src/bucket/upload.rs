//! Uploads an object: a small one with one request, and a large one in parts.

use bytes::{Bytes, BytesMut};
use flotilla_base::causes;
use flotilla_runtime::{BucketError, ByteStream};
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{MultipartId, ObjectStoreExt, multipart::PartId, path::Path};

use super::{
    client::Client,
    failure::{Failure, Kind},
    unfinished::{CLOCK, Unfinished},
};

/// The size of a part, unless the object would then have too many. S3 refuses parts below 5 MiB.
const PART_BYTES: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;
const MAX_OBJECT_BYTES: u64 = 5 << 40;
/// Maximum size of one upload's parts in memory, unless a single part is larger.
const MAX_BUFFERED_BYTES: u64 = 3 * PART_BYTES;
/// Number of bytes at an object's end by which an upload recognises it.
const TAIL_BYTES: usize = 4 << 10;

impl Client {
    pub(super) async fn upload(&self, name: &str, len: u64, body: ByteStream) -> Result<(), BucketError> {
        if len > MAX_OBJECT_BYTES {
            return Err(BucketError::Content(format!("it has {len} bytes, and an object holds at most 5 TiB")));
        }
        let path = self.path(name)?;
        let mut parts = Parts { body, len, part_len: part_len(len), read: 0, rest: Bytes::new() };
        if len <= PART_BYTES {
            return self.send_whole(&path, parts.next().await?).await;
        }
        let id = self.retries.begin().run(|| self.store.create_multipart(&path)).await.map_err(Failure::into_error)?;
        let sent = self.send_parts(&path, &id, parts);
        // Azure has no uploads to abort. It drops the parts of unfinished objects after a week.
        if id.is_empty() { sent.await } else { Unfinished::new(self, name, &id).during(sent).await }
    }

    pub(super) async fn send_whole(&self, path: &Path, bytes: Bytes) -> Result<(), BucketError> {
        let probe = self.path(CLOCK)?;
        let send = || async {
            let Err(failure) = self.store.put(path, bytes.clone().into()).await.map_err(Failure::from) else {
                return Ok(());
            };
            // A server that refuses a write may close the connection before it has read the body, so that its answer
            // is lost. A write without a body gets that answer.
            if failure.kind == Kind::Cut {
                self.store.put(&probe, "".into()).await?;
            }
            Err(failure)
        };
        self.retries.begin_upload().run(send).await.map_err(Failure::into_error)
    }

    async fn send_parts(&self, path: &Path, id: &MultipartId, parts: Parts) -> Result<(), BucketError> {
        let (len, in_flight) = (parts.len, (MAX_BUFFERED_BYTES / parts.part_len).max(1) as usize);
        let mut tail = Vec::new();
        let send = |(index, part): (usize, Result<Bytes, BucketError>)| {
            if let Ok(part) = &part {
                tail.extend_from_slice(&part[part.len().saturating_sub(TAIL_BYTES)..]);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            }
            async move { self.send_part(path, id, index, part?).await }
        };
        let sending = parts.into_stream().enumerate().map(send).buffered(in_flight).boxed();
        let sent: Vec<_> = sending.try_collect().await?;
        match self.retries.begin_upload().run(|| self.store.complete_multipart(path, id, sent.clone())).await {
            // An attempt whose reply was lost may have completed the upload.
            Err(failure) if failure.kind == Kind::NoUpload && self.ends_with(path, len, &tail).await => Ok(()),
            completed => completed.map(drop).map_err(Failure::into_error),
        }
    }

    async fn send_part(&self, path: &Path, id: &MultipartId, index: usize, part: Bytes) -> Result<PartId, BucketError> {
        let send = || self.store.put_part(path, id, index, part.clone().into());
        self.retries.begin_upload().run(send).await.map_err(Failure::into_error)
    }

    /// Returns whether an object has `len` bytes, of which `tail` are the last.
    async fn ends_with(&self, path: &Path, len: u64, tail: &[u8]) -> bool {
        let compare = || async {
            let opened = self.open_once(path, len - tail.len() as u64, None).await?;
            Ok::<_, Failure>(opened.meta.size == len && opened.bytes().await? == tail)
        };
        self.retries.begin().run(compare).await.unwrap_or(false)
    }
}

/// Returns the size of all parts but the last. Cloudflare R2 refuses parts that differ.
fn part_len(len: u64) -> u64 {
    len.div_ceil(MAX_PARTS).next_multiple_of(1 << 20).max(PART_BYTES)
}

/// Cuts a body into parts.
struct Parts {
    body: ByteStream,
    len: u64,
    part_len: u64,
    /// The size of the parts that were returned.
    read: u64,
    /// The unread part of the body's last chunk.
    rest: Bytes,
}

impl Parts {
    fn into_stream(self) -> BoxStream<'static, Result<Bytes, BucketError>> {
        let next = |mut parts: Self| async move {
            Ok(if parts.read == parts.len { None } else { Some((parts.next().await?, parts)) })
        };
        stream::try_unfold(self, next).boxed()
    }

    /// Returns the next part. The last one is returned only once the body has ended without an error.
    async fn next(&mut self) -> Result<Bytes, BucketError> {
        let wanted = self.part_len.min(self.len - self.read) as usize;
        let mut part = BytesMut::with_capacity(wanted);
        while part.len() < wanted {
            if !self.has_more().await? {
                let read = self.read + part.len() as u64;
                return Err(BucketError::Content(format!("it has {read} bytes instead of {}", self.len)));
            }
            part.extend_from_slice(&self.rest.split_to(self.rest.len().min(wanted - part.len())));
        }
        self.read += wanted as u64;
        if self.read == self.len && self.has_more().await? {
            return Err(BucketError::Content(format!("it has more than {} bytes", self.len)));
        }
        Ok(part.freeze())
    }

    async fn has_more(&mut self) -> Result<bool, BucketError> {
        while self.rest.is_empty() {
            let Some(chunk) = self.body.chunk().await else { return Ok(false) };
            self.rest = chunk.map_err(|error| BucketError::Content(causes(&*error.0)))?;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_object_needs_more_parts_than_s3_allows() {
        assert_eq!(part_len(PART_BYTES * MAX_PARTS), PART_BYTES);
        for len in [PART_BYTES + 1, PART_BYTES * MAX_PARTS + 1, 1 << 40, MAX_OBJECT_BYTES] {
            assert!(len.div_ceil(part_len(len)) <= MAX_PARTS && (5 << 20..=5 << 30).contains(&part_len(len)), "{len}");
        }
    }
}
