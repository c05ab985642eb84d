//! The two workers that process an upload: one writes it to disk, and the other hashes it. They do not know the blob's
//! length or digest until the upload ends.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use aws_lc_rs::digest;
use blake3::{Hasher, hazmat::HasherExt};
use flotilla_runtime::{File, Host};

use super::super::{
    StorageError,
    integrity::{
        block_checksums::BlockSums,
        pieces::{BlobChunk, Hash, PIECE_BYTES},
    },
    layout::io_error,
    write::{
        background_sync::{BackgroundSync, SYNC_INTERVAL_BYTES},
        resume::read_at,
        work_queue::{WorkQueue, Worker},
    },
};

/// An upload's two workers: one writes the file, and the other computes the digest. They are kept between requests, so
/// that the next request continues where the last one ended.
#[derive(Clone)]
pub(super) struct UploadWorkers {
    pub(super) disk: UploadDiskWorker,
    hash: digest::Context,
}

/// The worker that writes an upload's file and computes the BLAKE3 hash of each piece.
///
/// One worker is enough for both jobs. Another worker computes the SHA-256 in parallel, and takes at least as long as
/// this one.
#[derive(Clone)]
pub(super) struct UploadDiskWorker {
    host: Host,
    pub(super) file: Arc<dyn File>,
    pub(super) path: PathBuf,
    background_sync: Arc<BackgroundSync>,
    pub(super) offset: u64,
    /// The offset at which the last background sync was started.
    synced: u64,
    hashes: Vec<Hash>,
    pub(super) sums: BlockSums,
    /// The hasher of the blob's current piece. Even when the piece is full, its hash is computed only once more bytes
    /// arrive or the upload ends. BLAKE3 hashes a piece differently if it is the entire blob.
    piece: Hasher,
    piece_bytes: u64,
}

/// The write queue and the hash queue. Both receive the same bytes, and run independently.
pub(super) struct UploadQueues {
    disk: WorkQueue<UploadDiskWorker>,
    hash: WorkQueue<digest::Context>,
}

impl Worker for digest::Context {
    fn process(&mut self, part: &BlobChunk) -> Result<(), StorageError> {
        self.update(part.bytes());
        Ok(())
    }
}

impl Worker for UploadDiskWorker {
    fn process(&mut self, part: &BlobChunk) -> Result<(), StorageError> {
        self.file.write_at(self.offset, part.bytes()).map_err(io_error("write", &self.path))?;
        self.hash(part.bytes());
        if self.offset - self.synced >= SYNC_INTERVAL_BYTES && self.background_sync.try_schedule() {
            self.synced = self.offset;
            let (file, path, background_sync) = (self.file.clone(), self.path.clone(), self.background_sync.clone());
            let blocking = self.host.blocking;
            // The error is remembered, and the final sync reports it.
            let syncing = move || drop(sync(&*file, &path, &background_sync));
            self.host.tasks.spawn_for_request("upload sync", async move { blocking.run(syncing).await });
        }
        Ok(())
    }
}

fn sync(file: &dyn File, path: &Path, background_sync: &BackgroundSync) -> Result<(), StorageError> {
    background_sync.run(|| file.sync().map_err(io_error("sync", path)))
}

impl UploadQueues {
    pub(super) fn new(host: &Host, work: UploadWorkers) -> Self {
        let panic_error = io_error("write", &work.disk.path)(std::io::Error::other("the writer panicked"));
        let UploadWorkers { disk, hash } = work;
        Self {
            disk: WorkQueue::new(host.clone(), disk, panic_error.clone()),
            hash: WorkQueue::new(host.clone(), hash, panic_error),
        }
    }

    /// Waits until both queues have room for one chunk. Cancel safe, like the other methods of this type.
    ///
    /// # Errors
    /// Returns the error of a failed worker.
    pub(super) async fn wait_for_room(&self) -> Result<(), StorageError> {
        self.disk.wait_for_room().await?;
        self.hash.wait_for_room().await
    }

    /// Adds a chunk to both queues. Call [`UploadQueues::wait_for_room`] first.
    pub(super) fn push(&self, part: BlobChunk) {
        self.disk.push(part.clone());
        self.hash.push(part);
    }

    /// Waits until all queued bytes are written and hashed. Then removes the disk worker and the hash worker from their
    /// queues, and returns them.
    ///
    /// # Errors
    /// Returns the error of a failed worker.
    pub(super) async fn finish(&self) -> Result<UploadWorkers, StorageError> {
        // Wait for both workers before taking either out, so that cancellation leaves both queues usable.
        self.disk.wait_idle().await?;
        self.hash.wait_idle().await?;
        Ok(UploadWorkers { disk: self.disk.finish().await?, hash: self.hash.finish().await? })
    }

    pub(super) fn close(&self) {
        self.disk.close();
        self.hash.close();
    }
}

impl UploadWorkers {
    pub(super) fn new(host: &Host, file: Arc<dyn File>, path: PathBuf) -> Self {
        let disk = UploadDiskWorker {
            host: host.clone(),
            file,
            path,
            background_sync: Arc::default(),
            offset: 0,
            synced: 0,
            hashes: Vec::new(),
            sums: BlockSums::default(),
            piece: Hasher::new(),
            piece_bytes: 0,
        };
        Self { disk, hash: digest::Context::new(&digest::SHA256) }
    }

