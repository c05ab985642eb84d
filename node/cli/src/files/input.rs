//! Opens the files and the standard input that commands read. [`flotilla_base::text`] decodes them.

use std::{fs::File, io, path::Path};

use flotilla_base::{ByteLen, text};

use crate::error::CliError;

/// The size limit for policies, lists and configuration files. It is far above the longest policy that the API accepts.
pub(crate) const DOCUMENT_LIMIT: ByteLen = ByteLen::mib(1);

/// The file name that stands for standard input.
pub(crate) const STDIN: &str = "-";

/// Reads a text file, for callers that have their own error type.
pub(crate) fn file(path: &Path, limit: ByteLen) -> io::Result<String> {
    text::read(File::open(path)?, limit)
}

/// Reads a text file, or standard input if `path` is `-`.
pub(crate) fn read(path: &Path, limit: ByteLen) -> Result<String, CliError> {
    text::decode(&bytes(path, limit)?).map_err(|source| failed(path, source))
}

/// Returns the entries of a list that has one per line, and in which `#` starts a comment.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = String> {
    let entries = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    entries.filter(|entry| !entry.is_empty()).map(str::to_owned)
}

/// Reads a password or token from a file, or from standard input if `path` is `-`.
pub(crate) fn secret(path: &Path, limit: ByteLen) -> Result<String, CliError> {
    text::decode_secret(&bytes(path, limit)?).map_err(|source| failed(path, source))
}

/// Reads a file without decoding it, or standard input if `path` is `-`.
pub(crate) fn bytes(path: &Path, limit: ByteLen) -> Result<Vec<u8>, CliError> {
    let read = match path == Path::new(STDIN) {
        true => text::read_bytes(io::stdin().lock(), limit),
        false => File::open(path).and_then(|file| text::read_bytes(file, limit)),
    };
    read.map_err(|source| failed(path, source))
}

/// Returns the name of an input for messages.
pub(crate) fn name(path: &Path) -> &Path {
    if path == Path::new(STDIN) { Path::new("standard input") } else { path }
}

pub(crate) fn failed(path: &Path, source: io::Error) -> CliError {
    CliError::ReadFile { path: name(path).to_owned(), source }
}
