//! Works out the writes to sled that bring changed rows into their packs.
//!
//! Invariant: after each single write, the first pack that ends after a key has that key in its range. Readers rely on
//! it. So an old pack is saved first, then the new packs are written in ascending order, and then old ones are removed.

use std::{io, iter::Peekable, vec};

use bytes::Bytes;

use super::{LIVE, TOTALS, Totals, Tree, encode_totals, key_of, saved_for};
use crate::sled::{
    pack::{self, Pack, Pair, Pairs, put_pair},
    values::{CellChange, bytes_in_file},
};

struct Plan<'a> {
    changes: Peekable<vec::IntoIter<CellChange<'a>>>,
    views: &'a [u64],
    writes: Vec<u8>,
    totals: Totals,
}

/// Returns the writes for the sorted `changes`, and the tree's totals after them.
pub(super) fn writes_for(tree: &Tree, changes: Vec<CellChange<'_>>, views: &[u64]) -> io::Result<(Pairs, Totals)> {
    let mut plan = Plan { changes: changes.into_iter().peekable(), views, writes: Vec::new(), totals: tree.totals() };
    plan.totals.flushes += 1;
    while let Some((key, _)) = plan.changes.peek() {
        let pack = tree.pack_with(&[LIVE], key)?;
        plan.replace(tree, pack)?;
    }
    put_pair(&mut plan.writes, &[TOTALS], &encode_totals(plan.totals)?);
    Ok((Pairs(plan.writes.into()), plan.totals))
}

impl Plan<'_> {
    /// Replaces `pack`. If few of its rows remain, it is joined with the packs after it.
    fn replace(&mut self, tree: &Tree, mut pack: Pack) -> io::Result<()> {
        let (start, mut rows, mut joined) = (pack.start.clone(), Vec::new(), Vec::new());
        self.take_rows(&pack, &mut rows);
        while let Some(end) = pack.end.take_if(|_| pack::bytes_of(&rows) < pack::FULL_BYTES / 4) {
            pack = tree.pack_with(&[LIVE], &end)?;
            self.take_rows(&pack, &mut rows);
            joined.push(end);
        }
        for (end, encoded) in pack::encode(&start, pack.end.as_deref(), self.totals.flushes, &rows) {
            self.totals.pack_bytes += encoded.len() as u64;
            put_pair(&mut self.writes, &key_of(&[LIVE], end.as_deref()), &encoded);
            joined.retain(|old| Some(&old[..]) != end.as_deref());
        }
        // An old pack covers only its own range, so the one before it must stay until it has gone.
        for end in joined.iter().rev() {
            put_pair(&mut self.writes, &key_of(&[LIVE], Some(end)), &[]);
        }
        Ok(())
    }

    /// Saves `pack` for the frozen views that read it, and adds its rows, with their changes, to `rows`.
    fn take_rows(&mut self, pack: &Pack, rows: &mut Vec<Pair>) {
        for flush in self.views.iter().filter(|flush| pack.flush <= **flush) {
            put_pair(&mut self.writes, &key_of(&saved_for(*flush), pack.end.as_deref()), &pack.encoded);
        }
        self.totals.pack_bytes = self.totals.pack_bytes.saturating_sub(pack.encoded.len() as u64);
        let mut old = pack.rows.clone().peekable();
        while let Some((key, cell)) = self.changes.next_if(|(key, _)| pack.ends_after(key)) {
            rows.extend(std::iter::from_fn(|| old.next_if(|(found, _)| **found < *key)));
            if let Some((_, replaced)) = old.next_if(|(found, _)| **found == *key) {
                self.totals.value_bytes = self.totals.value_bytes.saturating_sub(bytes_in_file(&replaced));
            }
            if let Some(cell) = cell {
                self.totals.value_bytes += bytes_in_file(&cell);
                rows.push((Bytes::copy_from_slice(key), cell));
            }
        }
        rows.extend(old);
    }
}