    /// Rebuilds the workers' state by hashing an existing upload file.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn resume(host: &Host, file: Arc<dyn File>, path: &Path) -> Result<Self, StorageError> {
        let mut work = Self::new(host, file, path.to_owned());
        let mut buffer = vec![0; PIECE_BYTES as usize];
        loop {
            let read = read_at(&*work.disk.file, work.disk.offset, &mut buffer).map_err(io_error("read", path))?;
            work.hash.update(&buffer[..read]);
            work.disk.hash(&buffer[..read]);
            if read < buffer.len() {
                return Ok(work);
            }
        }
    }

    /// Returns the SHA-256 of all bytes so far, and the piece hashes.
    pub(super) fn finalize(&self) -> (digest::Digest, Vec<Hash>) {
        let disk = &self.disk;
        let mut hashes = disk.hashes.clone();
        match (disk.offset, hashes.is_empty()) {
            (0, _) => {}
            (_, true) => hashes.push(*disk.piece.finalize().as_bytes()),
            (_, false) => hashes.push(disk.piece.finalize_non_root()),
        }
        (self.hash.clone().finish(), hashes)
    }
}

impl UploadDiskWorker {
    /// Syncs all written bytes to the disk. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if this sync or an earlier background sync failed.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        sync(&*self.file, &self.path, &self.background_sync)
    }

    fn hash(&mut self, mut bytes: &[u8]) {
        self.sums.append(self.offset, bytes);
        while !bytes.is_empty() {
            if self.piece_bytes == PIECE_BYTES {
                // BLAKE3 needs `finalize` if the piece is the entire blob, and `finalize_non_root` otherwise. More
                // bytes follow here, so the blob has several pieces.
                self.hashes.push(self.piece.finalize_non_root());
                self.piece = Hasher::new();
                self.piece.set_input_offset(self.offset);
                self.piece_bytes = 0;
            }
            let room = usize::try_from(PIECE_BYTES - self.piece_bytes).unwrap_or(usize::MAX);
            let (part, rest) = bytes.split_at(bytes.len().min(room));
            self.piece.update(part);
            self.piece_bytes += part.len() as u64;
            self.offset += part.len() as u64;
            bytes = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use bytes::Bytes;
    use flotilla_runtime::{Blocking, Disk, Fault, MemoryDisk};

    use super::{
        super::super::{integrity::pieces::PieceHasher, write::work_queue::MAX_CHUNK_BYTES},
        *,
    };
    use crate::test_disk::TestDisk;

    #[test]
    fn an_upload_yields_the_same_piece_hashes_as_a_blob_of_known_length() {
        const P: usize = PIECE_BYTES as usize;
        let (host, disk) = (Host::system(), MemoryDisk::default());
        disk.create_dir(Path::new("/d")).unwrap();
        for len in [0, 1, P - 1, P, P + 1, 2 * P, 3 * P + 5] {
            let path = Path::new("/d").join(len.to_string());
            let bytes: Vec<u8> = (0..len).map(|n| (n / 31) as u8).collect();
            let mut work = UploadWorkers::new(&host, disk.create(&path).unwrap(), path.clone());
            for part in bytes.chunks(100_000) {
                let part = Bytes::copy_from_slice(part).into();
                work.disk.process(&part).unwrap();
                work.hash.process(&part).unwrap();
            }
            let expected: Vec<Hash> = bytes
                .chunks(P)
                .enumerate()
                .filter_map(|(n, piece)| PieceHasher::hash_piece((n * P) as u64, len as u64, piece))
                .collect();
            let again = UploadWorkers::resume(&host, disk.open(&path).unwrap(), &path).unwrap();
            for work in [work, again] {
                let (sha256, hashes) = work.finalize();
                assert_eq!(sha256.as_ref(), digest::digest(&digest::SHA256, &bytes).as_ref(), "{len}");
                assert_eq!((hashes, work.disk.offset), (expected.clone(), len as u64), "{len}");
            }
        }
    }

    /// The kernel reports a write-back failure only once: the next sync of the same file succeeds without writing
    /// anything.
    #[tokio::test]
    async fn a_failed_background_sync_fails_the_final_sync() {
        let disk = TestDisk::default();
        disk.create_dir(Path::new("/d")).unwrap();
        let path = Path::new("/d/x");
        let host = Host { blocking: Blocking::Inline, ..Host::system() };
        let mut work = UploadWorkers::new(&host, disk.create(path).unwrap(), path.to_owned()).disk;
        let part: BlobChunk = Bytes::from(vec![7; MAX_CHUNK_BYTES]).into();
        while work.offset + (MAX_CHUNK_BYTES as u64) < SYNC_INTERVAL_BYTES {
            work.process(&part).unwrap();
        }
        // The last write succeeds, and the background sync that it triggers fails.
        disk.memory.fail(Some(Fault::once(2, io::ErrorKind::Other)));
        work.process(&part).unwrap();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(disk.memory.steps(), 2, "a background sync must have been attempted");
        work.sync().unwrap_err();
    }
}
