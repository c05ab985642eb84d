//! The temporary folder of one scan.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, MediaType};
use flotilla_runtime::{Blocking, ByteStream};
use serde_json::json;

use crate::{Database, Pipe, ScanError};

/// Maximum number of temporary files. More count as exceeding the disk limit, because each takes an inode.
const MAX_FILES: usize = 200_000;

/// The free space is checked whenever this many bytes have been written.
const CHECK_EVERY_BYTES: u64 = 16 << 20;

/// The file in which Trivy keeps what it found in each layer. Trivy can write to it, but cannot replace it.
pub(crate) const CACHE_FILE: &str = "input/cache/fanal/fanal.db";

/// A folder with these parts:
/// - `input` is Trivy's working directory, which it can only read. A planted `.trivyignore` there would hide findings.
/// - `temp` is the only folder in which Trivy can write. The node never opens a file there.
/// - The other files are Trivy's output, and downloads that it does not see.
#[derive(Clone, Debug)]
pub struct Workspace {
    root: PathBuf,
    pub(crate) blocking: Blocking,
    pub(crate) max_disk: ByteLen,
    /// The free space that must remain on the disk.
    reserve: ByteLen,
}

impl Workspace {
    pub(crate) fn new(root: PathBuf, blocking: Blocking, max_disk: ByteLen, reserve: ByteLen) -> Self {
        Self { root, blocking, max_disk, reserve }
    }

    pub(crate) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.root.join(name)
    }

    /// Deletes the files of the previous scan, and makes `databases` visible in Trivy's cache folder.
    pub(crate) async fn reset(&self, databases: &[&Database]) -> Result<(), ScanError> {
        let links: Vec<_> = databases.iter().map(|database| (database.kind, database.folder.clone())).collect();
        let root = self.root.clone();
        let reset = move || {
            remove_folder(&root)?;
            // Other users can create files in a folder such as `/dev/shm`, so an existing root must not be used.
            fs::DirBuilder::new().mode(0o700).create(&root)?;
            let cache = root.join("input/cache");
            fs::create_dir_all(&cache)?;
            fs::create_dir(root.join("temp"))?;
            for (kind, folder) in &links {
                symlink(folder, cache.join(kind.folder()))?;
            }
            Ok(())
        };
        self.blocking.run(reset).await
    }

    pub(crate) async fn remove(&self) -> Result<(), ScanError> {
        let root = self.root.clone();
        Ok(self.blocking.run(move || remove_folder(&root)).await?)
    }

    /// Writes the files that make the added blobs an OCI image layout with one image.
    pub(crate) async fn add_manifest(
        &self,
        digest: &Digest,
        media_type: &MediaType,
        bytes: &[u8],
    ) -> Result<(), ScanError> {
        let descriptor = json!({"mediaType": media_type.0, "digest": digest.to_string(), "size": bytes.len()});
        let index = json!({"schemaVersion": 2, "manifests": [descriptor]});
        self.write("input/image/index.json", index.to_string().into_bytes()).await?;
        self.write("input/image/oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec()).await?;
        self.write(&blob_path(digest), bytes.to_vec()).await
    }

    /// Copies a layer into the image layout. The outer error is this node's, and the inner one means that
    /// `content` broke off.
    ///
    /// # Errors
    /// Fails if the disk does, or if a limit on disk space is reached.
    pub async fn add_blob(&self, digest: &Digest, content: ByteStream) -> Result<Result<(), String>, ScanError> {
        self.download(&blob_path(digest), content).await
    }

    /// Puts a pipe for a layer into the image layout.
    ///
    /// # Errors
    /// Fails if the file system has no named pipes.
    pub fn add_pipe(&self, digest: &Digest) -> io::Result<Pipe> {
        Pipe::create(self.path(blob_path(digest)), self.blocking)
    }

    pub(crate) async fn download(&self, name: &str, mut content: ByteStream) -> Result<Result<(), String>, ScanError> {
        let path = self.path(name);
        let file = Arc::new(self.blocking.run(move || create(&path)).await?);
        let mut unchecked = 0;
        while let Some(chunk) = content.chunk().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => return Ok(Err(flotilla_base::causes(&error))),
            };
            unchecked += chunk.len() as u64;
            let file = file.clone();
            self.blocking.run(move || (&*file).write_all(&chunk)).await?;
            if unchecked >= CHECK_EVERY_BYTES {
                unchecked = 0;
                self.check_disk().await?;
            }
        }
        Ok(Ok(()))
    }

    pub(crate) async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), ScanError> {
        let path = self.path(name);
        Ok(self.blocking.run(move || create(&path)?.write_all(&bytes)).await?)
    }

    /// Checks that the folder is within its limit, and that the disk still has its reserve.
    pub(crate) async fn check_disk(&self) -> Result<(), ScanError> {
        let workspace = self.clone();
        let check = move || match size_below(&workspace.root) {
            Some(size) if size <= workspace.max_disk => workspace.check_room(ByteLen(0)),
            _ => Err(ScanError::Disk(workspace.max_disk)),
        };
        self.blocking.run(check).await
    }

    /// Checks that `len` more bytes are within the limit and fit on the disk.
    ///
    /// # Errors
    /// `Disk` or `DiskFull` if they are not or do not.
    pub fn check_room(&self, len: ByteLen) -> Result<(), ScanError> {
        if len > self.max_disk {
            return Err(ScanError::Disk(self.max_disk));
        }
        let disk = rustix::fs::statvfs(&self.root).map_err(io::Error::from)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free.saturating_sub(len.0) < self.reserve.0 { Err(ScanError::DiskFull) } else { Ok(()) }
    }
}

pub(crate) fn blob_path(digest: &Digest) -> String {
    format!("input/image/blobs/{}", digest.to_string().replace(':', "/"))
}

/// Creates a file that need not survive a crash, or empties it.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().read(true).write(true).create(true).truncate(true).open(path)
}

pub(crate) fn remove_folder(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Returns the disk space that the files below `root` take, or `None` if there are more than [`MAX_FILES`]. Files that
/// vanish meanwhile are skipped.
fn size_below(root: &Path) -> Option<ByteLen> {
    let (mut folders, mut files, mut bytes) = (vec![root.to_owned()], 0, 0u64);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            files += 1;
            bytes = bytes.saturating_add(metadata.blocks().saturating_mul(512));
            if files > MAX_FILES {
                return None;
            } else if metadata.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    Some(ByteLen(bytes))
}
