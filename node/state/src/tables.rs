mod attachments;
mod blobs;
mod cluster;
mod deleted;
mod documents;
pub(crate) mod due;
mod events;
pub(crate) mod following;
pub(crate) mod listing;
pub(crate) mod remotes;
mod replication;
mod scans;
pub(crate) mod spared;
pub(crate) mod wanted;

use bytes::Bytes;
use flotilla_base::{
    LogIndex, Timestamp,
    store::{PAGE_ROWS, Row, Rows, StoreError, Table},
};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{
    Glob, NodeRecord, Prefix, Repository, Settings,
    access::{AccessKey, Robot},
    cache_rule::{CacheRule, CacheRuleOptions, CacheRules},
    image::ImageRecord,
    secret::{Secret, SecretId},
    template::Templates,
};
use serde::de::DeserializeOwned;

use crate::{
    BlobRecord, LinkRecord, ManifestRecord, Meta, StateHash, TagRecord, format::*, meta::Counters, overlay::successor,
};

/// Rows in the first read from the store for a listing. Later reads grow with the number of rows found.
const FIRST_PAGE_ROWS: usize = 4;

/// Rows read per page when scanning the rows of one image or tag.
const WALK_ROWS: usize = 64;

/// Rows read per page when hashing. Small, because rows can be 4 MiB manifests.
const HASHED_ROWS: usize = 64;

/// Typed queries over any source of rows: the store, the pending writes during `apply`, or a point-in-time copy of the
/// store for a snapshot.
///
/// Listings are paged: they return at most `limit` rows (and never more than 1,001) after a given key, in key order.
#[derive(Clone, Copy)]
pub struct Tables<'a>(pub(crate) &'a dyn Rows);

impl<'a> Tables<'a> {
    pub fn of(rows: &'a dyn Rows) -> Self {
        Self(rows)
    }

    pub fn meta(&self) -> Result<Meta, StoreError> {
        Ok(self.row(META, KEY_META)?.unwrap_or_default())
    }

    /// Returns the index of the last applied log entry.
    pub fn applied(&self) -> Result<Option<LogIndex>, StoreError> {
        self.row(BOOKKEEPING, KEY_APPLIED)
    }

    /// Returns the Raft metadata, such as the membership, that the `consensus` crate stored with the last applied
    /// batch. This crate does not interpret the bytes.
    pub fn consensus_record(&self) -> Result<Option<Bytes>, StoreError> {
        let row = self.0.get(BOOKKEEPING, KEY_CONSENSUS)?;
        row.map(|row| decode_verbatim(BOOKKEEPING, &row)).transpose()
    }

    pub fn hash(&self) -> Result<StateHash, StoreError> {
        Ok(self.row(BOOKKEEPING, KEY_HASH)?.unwrap_or_default())
    }

    /// Recomputes the state hash from every row. The result should equal [`Tables::hash`].
    pub fn compute_hash(&self) -> Result<StateHash, StoreError> {
        let mut hash = StateHash::default();
        for table in TABLES.into_iter().filter(|table| *table != BOOKKEEPING) {
            let mut from = Vec::new();
            loop {
                let page = self.0.page(table, &from, HASHED_ROWS)?;
                let Some((last, _)) = page.last() else { break };
                from = successor(last);
                for (key, value) in &page {
                    hash.replace(table, key, None, Some(value));
                }
            }
        }
        Ok(hash)
    }

    pub fn settings(&self) -> Result<Settings, StoreError> {
        Ok(self.row(SETTINGS, KEY_SETTINGS)?.unwrap_or_default())
    }

    pub fn rules(&self) -> Result<CacheRules, StoreError> {
        let rules: CacheRules = self.all::<CacheRule>(CACHE_RULES)?.into_iter().collect();
        let options = self.all::<(Prefix, CacheRuleOptions)>(RULE_OPTIONS)?;
        Ok(rules.with_options(options))
    }

    pub fn templates(&self) -> Result<Templates, StoreError> {
        Ok(self.all(TEMPLATES)?.into_iter().collect())
    }

