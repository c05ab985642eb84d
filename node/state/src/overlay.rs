use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use flotilla_base::{
    LogIndex,
    store::{Batch, Page, Row, Rows, StoreError, Table},
};
use flotilla_oci::Digest;
use flotilla_registry::document::Family;
use parking_lot::Mutex;
use serde::Serialize;

use crate::{
    StateHash, Tables,
    format::{
        self, ARCHIVED_IMAGES, AUTHORITIES, BACKFILLS, BOOKKEEPING, CACHE_RULES, DOCUMENTS, EVENTS, IMAGES,
        KEY_APPLIED, KEY_CONSENSUS, KEY_HASH, MEMBERS, NODES, PULL_COUNTS, REMOTE_DELETIONS, REPLICATION_QUEUE,
        REPOSITORIES, REPOSITORY_USAGE, RINGS, RULE_OPTIONS, SCAN_QUEUE, SCANNERS, SETTINGS, SUPPLIERS, TAGS_BY_DIGEST,
        TEMPLATES, VOTERS,
    },
};

/// Maximum size of the rows that an overlay remembers. A migration reads every manifest.
const MAX_READ_BYTES: usize = 2 << 20;
/// The memory that a remembered row takes besides its key and value.
const ROW_OVERHEAD: usize = 128;

/// Rows by table and key. `None` stands for an absent row.
type RowMap = BTreeMap<Table, BTreeMap<Vec<u8>, Option<Bytes>>>;

/// Buffered writes on top of a store that does not change meanwhile. Commands read through the overlay, so they see
/// their own writes. At the end, all writes are committed as one batch.
pub struct Overlay<'a> {
    base: &'a dyn Rows,
    writes: RowMap,
    reads: Mutex<Reads>,
    changes: Changes,
    /// The hash of the rows that are not in `writes`. Counters change many times, and only their last value is hashed.
    hash: StateHash,
}

/// The rows that were read from the store. Commands read most rows several times, and once more to write them.
#[derive(Default)]
struct Reads {
    rows: RowMap,
    bytes: usize,
}

/// The parts of the [`crate::View`] that a batch has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub rules: bool,
    pub templates: bool,
    pub settings: bool,
    /// Whether nodes, rings, desired voters or authorities changed.
    pub cluster: bool,
    /// Whether a policy, or another document that is needed to handle requests, has changed. Nodes keep these documents
    /// in memory; see [`flotilla_registry::document::Family::is_watched`].
    pub documents: bool,
    /// Whether a repository record was created, changed or deleted. A record includes the policy.
    pub repositories: bool,
    /// The changed rows from which the summaries of repositories are made. Repository records sort first.
    pub summaries: BTreeSet<(Table, Vec<u8>)>,
    /// The repositories whose supplier has changed.
    pub suppliers: BTreeSet<Vec<u8>>,
    pub events: bool,
    /// Whether a replication queue, a backfill, a remote, its deletions or the replication rules changed.
    pub replication: bool,
    /// Whether the queue of scans or the state of a scanner changed.
    pub scans: bool,
    /// Whether an image was deleted or archived, or an attachment lost its tag.
    pub withdrawals: bool,
    /// Blobs that may have to be copied to more nodes. A blob is listed when it is pushed, when it is first added to a
    /// repository, or when one more region must keep it.
    pub blobs: Vec<Digest>,
}

impl<'a> Overlay<'a> {
    /// Creates an empty overlay over `base`.
    ///
    /// # Errors
    /// Fails if the state hash cannot be read.
    pub fn over(base: &'a dyn Rows) -> Result<Self, StoreError> {
        let hash = Tables::of(base).hash()?;
        Ok(Self { base, writes: RowMap::new(), reads: Mutex::default(), changes: Changes::default(), hash })
    }

    /// Returns three things: the batch to commit, which parts of the state changed, and the new state hash.
    ///
    /// The two arguments are written into the batch too:
    /// - `applied` is the index of the last applied log entry.
    /// - `extra` holds bytes that this crate does not interpret. The `consensus` crate keeps its Raft membership there,
    ///   and reads it back with [`crate::Tables::consensus_record`].
    pub fn finish(self, applied: LogIndex, extra: Option<Bytes>) -> (Batch, Changes, StateHash) {
        let Self { writes, changes, mut hash, .. } = self;
        let mut rows = Vec::new();
        for (table, written) in writes {
            for (key, value) in written {
                hash.replace(table, &key, None, value.as_deref());
                rows.push(((table, key), value));
            }
        }
        let mut batch = Batch(rows.into_iter().collect());
        batch.put(BOOKKEEPING, KEY_APPLIED, format::encode_row(&applied));
        batch.put(BOOKKEEPING, KEY_HASH, format::encode_row(&hash));
        if let Some(record) = extra {
            batch.put(BOOKKEEPING, KEY_CONSENSUS, format::encode_verbatim(&record));
        }
        (batch, changes, hash)
    }

    pub(crate) fn note_blob(&mut self, digest: &Digest) {
        if self.changes.blobs.last() != Some(digest) {
            self.changes.blobs.push(*digest);
        }
    }

