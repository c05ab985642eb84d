//! Helpers that read and write local files: size-limited input, YAML parsing, atomic replacement and files for secrets.

pub(crate) mod atomic_file;
pub(crate) mod input;
pub(crate) mod local_path;
pub(crate) mod output_file;
pub(crate) mod private_file;
pub(crate) mod yaml;
