//! Writes a fill's blocks to the cache in their order: into the blob's file, or else as parts. Blocks that the disk
//! does not take still reach the readers from memory.

use std::ops::Range;

use flotilla_base::{ByteLen, causes};
use flotilla_storage::{BlobChunk, PIECE_BYTES, PartialWriter, StorageError};
use futures_util::{StreamExt, stream};

use super::Fill;
use crate::{blob::WholeFile, cache::CacheError, reports::Obstacle};

/// Number of parts that are written at once. Most of their time is waiting for syncs.
const PARALLEL_PARTS: usize = 4;

pub(super) async fn run(fill: &Fill, file: Option<PartialWriter>) {
    let Fill { agent, blob, .. } = fill;

    let stored = match file {
        Some(file) => {
            let written = write_file(fill, file).await;
            *blob.file.lock() = if matches!(written, Ok(true)) { WholeFile::Cached } else { WholeFile::Absent };
            written.map(drop)
        }
        None => write_parts(fill).await,
    };
    if let Err(error) = &stored {
        tracing::warn!(digest = %blob.digest, error = causes(error), "the cache cannot keep a blob for later pulls");
    }
    let keeps_any = fill.state.lock().kept > fill.span.start;
    if keeps_any || stored.is_err() {
        agent.reports.set(Obstacle::NoCache, !keeps_any);
    }
    fill.change(|state, _| {
        (state.writes_file, state.kept) = (false, fill.span.end);
        if blob.file_has(agent, fill.span.end - 1) {
            (state.memory, state.reservation) = Default::default();
        }
    });
}

/// Returns whether the file is complete. It is given up if the fill stops, or if the machine needs the space.
async fn write_file(fill: &Fill, mut file: PartialWriter) -> Result<bool, CacheError> {
    // A node gives the last hash only after the digest has matched, so the agent need not compute that again.
    file.expect_root();
    for number in fill.span.clone() {
        let chunk = tokio::select! {
            biased;
            () = fill.agent.cache.until_too_large() => None,
            chunk = fill.wait_for(number) => chunk,
        };
        let Some(chunk) = chunk else {
            file.discard().await;
            return Ok(false);
        };
        fill.agent.cache.patiently(file.write_chunk(chunk)).await?;
        fill.change(|state, _| state.kept = number + 1);
    }
    file.verify_by_root(fill.blob.hashes.root().unwrap_or_default());
    Ok(file.publish().await.map(|_| true)?)
}

async fn write_parts(fill: &Fill) -> Result<(), CacheError> {
    fill.agent.blobs.keep(&fill.blob);
    let starts = fill.span.clone().filter(|block| {
        let part = fill.blob.part_of(*block);
        part.start == *block && part.end <= fill.span.end
    });
    let mut parts =
        stream::iter(starts).map(|start| write_part(fill, fill.blob.part_of(start))).buffered(PARALLEL_PARTS);
    while let Some(Some((end, written))) = parts.next().await {
        match written {
            // The store evicts nothing that was used in the last seconds, so there is room again soon.
            Err(CacheError::Store(StorageError::Full { .. })) if fill.agent.cache.used() >= PIECE_BYTES => {}
            written => written?,
        }
        fill.change(|state, _| state.kept = end);
    }
    Ok(())
}

/// Returns the part's end and the outcome, or `None` if the fill stops before it has the part.
async fn write_part(fill: &Fill, part: Range<u32>) -> Option<(u32, Result<(), CacheError>)> {
    let (mut chunks, mut root) = (Vec::<BlobChunk>::new(), blake3::Hasher::new());
    for number in part.clone() {
        chunks.push(fill.wait_for(number).await.inspect(|chunk| _ = root.update(chunk.bytes()))?);
    }
    let (name, cache) = (fill.blob.part_name(part.start)?, &fill.agent.cache);
    let write = async {
        let Some(mut file) = cache.begin(name, ByteLen(root.count()), fill.blob.is_encrypted).await? else {
            return Ok(());
        };
        file.verify_by_root(root.finalize().into());
        for chunk in chunks {
            file.write(chunk.into()).await?;
        }
        file.publish().await.map(drop)
    };
    Some((part.end, cache.patiently(Box::pin(write)).await))
}
