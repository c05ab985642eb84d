//! The workers that write and hash an upload, whose length and digest are known only at the end.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use aws_lc_rs::digest;
use blake3::{Hasher, hazmat::HasherExt};
use flotilla_oci::Algorithm;
use flotilla_runtime::{File, Host};

use super::super::{
    StorageError,
    early::{EVERY_BYTES, EarlySync},
    lane::{Lane, Work},
    layout::io_error,
    partial::HashWork,
    pieces::{Hash, PIECE_BYTES, Part},
    resume::read_at,
    sums::BlockSums,
};

/// The state of an upload's two workers, from which the next request continues.
#[derive(Clone)]
pub(super) struct UploadWork {
    pub(super) disk: DiskWork,
    hash: HashWork,
}

/// The worker that writes the file and computes the piece hashes. Both together take no longer than the other worker's
/// SHA-256.
#[derive(Clone)]
pub(super) struct DiskWork {
    host: Host,
    pub(super) file: Arc<dyn File>,
    path: PathBuf,
    early: Arc<EarlySync>,
    pub(super) offset: u64,
    /// The offset at which the last background sync was started.
    synced: u64,
    hashes: Vec<Hash>,
    pub(super) sums: BlockSums,
    /// The hasher of the current piece. It is finalised late, because BLAKE3 finalises a blob's only piece differently
    /// from one of several.
    piece: Hasher,
    piece_bytes: u64,
}

/// The write queue and the hash queue. Both receive the same bytes, and run independently.
pub(super) struct Lanes {
    disk: Lane<DiskWork>,
    hash: Lane<HashWork>,
}

impl Work for DiskWork {
    fn take(&mut self, part: &Part) -> Result<(), StorageError> {
        self.file.write_at(self.offset, part.bytes()).map_err(io_error("write", &self.path))?;
        self.hash(part.bytes());
        if self.offset - self.synced >= EVERY_BYTES && self.early.begin() {
            self.synced = self.offset;
            let (file, path, early) = (self.file.clone(), self.path.clone(), self.early.clone());
            let blocking = self.host.blocking;
            // The error is remembered, and the final sync reports it.
            let syncing = move || drop(sync(&*file, &path, &early));
            self.host.tasks.spawn("upload sync", async move { blocking.run(syncing).await });
        }
        Ok(())
    }
}

fn sync(file: &dyn File, path: &Path, early: &EarlySync) -> Result<(), StorageError> {
    early.run(|| file.sync().map_err(io_error("sync", path)))
}

impl Lanes {
    pub(super) fn new(host: &Host, work: UploadWork) -> Self {
        let lost = io_error("write", &work.disk.path)(std::io::Error::other("the writer panicked"));
        let UploadWork { disk, hash } = work;
        Self { disk: Lane::new(host.clone(), disk, lost.clone()), hash: Lane::new(host.clone(), hash, lost) }
    }

    /// Waits until both queues have room for one chunk. Cancel safe, like the other methods of this type.
    ///
    /// # Errors
    /// Returns the error of a failed worker.
    pub(super) async fn room(&self) -> Result<(), StorageError> {
        self.disk.room().await?;
        self.hash.room().await
    }

    /// Adds a chunk to both queues. Call [`UploadQueues::wait_for_room`] first.
    pub(super) fn push(&self, part: Part) {
        self.disk.push(part.clone());
        self.hash.push(part);
    }

    /// Waits until all queued bytes are written and hashed, then takes the workers out.
    ///
    /// # Errors
    /// Returns the error of a failed worker.
    pub(super) async fn finish(&self) -> Result<UploadWork, StorageError> {
        // Wait for both workers before taking either out, so that cancellation leaves both queues usable.
        self.disk.rest().await?;
        self.hash.rest().await?;
        Ok(UploadWork { disk: self.disk.finish().await?, hash: self.hash.finish().await? })
    }

    pub(super) fn close(&self) {
        self.disk.close();
        self.hash.close();
    }
}

impl UploadWork {
    pub(super) fn new(host: &Host, file: Arc<dyn File>, path: PathBuf) -> Self {
        let disk = DiskWork {
            host: host.clone(),
            file,
            path,
            early: Arc::default(),
            offset: 0,
            synced: 0,
            hashes: Vec::new(),
            sums: BlockSums::default(),
            piece: Hasher::new(),
            piece_bytes: 0,
        };
        Self { disk, hash: HashWork::new(Algorithm::Sha256) }
    }

