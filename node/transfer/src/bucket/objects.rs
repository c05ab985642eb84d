//! The format of a blob's object. A plain blob's object has just its bytes. An encrypted one has the format of the blob
//! store, followed by the BLAKE3 hash of all bytes before, so that it can be verified without a key.

use std::io;

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::{Bucket, BucketError, ByteStream, Entropy, StreamError, Throttle};
use flotilla_state::BucketObject;
use flotilla_storage::{Checksum, Decryptor, EncryptedFile, Encryptor, StorageError};
use flotilla_upstream::Download;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::{TransferError, core::Core};

pub(super) const HASH_BYTES: u64 = 32;

/// Returns the length of the object of a blob that has `len` bytes.
pub fn object_len(len: ByteLen, object: &BucketObject) -> u64 {
    if object.keys.is_some() { EncryptedFile::stored_len(len.0) + HASH_BYTES } else { len.0 }
}

/// Reads a whole object, and returns `false` if it is missing or damaged.
///
/// # Errors
/// Fails if the bucket does, so that nothing is known about the object.
pub async fn verify_object(
    bucket: &dyn Bucket,
    digest: &Digest,
    len: ByteLen,
    object: &BucketObject,
    throttle: Option<&Throttle>,
) -> Result<bool, BucketError> {
    let stored_len = object_len(len, object);
    let mut body = match bucket.get(&object.id.name(digest), 0).await {
        Ok(content) if content.len == stored_len => content.body,
        Ok(_) | Err(BucketError::NotFound(_)) => return Ok(false),
        Err(error) => return Err(error),
    };
    let (mut sum, mut hasher, mut hash, mut read) = (Checksum::of(digest), blake3::Hasher::new(), Vec::new(), 0);
    while let Some(bytes) = body.chunk().await.transpose().map_err(cut)? {
        if let Some(throttle) = throttle {
            throttle.acquire(bytes.len() as u64).await;
        }
        if read + bytes.len() as u64 > stored_len {
            return Ok(false);
        }
        if object.keys.is_some() {
            let hashed = (stored_len - HASH_BYTES).saturating_sub(read).min(bytes.len() as u64) as usize;
            hasher.update(&bytes[..hashed]);
            hash.extend_from_slice(&bytes[hashed..]);
        } else {
            sum.update(&bytes);
        }
        read += bytes.len() as u64;
    }
    if read < stored_len {
        return Err(ended_early());
    }
    Ok(if object.keys.is_some() { hasher.finalize() == hash[..] } else { sum.matches() })
}

pub(super) fn cut(error: StreamError) -> BucketError {
    BucketError::Unavailable(flotilla_base::causes(&error))
}

fn ended_early() -> BucketError {
    BucketError::Unavailable("a response ended early".into())
}

fn stream_error(error: io::Error) -> StreamError {
    StreamError(Box::new(error))
}

/// Turns a blob's bytes into those of its encrypted object.
pub(super) fn encrypt(
    plain: ByteStream,
    recipients: &[PublicKey],
    entropy: Entropy,
) -> Result<ByteStream, BucketError> {
    let (encryptor, header) =
        Encryptor::new(recipients, entropy).map_err(|error| BucketError::Content(error.to_string()))?;
    let mut hasher = Box::new(blake3::Hasher::new());
    hasher.update(&header);
    let frames = stream::try_unfold(Some((plain, Box::new(encryptor), hasher)), |state| async move {
        let Some((mut plain, mut encryptor, mut hasher)) = state else { return Ok(None) };
        let bytes = plain.chunk().await.transpose()?;
        let mut frames =
            encryptor.update(bytes.as_deref().unwrap_or_default(), bytes.is_none()).map_err(stream_error)?;
        hasher.update(&frames);
        if bytes.is_none() {
            frames.extend(hasher.finalize().as_bytes());
        }
        Ok(Some((Bytes::from(frames), bytes.map(|_| (plain, encryptor, hasher)))))
    });
    Ok(ByteStream::new(stream::iter([Ok(Bytes::from(header))]).chain(frames)))
}

/// Reads the first bytes of an object, at least as many as a header has. Also returns the rest of the body.
pub(super) async fn read_start(mut body: ByteStream, object_len: u64) -> Result<(Vec<u8>, ByteStream), BucketError> {
    let mut start = Vec::new();
    while (start.len() as u64) < object_len.min(Decryptor::HEADER_BYTES as u64) {
        start.extend_from_slice(&body.chunk().await.ok_or_else(ended_early)?.map_err(cut)?);
    }
    Ok((start, body))
}

impl Core {
    /// Reads the plain bytes of `object` from the offset `from`.
    pub(super) async fn read_object(
        &self,
        digest: &Digest,
        len: ByteLen,
        object: &BucketObject,
        from: u64,
    ) -> Result<Download, TransferError> {
        let (bucket, name, stored_len) = (self.bucket()?, object.id.name(digest), object_len(len, object));
        let get = async |from| match bucket.get(&name, from).await? {
            content if content.len == stored_len => Ok(content.body),
            _ => Err(TransferError::Mismatch(*digest)),
        };
        let counter = self.metrics.bucket_bytes.clone();
        let count = move |bytes: &Bytes| {
            counter.inc_by(bytes.len() as u64);
        };
        if object.keys.is_none() {
            let mut body = get(from).await?;
            let body = stream::poll_fn(move |cx| body.poll_chunk(cx)).inspect_ok(count);
            return Ok(Download { len, body: ByteStream::new(body) });
        }
        let (mut header, mut body) = read_start(get(0).await?, stored_len).await?;
        let mut first = Bytes::from(header.split_off(Decryptor::HEADER_BYTES));
        let decryptor = self.blobs.decryptor(header, from, len.0).map_err(|_| TransferError::Mismatch(*digest))?;
        let mut decryptor = Box::new(decryptor.ok_or(StorageError::Locked { digest: *digest })?);
        if Decryptor::stored_offset(from) > Decryptor::stored_offset(0) {
            (first, body) = (Bytes::new(), get(Decryptor::stored_offset(from)).await?);
        }
        let stored = stream::iter([Ok(first)]).chain(stream::poll_fn(move |cx| body.poll_chunk(cx))).inspect_ok(count);
        let digest = *digest;
        let plain = stored.map(move |bytes| {
            let plain = decryptor.update(&bytes?);
            plain.map(Bytes::from).map_err(|_| StreamError(Box::new(TransferError::Mismatch(digest))))
        });
        Ok(Download { len, body: ByteStream::new(plain.try_filter(|bytes| std::future::ready(!bytes.is_empty()))) })
    }
}
