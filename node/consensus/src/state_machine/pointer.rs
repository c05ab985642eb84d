//! The file `state/current`, which has the number of the current state store.

use std::{io, path::Path};

use flotilla_base::{ByteLen, codec, store::StoreError};
use flotilla_runtime::{Disk, read_file, write_file};
use flotilla_state::Tables;

use super::store_factory::Generation;
use crate::StartError;

/// With this format, a release up to 0.3.0 finds no rows in the store, and rebuilds them from the snapshot and the log.
const FORMAT: u8 = 1;
/// This format has the same content. It keeps those releases from starting once they cannot read the snapshot.
const COMPRESSED_FORMAT: u8 = 2;
const LIMIT: ByteLen = ByteLen(64);

/// Makes `generation` the current store. Call it again when the level has risen.
pub(crate) fn set_current_generation(
    disk: &dyn Disk,
    pointer: &Path,
    generation: &Generation,
) -> Result<(), StoreError> {
    let format = if Tables::of(generation).meta()?.compresses_snapshots() { COMPRESSED_FORMAT } else { FORMAT };
    let content = codec::encode(format, &generation.number()).map_err(io::Error::other);
    let written = content.and_then(|content| write_file(disk, pointer, &content));
    written.map_err(|source| StoreError::Io { operation: "write state/current", source })
}

pub(crate) fn read_current_generation(disk: &dyn Disk, pointer: &Path) -> Result<u64, StartError> {
    let io = |source| StartError::Io { operation: "read", path: pointer.to_owned(), source };
    let Some(bytes) = read_file(disk, pointer, LIMIT.0).map_err(io)? else { return Ok(0) };
    let format = if bytes.starts_with(&[FORMAT]) { FORMAT } else { COMPRESSED_FORMAT };
    codec::decode_version(format, LIMIT, &bytes)
        .map_err(|source| StartError::Record { path: pointer.to_owned(), source })
}