    pub(crate) fn tables(&self) -> Tables<'_> {
        Tables::of(self)
    }

    pub(crate) fn put<T: Serialize>(&mut self, table: Table, key: Vec<u8>, record: &T) -> Result<(), StoreError> {
        self.write(table, key, Some(format::encode_row(record)))
    }

    pub(crate) fn remove(&mut self, table: Table, key: Vec<u8>) -> Result<(), StoreError> {
        self.write(table, key, None)
    }

    /// Writes or deletes a row. All writes must go through here, to keep the hash and the change flags correct.
    pub(crate) fn write(&mut self, table: Table, key: Vec<u8>, value: Option<Bytes>) -> Result<(), StoreError> {
        match find(&self.writes, table, &key) {
            Some(written) if *written == value => return Ok(()),
            Some(_) => {}
            None => match self.stored(table, &key)? {
                stored if stored == value => return Ok(()),
                stored => self.hash.replace(table, &key, stored.as_deref(), None),
            },
        }
        match table {
            CACHE_RULES | RULE_OPTIONS => self.changes.rules = true,
            SUPPLIERS => drop(self.changes.suppliers.insert(key.clone())),
            TEMPLATES => self.changes.templates = true,
            SETTINGS => self.changes.settings = true,
            DOCUMENTS => {
                self.changes.documents |= is_watched(&key);
                let families = [Family::Replication, Family::Remote, Family::ReplicationAuthor];
                self.changes.replication |= families.iter().any(|family| key.first() == Some(&(*family as u8)));
            }
            REPLICATION_QUEUE | BACKFILLS | REMOTE_DELETIONS => self.changes.replication = true,
            SCAN_QUEUE | SCANNERS => self.changes.scans = true,
            REPOSITORIES | REPOSITORY_USAGE | PULL_COUNTS => {
                self.changes.repositories |= table == REPOSITORIES;
                self.changes.summaries.insert((table, key.clone()));
            }
            IMAGES => self.changes.withdrawals |= value.is_none(),
            ARCHIVED_IMAGES => self.changes.withdrawals = true,
            TAGS_BY_DIGEST => self.changes.withdrawals |= value.is_none() && ends_with_attachment_tag(&key),
            EVENTS => self.changes.events = true,
            NODES | MEMBERS | RINGS | VOTERS | AUTHORITIES => self.changes.cluster = true,
            _ => {}
        }
        self.writes.entry(table).or_default().insert(key, value);
        Ok(())
    }

    fn stored(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let mut reads = self.reads.lock();
        if let Some(row) = find(&reads.rows, table, key) {
            return Ok(row.clone());
        }
        if reads.bytes > MAX_READ_BYTES {
            *reads = Reads::default();
        }
        let row = self.base.get(table, key)?;
        reads.bytes += ROW_OVERHEAD + key.len() + row.as_ref().map_or(0, Bytes::len);
        reads.rows.entry(table).or_default().insert(key.to_vec(), row.clone());
        Ok(row)
    }
}

impl Rows for Overlay<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match find(&self.writes, table, key) {
            Some(written) => Ok(written.clone()),
            None => self.stored(table, key),
        }
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        let range = (Bound::Included(from), Bound::Unbounded);
        let mut writes =
            self.writes.get(&table).map(|rows| rows.range::<[u8], _>(range)).unwrap_or_default().peekable();
        let mut out = Page::new(limit);
        let mut from = from.to_vec();
        // The batch's deletions may remove every row of a page read from the base store. So keep reading pages until
        // the result is full or the base has no more rows.
        while !out.is_full() {
            let page = self.base.page(table, &from, limit)?;
            let Some((last, _)) = page.last() else {
                // A migration writes very many rows, so a page must not visit the ones after it.
                while let Some((key, new)) = writes.next_if(|_| !out.is_full()) {
                    put(&mut out, key, new);
                }
                break;
            };
            from = successor(last);
            for (key, value) in page {
                while let Some((written, new)) = writes.next_if(|(written, _)| written.as_slice() < &*key) {
                    put(&mut out, written, new);
                }
                match writes.next_if(|(written, _)| written.as_slice() == &*key) {
                    Some((_, new)) => put(&mut out, &key, new),
                    None => out.push(key, value),
                }
            }
        }
        Ok(out.into_rows())
    }
}

fn find<'a>(rows: &'a RowMap, table: Table, key: &[u8]) -> Option<&'a Option<Bytes>> {
    rows.get(&table)?.get(key)
}

fn is_watched(document_key: &[u8]) -> bool {
    Family::ALL.iter().any(|family| document_key.first() == Some(&(*family as u8)) && family.is_watched())
}

fn ends_with_attachment_tag(key: &[u8]) -> bool {
    key.rsplit(|byte| *byte == 0).next().is_some_and(|tag| tag.starts_with(b"sha256-") || tag.starts_with(b"sha512-"))
}

/// Appends a pending write to `page`, unless it is a deletion or the page is full.
fn put(page: &mut Page, key: &[u8], new: &Option<Bytes>) {
    if let Some(new) = new
        && !page.is_full()
    {
        page.push(Bytes::copy_from_slice(key), new.clone());
    }
}

/// Returns the smallest key greater than `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
