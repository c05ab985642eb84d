use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::document::{DocumentId, DocumentRecord, Documents, Family};

use super::Tables;
use crate::{
    ArchiveRecord, KeyUse,
    format::{
        ARCHIVED_IMAGES, DOCUMENTS, KEY_USES, LIFECYCLE_RUNS, decode_row, digest_key, document_key, read_digest,
        repository_prefix,
    },
};

/// Roles share the table of key uses. No access key's id has a slash.
const ROLE_PREFIX: &str = "role/";

impl KeyUse {
    /// Returns the id under which the uses of a role are recorded, from level 14 on.
    pub fn id_of_role(name: &str) -> String {
        format!("{ROLE_PREFIX}{name}")
    }

    pub(crate) fn role_in(id: &str) -> Option<&str> {
        id.strip_prefix(ROLE_PREFIX)
    }
}

impl Tables<'_> {
    pub fn document(&self, id: &DocumentId) -> Result<Option<DocumentRecord>, StoreError> {
        self.row(DOCUMENTS, &document_key(id))
    }

    /// Returns a page of the documents of one kind, such as users or roles, in name order.
    pub fn documents(
        &self,
        family: Family,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<DocumentRecord>, StoreError> {
        let rows = self.scan_prefix(DOCUMENTS, &[family as u8], after.map(str::as_bytes), limit)?;
        rows.iter().map(|(_, row)| decode_row(DOCUMENTS, row)).collect()
    }

    pub(crate) fn watched_documents(&self) -> Result<Documents, StoreError> {
        let mut watched = Vec::new();
        for family in Family::ALL.into_iter().filter(|family| family.is_watched()) {
            watched.extend(self.all_documents(family)?);
        }
        Ok(watched.into_iter().collect())
    }

    pub(crate) fn all_documents(&self, family: Family) -> Result<Vec<DocumentRecord>, StoreError> {
        let mut all: Vec<DocumentRecord> = Vec::new();
        loop {
            let after = all.last().map(|record| record.document.id().name);
            let page = self.documents(family, after.as_deref(), family.limit())?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Returns an image's archive record, or `None` if it was never archived.
    pub fn archive(&self, repository: &Name, digest: &Digest) -> Result<Option<ArchiveRecord>, StoreError> {
        self.row(ARCHIVED_IMAGES, &digest_key(repository, digest))
    }

    /// Returns a page of the repository's images that are or were archived, in the order of their digests.
    pub fn archives(
        &self,
        repository: &Name,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<Vec<(Digest, ArchiveRecord)>, StoreError> {
        let after = after.map(Digest::key);
        let rows = self.scan_prefix(ARCHIVED_IMAGES, &repository_prefix(repository), after.as_deref(), limit)?;
        rows.iter()
            .map(|(key, row)| Ok((read_digest(ARCHIVED_IMAGES, key)?, decode_row(ARCHIVED_IMAGES, row)?)))
            .collect()
    }

    /// Returns when the repository's lifecycle policy last ran.
    pub fn lifecycle_run(&self, repository: &Name) -> Result<Option<Timestamp>, StoreError> {
        self.row(LIFECYCLE_RUNS, repository.as_str().as_bytes())
    }

    pub fn key_use(&self, access_key_id: &str) -> Result<Option<KeyUse>, StoreError> {
        self.row(KEY_USES, access_key_id.as_bytes())
    }

    /// Returns when the role was last assumed.
    pub fn role_use(&self, name: &str) -> Result<Option<KeyUse>, StoreError> {
        self.key_use(&KeyUse::id_of_role(name))
    }
}
