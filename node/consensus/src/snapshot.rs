//! Snapshots, each of which is the entire state in one file. The file is a sequence of length-prefixed frames followed
//! by their BLAKE3 hash. The frames are a header, the rows of all tables, and the row count.
//!
//! Invariant: a file named `*.snapshot` is complete and synced, because it is written under a temporary name and then
//! renamed.
//!
//! A snapshot includes the manifests' bytes, although its receiver may have them. Sending digests would need a second
//! protocol, and a state between "installed" and "complete". An interrupted transfer starts from the beginning.

pub(crate) mod builder;
pub(crate) mod download;
pub(crate) mod export;
mod folder;
mod frames;
pub(crate) mod named_meta;
pub(crate) mod receive;

pub(crate) use folder::SnapshotFolder;
pub use frames::{StateRows, TableRow};
pub(crate) use frames::{load, read_header, verify, write_error};
