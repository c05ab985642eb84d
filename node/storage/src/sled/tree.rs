//! The rows on disk: a sled database of packs, with its journal and its file of large values.
//!
//! sled has these keys:
//! - `LIVE` and a range's end → the range's pack. The ranges cover all keys without a gap.
//! - `SAVED`, a flush's number and a range's end → a replaced pack, which the frozen views of that flush still read.
//! - `TOTALS` → the [`Totals`].
//!
//! Readers take no lock. During a flush they may get a row's old or new cell, so they must prefer the flushed buffer.

mod plan;

use std::{
    fs::File,
    io,
    ops::Bound::{Excluded, Included},
};

use bytes::Bytes;
use flotilla_base::{ByteLen, codec};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::{
    buffer::Change,
    damage, database,
    folders::Folder,
    journal::Journal,
    pack::{self, Pack, Pair, Pairs},
    values::Values,
};

const LIVE: u8 = 0;
const SAVED: u8 = 1;
const TOTALS: u8 = 2;
const FORMAT: u8 = 1;
/// How often a reader looks for a pack. It can miss one that a flush is splitting or joining at that moment.
const LOOKUPS: usize = 8;
/// The number of saved packs that one flush removes, after their views have ended.
const REMOVED_PER_FLUSH: usize = 20_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Totals {
    pub(super) flushes: u64,
    /// The size of the live packs.
    pub(super) pack_bytes: u64,
    /// The size of the large values that the live packs refer to.
    pub(super) value_bytes: u64,
}

pub(super) struct Tree {
    pub(super) db: sled::Db,
    log: File,
    journal: Journal,
    pub(super) values: Values,
    totals: Mutex<Totals>,
    /// For each table, the pack that was read last. Most reads go to a small table, or to a neighbour of the last row.
    recent: Box<[Mutex<RecentPack>]>,
    // Fields are dropped in order, so the files are closed before their folder may be removed.
    pub(super) folder: Folder,
}

#[derive(Default)]
struct RecentPack {
    pack: Option<Pack>,
    /// The number of flushes that have emptied this slot. A pack that was read before one of them may be outdated.
    resets: u64,
}

impl Tree {
    /// Creates a tree without rows in an empty folder.
    pub(super) fn create(folder: Folder) -> io::Result<Self> {
        let tree = Self::open_files(folder)?;
        for (end, pack) in pack::encode(&[], None, 0, &[]) {
            tree.totals.lock().pack_bytes += pack.len() as u64;
            tree.db.insert(key_of(&[LIVE], end.as_deref()), pack)?;
        }
        tree.db.insert([TOTALS], encode_totals(tree.totals())?)?;
        tree.db.flush()?;
        Ok(tree)
    }

    pub(super) fn open(folder: Folder) -> io::Result<Self> {
        let tree = Self::open_files(folder)?;
        match tree.journal.unfinished()? {
            Some(writes) => tree.finish_flush(writes)?,
            None => tree.journal.clear()?,
        }
        let totals = tree.db.get([TOTALS])?.and_then(|totals| codec::decode_version(FORMAT, ByteLen(64), &totals).ok());
        *tree.totals.lock() = totals.ok_or_else(|| damage("the store's totals are missing"))?;
        tree.remove_saved_packs(&[], usize::MAX)?;
        Ok(tree)
    }

    fn open_files(folder: Folder) -> io::Result<Self> {
        let dir = folder.path();
        let (db, log) = (database::open(dir)?, File::open(dir.join(database::LOG))?);
        let (journal, values) = (Journal::open(dir)?, Values::open(dir)?);
        let recent = (0..=u8::MAX).map(|_| Mutex::default()).collect();
        Ok(Self { db, log, journal, values, totals: Mutex::default(), recent, folder })
    }

    pub(super) fn totals(&self) -> Totals {
        *self.totals.lock()
    }

    pub(super) fn disk_bytes(&self) -> io::Result<u64> {
        Ok(self.log.metadata()?.len() + self.values.file_bytes()?)
    }

    /// Returns a row's value as of the flush with the number `flush`.
    pub(super) fn get(&self, key: &[u8], flush: u64) -> io::Result<Option<Bytes>> {
        let row = self.rows(key, flush)?.pack.rows.next().filter(|(found, _)| found == key);
        row.map(|(_, cell)| self.values.load(key, &cell)).transpose()
    }

