//! Reads an OCI image layout from a tar archive or a folder.
//!
//! File names in an archive are untrusted, and are never used as paths. Files are looked up only by digest, or by the
//! fixed names in the OCI specification.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, MANIFEST_LIMIT};

use super::{
    digest::has_digest,
    docker::{self, ConvertedImages},
    error::CopyError,
    layout::{DOCKER_FILE, Descriptor, Entries, INDEX_FILE, blob_path},
    tar::{self, Extent},
};
use crate::error::CliError;

/// Maximum bytes of the layout's index, which has an entry for each attachment.
const INDEX_LIMIT: ByteLen = ByteLen::mib(64);

pub(super) struct Layout {
    path: PathBuf,
    files: Files,
    /// The generated index and manifests for a legacy `docker save` archive, which has none of its own.
    converted: Option<ConvertedImages>,
}

enum Files {
    Archive(Arc<File>, BTreeMap<String, Extent>),
    Folder,
}

/// One file of a layout.
pub(super) struct LayoutFile {
    file: Arc<File>,
    place: Extent,
    path: PathBuf,
}

impl Layout {
    pub(super) fn open(path: PathBuf) -> Result<Self, CliError> {
        let read = |source| CliError::ReadFile { path: path.clone(), source };
        let file = File::open(&path).map_err(read)?;
        if file.metadata().map_err(read)?.is_dir() {
            return Ok(Self { path, files: Files::Folder, converted: None });
        }
        let is_wanted =
            |name: &str| name.starts_with("blobs/") || name.ends_with(".json") || name.ends_with("/layer.tar");
        let mut files = tar::list(BufReader::new(&file), is_wanted).map_err(read)?;
        let file = Arc::new(file);
        let read =
            |place: Extent| LayoutFile { file: file.clone(), place, path: path.clone() }.read_all(MANIFEST_LIMIT);
        let converted = match files.get(DOCKER_FILE).copied().filter(|_| !files.contains_key(INDEX_FILE)) {
            Some(saved) => {
                let converted = docker::convert(&read(saved)?, &mut files, read)?;
                Some(converted.map_err(|why| CopyError::Archive { path: path.clone(), why: why.to_owned() })?)
            }
            None => None,
        };
        Ok(Self { files: Files::Archive(file.clone(), files), path: path.clone(), converted })
    }

    /// Returns the descriptors in the layout's index.
    pub(super) fn index(&self) -> Result<Vec<Descriptor>, CliError> {
        if let Some(converted) = &self.converted {
            return Ok(converted.index.clone());
        }
        let index = self.find(INDEX_FILE)?.ok_or_else(|| self.error("contains no images"))?;
        let bytes = index.read_all(INDEX_LIMIT)?;
        let index: Entries =
            serde_json::from_slice(&bytes).map_err(|error| self.error(format!("has a broken index: {error}")))?;
        Ok(index.manifests.unwrap_or_default())
    }

    /// Reads a manifest and verifies its digest. Returns `None` if the layout does not contain it.
    pub(super) fn manifest(&self, digest: &Digest) -> Result<Option<Bytes>, CliError> {
        if let Some(bytes) = self.converted.as_ref().and_then(|converted| converted.manifests.get(digest)) {
            return Ok(Some(bytes.clone()));
        }
        let Some(part) = self.blob(digest)? else { return Ok(None) };
        let bytes = part.read_all(MANIFEST_LIMIT)?;
        match has_digest(&bytes, digest) {
            true => Ok(Some(bytes)),
            false => Err(CopyError::Mismatch { what: format!("{digest} in {}", self.path.display()) }.into()),
        }
    }

    /// Opens a blob. Returns `None` if the layout does not contain it.
    pub(super) fn blob(&self, digest: &Digest) -> Result<Option<LayoutFile>, CliError> {
        self.find(&blob_path(digest))
    }

    /// Returns the total size of the layout's blobs.
    pub(super) fn len_bytes(&self) -> u64 {
        let sum = |sum: u64, len: u64| sum.saturating_add(len);
        match &self.files {
            Files::Archive(_, files) => {
                let blobs = files.iter().filter(|(name, _)| name.starts_with("blobs/"));
                blobs.map(|(_, place)| place.len).fold(0, sum)
            }
            Files::Folder => {
                let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
                let blobs = entries(self.path.join("blobs")).flat_map(|algorithm| entries(algorithm.path()));
                blobs.filter_map(|blob| Some(blob.metadata().ok()?.len())).fold(0, sum)
            }
        }
    }

    pub(super) fn error(&self, why: impl Into<String>) -> CopyError {
        CopyError::Archive { path: self.path.clone(), why: why.into() }
    }

    /// Opens a file of the OCI image layout. `name` is used as a path without any check. It must therefore be a fixed
    /// name such as `index.json`, or be built from a digest.
    fn find(&self, name: &str) -> Result<Option<LayoutFile>, CliError> {
        match &self.files {
            Files::Archive(file, files) => {
                let part = |place: &Extent| LayoutFile { file: file.clone(), place: *place, path: self.path.clone() };
                Ok(files.get(name).map(part))
            }
            Files::Folder => {
                let path = self.path.join(name);
                let file = match File::open(&path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                    file => file.and_then(|file| Ok((file.metadata()?.len(), file))),
                };
                let (len, file) = file.map_err(|source| CliError::ReadFile { path: path.clone(), source })?;
                Ok(Some(LayoutFile { file: Arc::new(file), place: Extent { at: 0, len }, path }))
            }
        }
    }
}

impl LayoutFile {
    pub(super) fn len(&self) -> u64 {
        self.place.len
    }

    /// Reads `limit` bytes starting at offset `at`, or fewer at the end of the file.
    pub(super) fn read(&self, at: u64, limit: u64) -> Result<Bytes, CliError> {
        let len = self.place.len.saturating_sub(at).min(limit);
        let mut bytes = vec![0; usize::try_from(len).unwrap_or_default()];
        let read = self.file.read_exact_at(&mut bytes, self.place.at + at);
        read.map_err(|source| CliError::ReadFile { path: self.path.clone(), source })?;
        Ok(bytes.into())
    }

    /// Reads the complete file, which must be within the size limit for an index or manifest.
    fn read_all(&self, limit: ByteLen) -> Result<Bytes, CliError> {
        if self.place.len > limit.0 {
            let why = format!("has an index or a manifest of more than {} MiB", limit.0 >> 20);
            return Err(CopyError::Archive { path: self.path.clone(), why }.into());
        }
        self.read(0, limit.0)
    }
}
