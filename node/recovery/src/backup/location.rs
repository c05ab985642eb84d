//! Where backups are kept: in a folder, or below a bucket's URL.

use std::{ffi::OsStr, fmt, path::PathBuf};

use flotilla_upstream::BucketUrl;

use super::BackupError;

/// A folder or a file, on this machine or in a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Folder(PathBuf),
    Bucket(BucketUrl),
}

impl Location {
    /// Reads a bucket's URL or a folder's path.
    ///
    /// # Errors
    /// Returns the reason. It does not quote the text, which may contain a password.
    pub(super) fn parse(text: &OsStr) -> Result<Self, String> {
        match text.to_str() {
            Some("") => Err("must not be empty".to_owned()),
            Some(url) if BucketUrl::is_url(url) => {
                url.parse().map(Self::Bucket).map_err(|why| format!("invalid URL: {why}"))
            }
            _ if flotilla_cli::check_path(text.as_ref()).is_ok() => Ok(Self::Folder(text.into())),
            _ => Err("must be a folder on this machine, or a bucket's URL such as s3://BUCKET/PATH. If a local name \
                      is meant, begin it with ./"
                .to_owned()),
        }
    }

    /// Like [`Location::parse`], for the value of the command line's `argument`.
    pub(super) fn of_argument(argument: &'static str, text: &OsStr) -> Result<Self, BackupError> {
        Self::parse(text).map_err(|reason| BackupError::Argument { argument, reason })
    }

    pub(super) fn join(&self, name: &str) -> Self {
        match self {
            Self::Folder(path) => Self::Folder(path.join(name)),
            Self::Bucket(url) => Self::Bucket(url.with_path(&format!("{}/{name}", url.path()))),
        }
    }

    /// Returns a name that does not depend on the working directory.
    pub(super) fn absolute(&self) -> String {
        match self {
            Self::Folder(path) => std::path::absolute(path).as_ref().unwrap_or(path).display().to_string(),
            Self::Bucket(url) => url.to_string(),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(f),
            Self::Bucket(url) => url.fmt(f),
        }
    }
}