    /// Returns the keys and cells from the key `from` on, as of the flush with the number `flush`.
    pub(super) fn rows(&self, from: &[u8], flush: u64) -> io::Result<Cursor<'_>> {
        let mut pack = self.live_pack_with(from)?;
        if pack.flush > flush {
            pack = self.pack_with(&saved_for(flush), from)?;
        }
        pack.rows.seek(from);
        Ok(Cursor { tree: self, flush, pack })
    }

    fn live_pack_with(&self, key: &[u8]) -> io::Result<Pack> {
        let mut recent = self.recent[key.first().map_or(0, |table| usize::from(*table))].lock();
        if let Some(pack) = recent.pack.as_ref().filter(|pack| *pack.start <= *key && pack.ends_after(key)) {
            return Ok(pack.clone());
        }
        let resets = recent.resets;
        let pack = MutexGuard::unlocked(&mut recent, || self.pack_with(&[LIVE], key))?;
        if recent.resets == resets {
            recent.pack = Some(pack.clone());
        }
        Ok(pack)
    }

    fn pack_with(&self, prefix: &[u8], key: &[u8]) -> io::Result<Pack> {
        for _ in 0..LOOKUPS {
            let ends = (Excluded(key_of(prefix, Some(key))), Included(key_of(prefix, None)));
            let Some((end, encoded)) = self.db.range(ends).next().transpose()? else { continue };
            let pack = Pack::decode(end[prefix.len()..].strip_prefix(&[0]), encoded)?;
            if *pack.start <= *key {
                return Ok(pack);
            }
        }
        Err(damage("a pack of rows is missing"))
    }

    /// Writes the sorted `changes` atomically, and syncs them. `views` has the flush of each frozen view. Only one
    /// caller may run this at a time, and nobody after an error.
    pub(super) fn flush(&self, changes: &mut dyn Iterator<Item = Change<'_>>, views: &[u64]) -> io::Result<()> {
        let writes = self.begin_flush(changes, views)?;
        self.finish_flush(writes)?;
        self.remove_saved_packs(views, REMOVED_PER_FLUSH)
    }

    pub(super) fn begin_flush(
        &self,
        changes: &mut dyn Iterator<Item = Change<'_>>,
        views: &[u64],
    ) -> io::Result<Pairs> {
        let (writes, totals) = plan::writes_for(self, self.values.store(changes)?, views)?;
        self.journal.record(&writes)?;
        *self.totals.lock() = totals;
        Ok(writes)
    }

    fn finish_flush(&self, writes: Pairs) -> io::Result<()> {
        for write in writes {
            self.write(&write)?;
        }
        for mut recent in self.recent.iter().map(Mutex::lock) {
            *recent = RecentPack { pack: None, resets: recent.resets + 1 };
        }
        database::sync(&self.db, &self.log, self.folder.path())?;
        self.journal.clear()
    }

    pub(super) fn write(&self, (key, value): &Pair) -> io::Result<()> {
        if value.is_empty() { self.db.remove(key) } else { self.db.insert(key, &value[..]) }?;
        Ok(())
    }

    fn remove_saved_packs(&self, views: &[u64], limit: usize) -> io::Result<()> {
        let oldest = views.iter().copied().min().unwrap_or(u64::MAX);
        for key in self.db.range(saved_for(0)..saved_for(oldest)).keys().take(limit) {
            self.db.remove(key?)?;
        }
        Ok(())
    }
}

pub(super) struct Cursor<'a> {
    tree: &'a Tree,
    flush: u64,
    pack: Pack,
}

impl Cursor<'_> {
    pub(super) fn next(&mut self) -> io::Result<Option<Pair>> {
        loop {
            match (self.pack.rows.next(), &self.pack.end) {
                (None, Some(end)) => *self = self.tree.rows(end, self.flush)?,
                (row, _) => return Ok(row),
            }
        }
    }
}

/// Returns sled's key for the pack that ends at `end`.
fn key_of(prefix: &[u8], end: Option<&[u8]>) -> Vec<u8> {
    [prefix, &[end.is_none().into()], end.unwrap_or_default()].concat()
}

fn saved_for(flush: u64) -> Vec<u8> {
    [[SAVED].as_slice(), &flush.to_be_bytes()].concat()
}

fn encode_totals(totals: Totals) -> io::Result<Vec<u8>> {
    codec::encode(FORMAT, &totals).map_err(io::Error::other)
}
