use std::path::Path;

use flotilla_base::{BootId, ByteLen, codec};
use flotilla_runtime::{Host, read_file, write_file};

use crate::StartError;

const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen(64);

/// Returns the number of this run, which is part of every operation id. It is written to disk before use, and is higher
/// than that of the last run. Does blocking I/O.
///
/// The number follows the clock and has a random part. A mere counter would repeat itself after a rollback of the disk,
/// and the state would take new operations for retries of old ones.
pub(crate) fn next_boot(host: &Host, dir: &Path) -> Result<BootId, StartError> {
    let disk = &*host.disk;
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
    let next = last.max(host.clock.now().0).saturating_add(1 + host.entropy.u64() % 256);
    write_file(disk, &path, &codec::encode(FORMAT, &next).map_err(record)?).map_err(io("write"))?;
    Ok(BootId(next))
}
