//! A file for a new secret, readable only by its owner. The file is created first, and the secret is generated
//! afterwards. So if the file cannot be created, no secret is lost.

use std::{
    fs::OpenOptions,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use crate::error::CliError;

pub(crate) struct PrivateFile {
    path: PathBuf,
    file: std::fs::File,
}

impl PrivateFile {
    /// Creates the file with mode 0600.
    ///
    /// # Errors
    /// Fails if the file cannot be created or already exists, since an existing file may contain another secret.
    pub(crate) fn create(path: &Path) -> Result<Self, CliError> {
        let failed = |source| CliError::WriteFile { path: path.to_owned(), source };
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(failed)?;
        Ok(Self { path: path.to_owned(), file })
    }

    /// Writes `text`, syncs the file and returns its path.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn write(mut self, text: &str) -> Result<PathBuf, CliError> {
        let written = self.file.write_all(text.as_bytes()).and_then(|()| self.file.sync_all());
        match written {
            Ok(()) => Ok(self.path),
            Err(source) => Err(CliError::WriteFile { path: self.path, source }),
        }
    }

    /// Removes the empty file after creating the secret has failed.
    pub(crate) fn discard(self) {
        // Ignore a failure to remove the file. The caller reports why creating the secret failed, which matters more.
        let _ = std::fs::remove_file(self.path);
    }
}
