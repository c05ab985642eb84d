//! Streams a blob or a file into a bucket.

use std::{fs::File, io, mem, os::unix::fs::FileExt};

use bytes::Bytes;
use flotilla_runtime::{Bucket, ByteStream, StreamError};
use futures_util::stream;
use tokio::sync::mpsc;

use crate::backup::{
    BackupError,
    contents::StateBlob,
    download::{Download, FetchOutcome},
    encrypted::Encoder,
    storage::Storage,
};

const READ_BYTES: u64 = 1 << 20;

/// Copies a blob from the node to the object `name`. The object appears only if the blob arrives intact, because its
/// last part is held back until the digest is checked.
pub(super) async fn blob(
    storage: &Storage,
    bucket: &dyn Bucket,
    name: &str,
    mut download: Download<'_>,
    blob: &StateBlob,
    mut on_progress: impl FnMut(u64),
) -> Result<FetchOutcome, BackupError> {
    let len = match blob.record.size {
        Some(size) => size.0,
        None => download.ask_len().await?,
    };
    let checked = |outcome| match outcome {
        FetchOutcome::Copied(received) if received != len => FetchOutcome::Unreadable,
        outcome => outcome,
    };
    let mut part = Vec::new();
    let mut ended = download.read_part(&mut part).await?.map(checked);
    if let Some(outcome) = ended.filter(|outcome| !outcome.is_copied()) {
        return Ok(outcome);
    }
    let unencrypted = |source| BackupError::io("encrypt", storage.location.join(name).to_string())(source);
    let mut encoder = Encoder::new(&blob.form).map_err(unencrypted)?;
    let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
    // This returns `None` if the upload has failed first.
    let send = async move {
        let mut sent = 0;
        loop {
            let (is_last, mut next) = (ended.is_some(), Vec::new());
            if !is_last {
                ended = download.read_part(&mut next).await?.map(checked);
            }
            sent += part.len() as u64;
            if sent > len || ended.is_some_and(|outcome| !outcome.is_copied()) {
                return Ok(ended.or(Some(FetchOutcome::Unreadable)));
            }
            let stored = encoder.update(mem::replace(&mut part, next), is_last).map_err(unencrypted)?;
            if !stored.is_empty() && sender.send(stored).await.is_err() {
                return Ok(None);
            }
            on_progress(sent);
            if is_last {
                return Ok::<_, BackupError>(ended);
            }
        }
    };
    // A body that ends early makes the upload fail.
    let body = ByteStream::new(stream::poll_fn(move |context| receiver.poll_recv(context).map(|part| part.map(Ok))));
    let (sent, stored) = tokio::join!(send, bucket.put(name, blob.form.file_len(len), body));
    match sent? {
        Some(outcome) if !outcome.is_copied() => Ok(outcome),
        _ => stored.map(|()| FetchOutcome::Copied(len)).map_err(storage.failed("write", name)),
    }
}

/// Copies the `len` bytes of a local file to the object `name`.
pub(super) async fn file(
    storage: &Storage,
    bucket: &dyn Bucket,
    name: &str,
    file: &File,
    len: u64,
) -> Result<(), BackupError> {
    let file = file.try_clone().map_err(storage.machine.scratch_error())?;
    let read = move |offset: u64| -> io::Result<Bytes> {
        let mut part = vec![0; (len - offset).min(READ_BYTES) as usize];
        file.read_exact_at(&mut part, offset).map(|()| part.into())
    };
    let offsets = (0..len).step_by(READ_BYTES as usize);
    let parts = offsets.map(move |offset| read(offset).map_err(|error| StreamError(error.into())));
    bucket.put(name, len, ByteStream::new(stream::iter(parts))).await.map_err(storage.failed("write", name))
}