    /// Rebuilds the workers' state by hashing an existing upload file.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn take_up(host: &Host, file: Arc<dyn File>, path: &Path) -> Result<Self, StorageError> {
        let mut work = Self::new(host, file, path.to_owned());
        let mut buffer = vec![0; PIECE_BYTES as usize];
        loop {
            let read = read_at(&*work.disk.file, work.disk.offset, &mut buffer).map_err(io_error("read", path))?;
            work.hash.0.update(&buffer[..read]);
            work.disk.hash(&buffer[..read]);
            if read < buffer.len() {
                return Ok(work);
            }
        }
    }

    /// Returns the SHA-256 of all bytes so far, and the piece hashes.
    pub(super) fn end(&self) -> (digest::Digest, Vec<Hash>) {
        let disk = &self.disk;
        let mut hashes = disk.hashes.clone();
        match (disk.offset, hashes.is_empty()) {
            (0, _) => {}
            (_, true) => hashes.push(*disk.piece.finalize().as_bytes()),
            (_, false) => hashes.push(disk.piece.finalize_non_root()),
        }
        (self.hash.0.clone().finish(), hashes)
    }
}

impl DiskWork {
    /// Syncs all written bytes to the disk. Blocks.
    ///
    /// # Errors
    /// Fails if this sync or an earlier background sync failed.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        sync(&*self.file, &self.path, &self.early)
    }

    fn hash(&mut self, mut bytes: &[u8]) {
        self.sums.append(self.offset, bytes);
        while !bytes.is_empty() {
            if self.piece_bytes == PIECE_BYTES {
                // More bytes follow, so the finished piece is not the blob's only piece.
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
        super::super::{lane::PART_BYTES, pieces::PieceHasher},
        *,
    };
    use crate::test_disk::TestDisk;

    #[test]
    fn pieces_are_those_of_a_blob_whose_length_was_known() {
        const P: usize = PIECE_BYTES as usize;
        let (host, disk) = (Host::system(), MemoryDisk::default());
        disk.create_dir(Path::new("/d")).unwrap();
        for len in [0, 1, P - 1, P, P + 1, 2 * P, 3 * P + 5] {
            let path = Path::new("/d").join(len.to_string());
            let bytes: Vec<u8> = (0..len).map(|n| (n / 31) as u8).collect();
            let mut work = UploadWork::new(&host, disk.create(&path).unwrap(), path.clone());
            for part in bytes.chunks(100_000) {
                let part = Bytes::copy_from_slice(part).into();
                work.disk.take(&part).unwrap();
                work.hash.take(&part).unwrap();
            }
            let expected: Vec<Hash> = bytes
                .chunks(P)
                .enumerate()
                .filter_map(|(n, piece)| PieceHasher::whole((n * P) as u64, len as u64, piece))
                .collect();
            let again = UploadWork::take_up(&host, disk.open(&path).unwrap(), &path).unwrap();
            for work in [work, again] {
                let (sha256, hashes) = work.end();
                assert_eq!(sha256.as_ref(), digest::digest(&digest::SHA256, &bytes).as_ref(), "{len}");
                assert_eq!((hashes, work.disk.offset), (expected.clone(), len as u64), "{len}");
            }
        }
    }

    /// The kernel tells of a failure once: the next sync of the same file succeeds, and writes nothing.
    #[tokio::test]
    async fn what_an_early_sync_fails_with_is_told_by_the_last_one() {
        let disk = TestDisk::default();
        disk.create_dir(Path::new("/d")).unwrap();
        let path = Path::new("/d/x");
        let host = Host { blocking: Blocking::Inline, ..Host::system() };
        let mut work = UploadWork::new(&host, disk.create(path).unwrap(), path.to_owned()).disk;
        let part: Part = Bytes::from(vec![7; PART_BYTES]).into();
        while work.offset + (PART_BYTES as u64) < EVERY_BYTES {
            work.take(&part).unwrap();
        }
        // The last write is well, and the sync behind it not.
        disk.memory.fail(Some(Fault::once(2, io::ErrorKind::Other)));
        work.take(&part).unwrap();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(disk.memory.steps(), 2, "an early sync");
        work.sync().unwrap_err();
    }
}