    pub fn nodes(&self) -> Result<Vec<NodeRecord>, StoreError> {
        self.all(NODES)
    }

    pub fn access_key(&self, id: &str) -> Result<Option<AccessKey>, StoreError> {
        self.row(ACCESS_KEYS, id.as_bytes())
    }

    /// Lists access keys in order of their ids.
    pub fn access_keys(&self, after: Option<&str>, limit: usize) -> Result<Vec<AccessKey>, StoreError> {
        self.list_records(ACCESS_KEYS, after, limit)
    }

    /// Returns whether [`crate::Op::UseToken`] has recorded the token.
    pub fn is_token_used(&self, id: u128, expires_at: Timestamp) -> Result<bool, StoreError> {
        Ok(self.0.get(USED_TOKENS, &used_token_key(expires_at, id))?.is_some())
    }

    pub fn robot(&self, name: &str) -> Result<Option<Robot>, StoreError> {
        self.row(ROBOTS, name.as_bytes())
    }

    /// Returns the globs of the repositories that a robot may push to.
    pub fn robot_pushes(&self, name: &str) -> Result<Vec<Glob>, StoreError> {
        Ok(self.row(ROBOT_PUSHES, name.as_bytes())?.unwrap_or_default())
    }

    pub fn robots(&self, after: Option<&str>, limit: usize) -> Result<Vec<Robot>, StoreError> {
        self.list_records(ROBOTS, after, limit)
    }

    /// Returns a secret by name, even if it is scheduled for deletion.
    pub fn secret(&self, name: &str) -> Result<Option<Secret>, StoreError> {
        self.row(SECRETS, name.as_bytes())
    }

    /// Returns a secret by name or ARN, even if it is scheduled for deletion.
    pub fn secret_by_id(&self, id: &str) -> Result<Option<Secret>, StoreError> {
        for reading in SecretId::candidates(id) {
            if let Some(secret) = self.secret(&reading.name)?.filter(|secret| reading.matches(secret)) {
                return Ok(Some(secret));
            }
        }
        Ok(None)
    }

    pub fn secrets(&self, after: Option<&str>, limit: usize) -> Result<Vec<Secret>, StoreError> {
        self.list_records(SECRETS, after, limit)
    }

    pub fn repository(&self, name: &Name) -> Result<Option<Repository>, StoreError> {
        self.row(REPOSITORIES, name.as_str().as_bytes())
    }

    pub fn repositories(&self, after: Option<&Name>, limit: usize) -> Result<Vec<Repository>, StoreError> {
        let after = after.map(|name| name.as_str().as_bytes());
        let rows = self.scan_prefix(REPOSITORIES, &[], after, limit)?;
        rows.iter().map(|(_, row)| decode_row(REPOSITORIES, row)).collect()
    }

    /// Like [`Tables::repositories`], for those below `prefix`.
    pub fn repositories_below(
        &self,
        prefix: &Prefix,
        after: Option<&Name>,
        limit: usize,
    ) -> Result<Vec<Repository>, StoreError> {
        let after = after.and_then(|name| prefix.rest(name)).map(str::as_bytes);
        let rows = self.scan_prefix(REPOSITORIES, prefix.beginning().as_bytes(), after, limit)?;
        rows.iter().map(|(_, row)| decode_row(REPOSITORIES, row)).collect()
    }

    pub fn repository_count(&self) -> Result<u64, StoreError> {
        Ok(self.counters()?.repositories)
    }

    /// Returns whether the repository is private, which means that some of its content was fetched with an upstream
    /// credential. It stays private even after the cache rule with that credential is deleted.
    pub fn is_private(&self, repository: &Name) -> Result<bool, StoreError> {
        Ok(self.0.get(PRIVATE_REPOSITORIES, repository.as_str().as_bytes())?.is_some())
    }

    pub fn tag(&self, repository: &Name, tag: &Tag) -> Result<Option<TagRecord>, StoreError> {
        self.row(TAGS, &tag_key(repository, tag))
    }

