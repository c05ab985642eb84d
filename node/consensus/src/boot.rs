use std::path::Path;

use flotilla_base::{BootId, ByteLen, codec};
use flotilla_runtime::{Disk, read_file, write_file};

use crate::StartError;

const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen(64);

/// Increments and returns the boot counter, which is part of every operation id. The new value is written to disk
/// before use, so two runs of the node never use the same id. Does blocking I/O.
pub(crate) fn next_boot(disk: &dyn Disk, dir: &Path) -> Result<BootId, StartError> {
    let path = dir.join("boot");
    let io = |operation| {
        let path = path.clone();
        move |source| StartError::Io { operation, path, source }
    };
    let record = |source| StartError::Record { path: path.clone(), source };
    disk.create_dir(dir).map_err(io("create the folder of"))?;
    let last: u64 = match read_file(disk, &path, LIMIT.0).map_err(io("read"))? {
        Some(bytes) => codec::decode_version(FORMAT, LIMIT, &bytes).map_err(record)?,
        None => 0,
    };
    let next = last.saturating_add(1);
    write_file(disk, &path, &codec::encode(FORMAT, &next).map_err(record)?).map_err(io("write"))?;
    Ok(BootId(next))
}
