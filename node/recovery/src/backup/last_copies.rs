//! Finds the *last copies* in a backup's state: cached blobs that a repository can no longer fetch. Nodes never evict
//! them, and a backup needs them like pushed blobs.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use flotilla_base::store::{PAGE_ROWS, Row, Rows, StoreError, Table};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Settings,
    cache_rule::CacheRule,
    document::{CacheRuleContent, DocumentId, Documents},
};
use flotilla_state::{BackupRow, RefetchInputs, Tables};

#[derive(Default)]
pub(super) struct LastCopies(HashSet<u64>);

/// Collects the rows that decide. The links come after the blobs, but before the rules' options.
#[derive(Default)]
pub(super) struct LastCopySearch {
    cached: HashSet<u64>,
    links: BTreeMap<Name, Vec<u64>>,
    rules: RuleRows,
}

#[derive(Default)]
struct RuleRows(BTreeMap<(Table, Vec<u8>), Bytes>);

/// Shortens a digest to save memory. If two collide, one more blob is backed up.
pub(super) fn short(digest: &Digest) -> u64 {
    blake3::hash(&digest.key()).as_bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

impl LastCopies {
    pub(super) fn contains(&self, digest: &Digest) -> bool {
        self.0.contains(&short(digest))
    }
}

impl LastCopySearch {
    pub(super) fn note(&mut self, (table, key, bytes): &(Table, Bytes, Bytes), row: &BackupRow) {
        match row {
            BackupRow::Blob(digest, record) if !record.is_durable() => drop(self.cached.insert(short(digest))),
            BackupRow::Link(name, digest) if self.cached.contains(&short(digest)) => {
                self.links.entry(name.clone()).or_default().push(short(digest));
            }
            _ if BackupRow::RULE_TABLES.contains(table) => {
                self.rules.0.insert((*table, key.to_vec()), bytes.clone());
            }
            _ => {}
        }
    }

    pub(super) fn finish(self, settings: &Settings) -> Result<LastCopies, StoreError> {
        let tables = Tables::of(&self.rules);
        let rules = tables.rules()?;
        let content = |rule: &CacheRule| tables.document(&DocumentId::of::<CacheRuleContent>(rule.prefix.as_str()));
        let documents = rules.iter().map(content).filter_map(Result::transpose).collect::<Result<Documents, _>>()?;
        let (inputs, mut found) =
            (RefetchInputs { rules: &rules, documents: &documents, settings, tables }, HashSet::new());
        for (repository, blobs) in self.links {
            if !inputs.can_refetch(&repository)? {
                found.extend(blobs);
            }
        }
        Ok(LastCopies(found))
    }
}

impl Rows for RuleRows {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.0.get(&(table, key.to_vec())).cloned())
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        let rows = self.0.range((table, from.to_vec())..).take_while(|((other, _), _)| *other == table);
        Ok(rows.take(limit.min(PAGE_ROWS)).map(|((_, key), row)| (key.clone().into(), row.clone())).collect())
    }
}
