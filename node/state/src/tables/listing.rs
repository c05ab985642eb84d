//! Lists images together with their rows in other tables. Those tables have the same order, so a few pages of each
//! replace a lookup for every image.

use bytes::Bytes;
use flotilla_base::store::{PAGE_ROWS, StoreError, Table};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::image::ImageRecord;

use super::Tables;
use crate::{
    ArchiveRecord,
    format::{ARCHIVED_IMAGES, CHILDREN, TAGS_BY_DIGEST, decode_row, digest_key, read_digest, read_tag},
    overlay::successor,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageRows {
    pub record: ImageRecord,
    pub tags: Vec<Tag>,
    pub archive: ArchiveRecord,
    /// The manifest lists that refer to the image.
    pub lists: Vec<Digest>,
}

impl Tables<'_> {
    /// Returns the same page as [`Tables::images`], with each image's other rows.
    pub fn image_rows(
        &self,
        repository: &Name,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<Vec<ImageRows>, StoreError> {
        let bare =
            |record| ImageRows { record, tags: Vec::new(), archive: ArchiveRecord::default(), lists: Vec::new() };
        let mut images: Vec<_> = self.images(repository, after, limit)?.into_iter().map(bare).collect();
        let keys: Vec<_> = images.iter().map(|image| digest_key(repository, &image.record.digest)).collect();
        for (at, rest, _) in self.rows_below(TAGS_BY_DIGEST, &keys)? {
            images[at].tags.push(read_tag(TAGS_BY_DIGEST, &rest)?);
        }
        for (at, rest, _) in self.rows_below(CHILDREN, &keys)? {
            images[at].lists.push(read_digest(CHILDREN, &rest)?);
        }
        for (at, _, row) in self.rows_below(ARCHIVED_IMAGES, &keys)? {
            images[at].archive = decode_row(ARCHIVED_IMAGES, &row)?;
        }
        Ok(images)
    }

    /// Finds the rows whose keys begin with one of the sorted `keys`. Returns the position of that key, the rest of the
    /// row's key after the separator, and the value.
    fn rows_below(&self, table: Table, keys: &[Vec<u8>]) -> Result<Vec<(usize, Bytes, Bytes)>, StoreError> {
        let (mut found, mut from, mut at) = (Vec::new(), Vec::new(), 0);
        while let Some(start) = keys.get(at) {
            let page = self.0.page(table, start.max(&from), (2 * keys.len() + 1).min(PAGE_ROWS))?;
            let Some((last, _)) = page.last() else { break };
            from = successor(last);
            for (key, row) in page {
                while keys.get(at).is_some_and(|start| start[..] < key[..] && !key.starts_with(start)) {
                    at += 1;
                }
                if let Some(start) = keys.get(at).filter(|start| key.starts_with(start)) {
                    found.push((at, key.slice(key.len().min(start.len() + 1)..), row));
                }
            }
        }
        Ok(found)
    }
}
