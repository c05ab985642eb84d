//! The file that `--output` names. A regular file is replaced atomically. A pipe, a device or an open descriptor is
//! written into, as a shell would do.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufWriter, IsTerminal, Write},
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

use super::atomic_file;
use crate::{error::CliError, output::terminal};

const BUFFER_BYTES: usize = 1 << 20;

/// Returns whether `path` leads to a pipe, a device, a socket or an open descriptor such as `/dev/stdout`. Such a path
/// must never be renamed or replaced.
pub fn is_special_file(path: &Path) -> bool {
    let is_descriptor = |link: PathBuf| {
        let folder = link.parent().and_then(|folder| folder.canonicalize().ok());
        folder.is_some_and(|folder| folder.starts_with("/proc") && folder.ends_with("fd"))
    };
    fs::metadata(path).is_ok_and(|found| !found.is_file() && !found.is_dir())
        || atomic_file::link_chain(path).any(is_descriptor)
}

/// An output that is being written. Dropping it before [`OutputFile::finish`] leaves a regular file as it was.
pub(crate) struct OutputFile {
    path: PathBuf,
    /// The file that will replace `path`. `None` if `path` is special.
    temporary: Option<PathBuf>,
    file: BufWriter<File>,
    is_stdout: bool,
}

impl OutputFile {
    /// Opens the output. For a named pipe, this waits for a reader.
    pub(crate) fn create(path: &Path) -> Result<Self, CliError> {
        let buffered = |file| BufWriter::with_capacity(BUFFER_BYTES, file);
        if is_special_file(path) {
            let stdout = stdout_at(path);
            let is_stdout = stdout.is_some();
            // A descriptor of a regular file may come from `>>`.
            let open = || OpenOptions::new().write(true).append(path.is_file()).open(path);
            let file = stdout.map_or_else(open, Ok).map_err(failed(path))?;
            return Ok(Self { path: path.to_owned(), temporary: None, file: buffered(file), is_stdout });
        }
        let path = atomic_file::resolve_links(path.to_owned());
        atomic_file::check_replaceable(&path)?;
        let temporary = atomic_file::temporary(&path);
        let file = OpenOptions::new().write(true).create_new(true).open(&temporary).map_err(failed(&path))?;
        Ok(Self { path, temporary: Some(temporary), file: buffered(file), is_stdout: false })
    }

    /// Returns whether the output is this process's standard output, to which nothing else may then be printed.
    pub(crate) fn is_stdout(&self) -> bool {
        self.is_stdout
    }

    /// Refuses a terminal, which would act on the control characters in binary data.
    pub(crate) fn for_binary_data(self) -> Result<Self, CliError> {
        match self.file.get_ref().is_terminal() {
            true => Err(failed(&self.path)(io::Error::other("it is a terminal; name a file, or use a pipe"))),
            false => Ok(self),
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.file.write_all(bytes).map_err(failed(&self.path))
    }

    /// Syncs the output, gives it its final name and returns that. A crash never leaves a partial file under that name.
    pub(crate) fn finish(mut self) -> Result<PathBuf, CliError> {
        self.file.flush().map_err(failed(&self.path))?;
        match self.file.get_ref().sync_all() {
            // Pipes and most devices cannot be synced.
            Err(error) if self.temporary.is_none() && error.kind() == io::ErrorKind::InvalidInput => {}
            synced => synced.map_err(failed(&self.path))?,
        }
        if let Some(temporary) = &self.temporary {
            atomic_file::rename(temporary, &self.path)?;
        }
        Ok(self.path.clone())
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            // After the rename it no longer exists.
            let _ = fs::remove_file(temporary);
        }
    }
}

/// Returns standard output if `path` leads to it. Opening it again by name fails for a socket or another user's pipe.
fn stdout_at(path: &Path) -> Option<File> {
    let stdout = File::from(terminal::stdout().unescaped().as_fd().try_clone_to_owned().ok()?);
    let (own, named) = (stdout.metadata().ok()?, fs::metadata(path).ok()?);
    ((own.dev(), own.ino()) == (named.dev(), named.ino())).then_some(stdout)
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |source| CliError::WriteFile { path: path.to_owned(), source }
}
