//! Converts the layout of the releases up to 0.3.0: a sled database in the store's own folder, with a key per row.
//!
//! A row is under `HEAD, table, key`. There it has either `INLINE` and its value, or `SPLIT` and its value's length. A
//! split value is under the keys `PIECE, table, key length, key, piece number`.

use std::{fs, io, path::Path};

use super::{FLUSH_BYTES, buffer::Buffer, damage, database, tree::Tree};

const HEAD: u8 = 0;
const PIECE: u8 = 1;
const INLINE: u8 = 0;
const SPLIT: u8 = 1;

/// Cleans up after an interrupted compaction. It renamed the store to `.old`, and then its copy from `.new`.
#[expect(clippy::disallowed_methods, reason = "sled accesses its folder directly, not through Disk")]
pub(super) fn undo_compaction(dir: &Path) -> io::Result<()> {
    let (old, new) = (dir.with_extension("old"), dir.with_extension("new"));
    if !dir.try_exists()? && old.try_exists()? {
        fs::rename(&old, dir)?;
    }
    [old, new].iter().filter(|left| left.exists()).try_for_each(fs::remove_dir_all)
}

/// Opens the database in `dir` if it has rows. An older release that fails to start leaves an empty one behind.
pub(super) fn open(dir: &Path) -> io::Result<Option<sled::Db>> {
    if !dir.join(database::LOG).try_exists()? {
        return Ok(None);
    }
    let db = database::open(dir)?;
    Ok(db.first()?.map(|_| db))
}

pub(super) fn copy(from: &sled::Db, to: &Tree) -> io::Result<()> {
    tracing::info!("converting the state store to a more compact layout; the node starts afterwards");
    let mut buffer = Buffer::default();
    for row in from.range([HEAD, 0]..[PIECE, 0]) {
        let (key, head) = row?;
        buffer.set(key[1..].to_vec(), Some(value(from, &key, &head)?.into()));
        if buffer.bytes() >= FLUSH_BYTES {
            to.flush(&mut std::mem::take(&mut buffer).changes(&[]), &[])?;
        }
    }
    to.flush(&mut buffer.changes(&[]), &[])
}

fn value(db: &sled::Db, key: &[u8], head: &[u8]) -> io::Result<Vec<u8>> {
    match (key, head) {
        (_, [INLINE, value @ ..]) => Ok(value.to_vec()),
        ([HEAD, table, key @ ..], [SPLIT, len @ ..]) => {
            let prefix = [[PIECE, *table].as_slice(), &(key.len() as u32).to_be_bytes(), key].concat();
            let value = db.scan_prefix(prefix).values().collect::<Result<Vec<_>, _>>()?.concat();
            let is_whole = (value.len() as u32).to_be_bytes() == len;
            is_whole.then_some(value).ok_or_else(|| damage("a piece of a value is missing"))
        }
        _ => Err(damage("a row is malformed")),
    }
}

/// Removes the database's files. The log goes first and for good, because it would be converted again.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    if dir.join(database::LOG).try_exists()? {
        fs::remove_file(dir.join(database::LOG))?;
        fs::File::open(dir)?.sync_all()?;
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_name().to_str() {
            Some(database::LARGE_PAGES) => fs::remove_dir_all(entry.path())?,
            Some(name) if name == "conf" || name.starts_with("snap.") => fs::remove_file(entry.path())?,
            _ => {}
        }
    }
    Ok(())
}