    /// Returns a counter that rises whenever the tag is deleted. If two reads give the same value, the tag was not
    /// deleted in between.
    ///
    /// The counter can also rise because of another tag that shares it. Deleting the repository does not reset it.
    pub fn deletions(&self, repository: &Name, tag: &Tag) -> Result<u64, StoreError> {
        Ok(self.row(DELETIONS, &deletions_key(repository, tag))?.unwrap_or_default())
    }

    pub fn tags(
        &self,
        repository: &Name,
        after: Option<&Tag>,
        limit: usize,
    ) -> Result<Vec<(Tag, TagRecord)>, StoreError> {
        let after = after.map(|tag| tag.as_str().as_bytes());
        let rows = self.scan_prefix(TAGS, &repository_prefix(repository), after, limit)?;
        rows.iter().map(|(key, row)| Ok((read_tag(TAGS, key)?, decode_row(TAGS, row)?))).collect()
    }

    /// Returns the tags that point to `digest`, in order.
    pub fn tags_of(&self, repository: &Name, digest: &Digest) -> Result<Vec<Tag>, StoreError> {
        let mut tags = Vec::new();
        self.walk(TAGS_BY_DIGEST, &digest_prefix(repository, digest), |key| {
            tags.push(read_tag(TAGS_BY_DIGEST, key)?);
            Ok(())
        })?;
        Ok(tags)
    }

    /// Returns the record of a manifest in this repository. A repository serves only manifests that have one.
    pub fn image(&self, repository: &Name, digest: &Digest) -> Result<Option<ImageRecord>, StoreError> {
        self.row(IMAGES, &digest_key(repository, digest))
    }

    pub fn images(
        &self,
        repository: &Name,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<Vec<ImageRecord>, StoreError> {
        let after = after.map(Digest::key);
        let rows = self.scan_prefix(IMAGES, &repository_prefix(repository), after.as_deref(), limit)?;
        rows.iter().map(|(_, row)| decode_row(IMAGES, row)).collect()
    }

    /// Counts a page of the images, indexes and artifacts of all repositories, from the position `from`. Also returns
    /// the next position. The first position is empty, and `None` is the end.
    pub fn count_images(&self, from: &[u8]) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
        let page = self.0.page(IMAGES, from, PAGE_ROWS)?;
        Ok(page.last().map(|(last, _)| (page.len() as u64, successor(last))))
    }

    /// Returns the number of pushed images in the repository.
    pub fn pushed_images(&self, repository: &Name) -> Result<u64, StoreError> {
        Ok(self.row(PUSHED_IMAGES, repository.as_str().as_bytes())?.unwrap_or_default())
    }

    pub fn manifest(&self, digest: &Digest) -> Result<Option<ManifestRecord>, StoreError> {
        self.row(MANIFESTS, &digest.key())
    }

    /// Returns a manifest's exact bytes, whichever repository it belongs to. Before serving them, use [`Tables::image`]
    /// to check that the requested repository has the image.
    pub fn manifest_bytes(&self, digest: &Digest) -> Result<Option<Bytes>, StoreError> {
        let row = self.0.get(MANIFEST_BYTES, &digest.key())?;
        row.map(|row| decode_verbatim(MANIFEST_BYTES, &row)).transpose()
    }

    pub fn blob(&self, digest: &Digest) -> Result<Option<BlobRecord>, StoreError> {
        self.row(BLOBS, &digest.key())
    }

    pub fn link(&self, repository: &Name, digest: &Digest) -> Result<Option<LinkRecord>, StoreError> {
        self.row(LINKS, &digest_key(repository, digest))
    }

    /// Returns the cache rule with the longest prefix that matches `repository`. It gives the same result as
    /// [`CacheRules::resolve`], but does not load all rules.
    pub(crate) fn covering_rule(&self, repository: &Name) -> Result<Option<CacheRule>, StoreError> {
        let mut prefix = repository.as_str();
        while let Some((parent, _)) = prefix.rsplit_once('/') {
            if let Some(rule) = self.row(CACHE_RULES, parent.as_bytes())? {
                return Ok(Some(rule));
            }
            prefix = parent;
        }
        self.row(CACHE_RULES, Prefix::Root.as_str().as_bytes())
    }

