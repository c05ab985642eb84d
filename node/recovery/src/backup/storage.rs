//! Reads files from a folder or a bucket, so that the code above it need not know which.

use std::{
    fs::{self, File, ReadDir},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_runtime::{Bucket, BucketError, ByteStream, Host, ListedObject, OpenBucket};
use flotilla_transfer::keep_lists;
use futures_util::{Stream, StreamExt, TryStreamExt, stream, stream::LocalBoxStream};
use tokio::sync::Semaphore;

use super::{BackupError, location::Location};

const READ_BYTES: u64 = 1 << 20;
/// Maximum size of a file that is read into memory. An index of this size lists 200,000 backups.
const SMALL_FILE_BYTES: u64 = 64 << 20;
/// Maximum number of requests to a bucket in flight.
const BUCKET_SLOTS: u32 = 8;
/// Number of a blob's bytes for which it takes one more slot. A large blob thus travels alone.
const SLOT_BYTES: u64 = 4 << 20;
/// Maximum depth of the folders in a listing, which ends any loop of symbolic links.
const MAX_DEPTH: usize = 3;

/// The resources that the commands and the schedule get from their process.
#[derive(Clone)]
pub(super) struct Machine {
    pub(super) host: Host,
    pub(super) buckets: OpenBucket,
    /// The folder for the state of a backup that is in a bucket.
    pub(super) scratch: PathBuf,
}

/// The files below one location. Their names are relative to it.
#[derive(Clone)]
pub(super) struct Storage {
    pub(super) location: Location,
    pub(super) machine: Machine,
    medium: Medium,
}

#[derive(Clone)]
enum Medium {
    Folder(PathBuf),
    Bucket(Arc<dyn Bucket>),
}

/// The bytes of a file.
pub(super) struct Content {
    pub(super) len: u64,
    at: Location,
    body: Body,
}

enum Body {
    File(File),
    Object(ByteStream),
}

impl Machine {
    /// Prepares access to `location`, without any request.
    ///
    /// # Errors
    /// Fails if the settings for its bucket are invalid.
    pub(super) fn open(&self, location: Location) -> Result<Storage, BackupError> {
        let medium = match &location {
            Location::Folder(path) => Medium::Folder(path.clone()),
            Location::Bucket(url) => Medium::Bucket((self.buckets)(&url.to_string()).map_err(BackupError::Settings)?),
        };
        Ok(Storage { location, machine: self.clone(), medium })
    }

    /// Creates a file that has no name, so that it is deleted however the process ends.
    pub(super) fn temporary_file(&self) -> Result<File, BackupError> {
        let path = self.scratch.join(format!(".flotilla-state-{:016x}", self.host.entropy.u64()));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|file| fs::remove_file(&path).map(|()| file)).map_err(self.scratch_error())
    }

    pub(super) fn scratch_error(&self) -> impl FnOnce(io::Error) -> BackupError {
        BackupError::io("write a temporary copy of the state in", self.scratch.clone())
    }
}

impl Storage {
    pub(super) fn is_bucket(&self) -> bool {
        matches!(self.medium, Medium::Bucket(_))
    }

    /// Returns the bucket, for writing to it.
    pub(super) fn bucket(&self) -> Result<&Arc<dyn Bucket>, BackupError> {
        if let Medium::Bucket(bucket) = &self.medium {
            Ok(bucket)
        } else {
            Err(BackupError::Usage("a bucket is needed"))
        }
    }

    /// Returns the conversion of a bucket's error about `name`.
    pub(super) fn failed(&self, operation: &'static str, name: &str) -> impl Fn(BucketError) -> BackupError + use<> {
        let at = self.location.join(name);
        move |source| BackupError::Bucket { operation, at: at.clone(), source }
    }