    /// Returns whether a manifest list in this repository refers to the manifest.
    pub fn is_child(&self, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
        Ok(!self.scan_prefix(CHILDREN, &digest_prefix(repository, digest), None, 1)?.is_empty())
    }

    /// Returns the manifest lists in this repository that refer to `child`.
    pub fn parent_lists(&self, repository: &Name, child: &Digest) -> Result<Vec<Digest>, StoreError> {
        let mut lists = Vec::new();
        self.walk(CHILDREN, &digest_prefix(repository, child), |key| {
            lists.push(read_digest(CHILDREN, key)?);
            Ok(())
        })?;
        Ok(lists)
    }

    pub(crate) fn counters(&self) -> Result<Counters, StoreError> {
        Ok(self.row(META, KEY_COUNTERS)?.unwrap_or_default())
    }

    pub(crate) fn raw_row(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(table, key)
    }

    pub(crate) fn row<T: DeserializeOwned>(&self, table: Table, key: &[u8]) -> Result<Option<T>, StoreError> {
        let row = self.0.get(table, key)?;
        row.map(|row| decode_row(table, &row)).transpose()
    }

    /// Returns one page of the rows whose keys begin with `prefix`. If `after` is given, the page starts after that
    /// key. `after` and the returned keys do not include the prefix.
    ///
    /// A page with fewer than `limit` rows is the last one.
    pub(crate) fn scan_prefix(
        &self,
        table: Table,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let mut from = match after {
            Some(after) => successor(&[prefix, after].concat()),
            None => prefix.to_vec(),
        };
        let mut rows = Vec::new();
        // The store reads a full page even past the end of the prefix, and most prefixes have only a few rows. So start
        // with a small page. The store also returns short pages when rows are large.
        while rows.len() < limit {
            let wanted = (limit - rows.len()).min(FIRST_PAGE_ROWS + 4 * rows.len()).min(PAGE_ROWS);
            let page = self.0.page(table, &from, wanted)?;
            let Some((last, _)) = page.last() else { break };
            from = successor(last);
            let ends = !last.starts_with(prefix);
            let inside = page.into_iter().take_while(|(key, _)| key.starts_with(prefix));
            rows.extend(inside.map(|(key, row)| (key.slice(prefix.len()..), row)));
            if ends {
                break;
            }
        }
        Ok(rows)
    }

    /// Calls `each` with every key that begins with `prefix`, with the prefix stripped.
    pub(crate) fn walk(
        &self,
        table: Table,
        prefix: &[u8],
        mut each: impl FnMut(&[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut after: Option<Bytes> = None;
        loop {
            let page = self.scan_prefix(table, prefix, after.as_deref(), WALK_ROWS)?;
            for (key, _) in &page {
                each(key)?;
            }
            match page.last() {
                Some((key, _)) if page.len() == WALK_ROWS => after = Some(key.clone()),
                _ => return Ok(()),
            }
        }
    }

    pub(crate) fn list_records<T: DeserializeOwned>(
        &self,
        table: Table,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<T>, StoreError> {
        let rows = self.scan_prefix(table, &[], after.map(str::as_bytes), limit)?;
        rows.iter().map(|(_, row)| decode_row(table, row)).collect()
    }

    /// Returns all records of a table. Only for tables whose size is bounded by a limit.
    pub(crate) fn all<T: DeserializeOwned>(&self, table: Table) -> Result<Vec<T>, StoreError> {
        let mut records = Vec::new();
        let mut from = Vec::new();
        loop {
            let page = self.0.page(table, &from, PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { return Ok(records) };
            from = successor(last);
            for (_, row) in &page {
                records.push(decode_row(table, row)?);
            }
        }
    }
}