    /// Lists the files below `folder`, in any order. A missing folder has none.
    pub(super) fn list(&self, folder: &str) -> LocalBoxStream<'static, Result<ListedObject, BackupError>> {
        match &self.medium {
            Medium::Bucket(bucket) => bucket.list(folder).map_err(self.failed("list", folder)).boxed_local(),
            Medium::Folder(root) => {
                let mut walk = Walk { root: root.clone(), open: Vec::new() };
                let entered = walk.enter(folder.to_owned()).err().map(Err);
                stream::iter(entered.into_iter().chain(std::iter::from_fn(move || walk.next().transpose())))
                    .boxed_local()
            }
        }
    }

    /// Begins to read a file. Returns `None` if it does not exist.
    pub(super) async fn read(&self, name: &str) -> Result<Option<Content>, BackupError> {
        let (len, body) = match &self.medium {
            Medium::Folder(root) => match open_with_len(&root.join(name)) {
                Ok((file, len)) => (len, Body::File(file)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(error) => return Err(BackupError::io("read", root.join(name))(error)),
            },
            Medium::Bucket(bucket) => match bucket.get(name, 0).await {
                Ok(object) => (object.len, Body::Object(object.body)),
                Err(BucketError::NotFound(_)) => return Ok(None),
                Err(error) => return Err(self.failed("read", name)(error)),
            },
        };
        Ok(Some(Content { len, at: self.location.join(name), body }))
    }

    /// Reads a small file. Returns `None` if it does not exist.
    pub(super) async fn read_small(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        let Some(mut content) = self.read(name).await? else { return Ok(None) };
        let mut bytes = Vec::new();
        while let Some(chunk) = content.chunk().await? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() as u64 > SMALL_FILE_BYTES {
                return Err(BackupError::TooLarge(content.at));
            }
        }
        Ok(Some(bytes))
    }

    /// Opens a file for reading it many times. That of a bucket is downloaded first.
    pub(super) async fn open_file(&self, name: &str) -> Result<File, BackupError> {
        let mut content = self.read(name).await?.ok_or_else(|| BackupError::Missing(self.location.join(name)))?;
        if let Body::File(file) = content.body {
            return Ok(file);
        }
        let mut file = self.machine.temporary_file()?;
        while let Some(chunk) = content.chunk().await? {
            file.write_all(&chunk).map_err(self.machine.scratch_error())?;
        }
        Ok(file)
    }

    /// Writes a list of numbers to a bucket, in the format of a keep list.
    pub(super) async fn write_list(&self, name: &str, numbers: Vec<u64>) -> Result<(), BackupError> {
        keep_lists::write(&**self.bucket()?, name, numbers).await.map_err(self.failed("write", name))
    }

    /// Runs `work` on each item, which comes with its size. In a bucket several small ones run at once, which hides the
    /// latency of its requests.
    pub(super) async fn for_each<T>(
        &self,
        items: impl Stream<Item = Result<(T, u64), BackupError>>,
        work: impl AsyncFn(T) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let width = if self.is_bucket() { BUCKET_SLOTS } else { 1 };
        let (slots, work) = (&Semaphore::new(width as usize), &work);
        let run = |(item, len): (T, u64)| async move {
            let _slots = slots.acquire_many((1 + len / SLOT_BYTES).min(width.into()) as u32).await;
            work(item).await
        };
        items.try_for_each_concurrent(width as usize, run).await
    }
}

impl Content {
    /// Returns the next bytes, or `None` at the end.
    pub(super) async fn chunk(&mut self) -> Result<Option<Bytes>, BackupError> {
        match &mut self.body {
            Body::File(file) => {
                let mut bytes = Vec::with_capacity(self.len.min(READ_BYTES) as usize);
                match file.take(READ_BYTES).read_to_end(&mut bytes) {
                    Ok(count) => Ok((count > 0).then(|| bytes.into())),
                    Err(error) => Err(BackupError::io("read", self.at.to_string())(error)),
                }
            }
            Body::Object(body) => body.chunk().await.transpose().map_err(|error| {
                let source = BucketError::Unavailable(flotilla_base::causes(&error));
                BackupError::Bucket { operation: "read", at: self.at.clone(), source }
            }),
        }
    }
}

fn open_with_len(path: &Path) -> io::Result<(File, u64)> {
    let file = File::open(path)?;
    let len = file.metadata()?.len();
    Ok((file, len))
}

/// A listing of a folder and those below it.
struct Walk {
    root: PathBuf,
    /// The folders that are being listed, outermost first.
    open: Vec<(String, ReadDir)>,
}

impl Walk {
    fn enter(&mut self, folder: String) -> Result<(), BackupError> {
        match fs::read_dir(self.root.join(&folder)) {
            Ok(entries) => self.open.push((folder, entries)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            Err(error) => return Err(BackupError::io("list", self.root.join(folder))(error)),
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<ListedObject>, BackupError> {
        while let Some((folder, entries)) = self.open.last_mut() {
            let Some(entry) = entries.next() else {
                self.open.pop();
                continue;
            };
            let entry = entry.map_err(BackupError::io("list", self.root.join(&folder)))?;
            let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
            match fs::metadata(entry.path()) {
                Ok(found) if !found.is_dir() => return Ok(Some(ListedObject { name, len: found.len() })),
                Ok(_) if self.open.len() < MAX_DEPTH => self.enter(name)?,
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(BackupError::io("examine", entry.path())(error));
                }
                _ => {}
            }
        }
        Ok(None)
    }
}
