use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::{Descriptor, Digest, Manifest, Name};
use flotilla_registry::image::ImageRecord;

use super::Tables;
use crate::{
    BlobRecord, LinkRecord, ReferrerList,
    format::{
        BLOB_HOSTS, BLOB_ROOTS, BLOBS, LINKS, REFERRER_LISTS, REFERRERS, blob_host_key, decode_row, digest_key,
        digest_prefix, read_digest, read_digest_key,
    },
};

impl Tables<'_> {
    /// Returns a page of blob records, starting after the digest `after`. `limit` is capped at 1,000, and a shorter
    /// page is the last one.
    pub fn blobs_page(&self, after: Option<&Digest>, limit: usize) -> Result<Vec<(Digest, BlobRecord)>, StoreError> {
        let after = after.map(Digest::key);
        let rows = self.scan_prefix(BLOBS, &[], after.as_deref(), limit.min(PAGE_ROWS))?;
        rows.iter().map(|(key, row)| Ok((read_digest(BLOBS, key)?, decode_row(BLOBS, row)?))).collect()
    }

    /// Returns a page of all links, starting after the key `after`. `limit` is capped at 1,000, and a shorter page is
    /// the last one.
    #[expect(clippy::type_complexity, reason = "a page is a list of rows with their keys")]
    pub fn links_page(
        &self,
        after: Option<&(Name, Digest)>,
        limit: usize,
    ) -> Result<Vec<((Name, Digest), LinkRecord)>, StoreError> {
        let after = after.map(|(name, digest)| digest_key(name, digest));
        let rows = self.scan_prefix(LINKS, &[], after.as_deref(), limit.min(PAGE_ROWS))?;
        let read = |(key, row): &flotilla_base::store::Row| Ok((read_digest_key(LINKS, key)?, decode_row(LINKS, row)?));
        rows.iter().map(read).collect()
    }

    /// Returns one page of the images that are attached to the image `subject`, such as its signatures. They are sorted
    /// by digest, and the page starts after `after`.
    pub fn referrers(
        &self,
        repository: &Name,
        subject: &Digest,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<Vec<ImageRecord>, StoreError> {
        let after = after.map(Digest::key);
        let rows =
            self.scan_prefix(REFERRERS, &digest_prefix(repository, subject), after.as_deref(), limit.min(PAGE_ROWS))?;
        let mut referrers = Vec::with_capacity(rows.len());
        for (key, _) in &rows {
            referrers.extend(self.image(repository, &read_digest(REFERRERS, key)?)?);
        }
        Ok(referrers)
    }

    /// Returns whether `host` has sent the blob to any node, as its proof.
    ///
    /// Only the proofs of operator-added hosts are recorded.
    pub fn was_delivered_by(&self, digest: &Digest, host: &str) -> Result<bool, StoreError> {
        Ok(self.0.get(BLOB_HOSTS, &blob_host_key(digest, host))?.is_some())
    }

    /// Reads the manifest of an image; `None` if it was deleted meanwhile.
    pub fn parsed_manifest(&self, image: &ImageRecord) -> Result<Option<Manifest>, StoreError> {
        let bytes = self.manifest_bytes(&image.digest)?;
        Ok(bytes.and_then(|bytes| Manifest::parse(Some(&image.media_type.0), &bytes).ok()))
    }

    /// Returns the blobs of an image in `repository`: its config, its linked foreign layers, and its other layers. Use
    /// this wherever a stored image is copied, checked or described.
    pub fn blobs_of(&self, repository: &Name, manifest: &Manifest) -> Result<Vec<Descriptor>, StoreError> {
        let mut required = manifest.blobs.iter().cloned();
        let mut blobs = Vec::from_iter(required.next());
        for layer in &manifest.foreign_layers {
            if self.link(repository, &layer.digest)?.is_some() {
                blobs.push(layer.clone());
            }
        }
        blobs.extend(required);
        Ok(blobs)
    }

    /// Collects the foreign layers that the repository's images name. This reads every manifest of the repository.
    pub fn foreign_layers(&self, repository: &Name) -> Result<BTreeSet<Digest>, StoreError> {
        let mut named = BTreeSet::new();
        self.each_manifest(repository, |_, manifest| {
            named.extend(manifest.foreign_layers.iter().map(|layer| layer.digest));
            Ok(())
        })?;
        Ok(named)
    }

    /// Collects the blobs that the repository's images require, and their foreign layers. This reads every manifest of
    /// the repository.
    pub fn named_blobs(&self, repository: &Name) -> Result<BTreeSet<Digest>, StoreError> {
        let mut named = BTreeSet::new();
        self.each_manifest(repository, |_, manifest| {
            named.extend(manifest.named_blobs().map(|blob| blob.digest));
            Ok(())
        })?;
        Ok(named)
    }

    /// Collects the blobs that the repository's images require. This reads every manifest of the repository.
    pub fn referenced_blobs(&self, repository: &Name) -> Result<BTreeSet<Digest>, StoreError> {
        let mut named = BTreeSet::new();
        self.each_manifest(repository, |_, manifest| {
            named.extend(manifest.blobs.iter().map(|blob| blob.digest));
            Ok(())
        })?;
        Ok(named)
    }

    /// Finds the images that contain each of `blobs`, as `name:tag` or `name@digest`. Returns up to `limit`
    /// repositories per blob, and up to `limit` images per repository.
    ///
    /// There is no index from blobs to images, so this reads every link, and then all manifests of the repositories
    /// found.
    pub fn images_with_blobs(
        &self,
        blobs: &BTreeSet<Digest>,
        limit: usize,
    ) -> Result<BTreeMap<Digest, BTreeMap<Name, Vec<String>>>, StoreError> {
        let mut found: BTreeMap<Digest, BTreeMap<Name, Vec<String>>> = BTreeMap::new();
        let mut after = None;
        loop {
            let page = self.links_page(after.as_ref(), PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for ((repository, digest), _) in page.into_iter().filter(|((_, digest), _)| blobs.contains(digest)) {
                let repositories = found.entry(digest).or_default();
                if repositories.len() < limit {
                    repositories.insert(repository, Vec::new());
                }
            }
        }
        let repositories: BTreeSet<Name> = found.values().flat_map(BTreeMap::keys).cloned().collect();
        for repository in &repositories {
            self.each_manifest(repository, |image, manifest| {
                for blob in manifest.named_blobs().map(|blob| blob.digest).collect::<BTreeSet<_>>() {
                    let names = found.get_mut(&blob).and_then(|repositories| repositories.get_mut(repository));
                    if let Some(names) = names.filter(|names| names.len() < limit) {
                        names.push(match self.tags_of(repository, &image.digest)?.first() {
                            Some(tag) => format!("{repository}:{tag}"),
                            None => format!("{repository}@{}", image.digest),
                        });
                    }
                }
                Ok(())
            })?;
        }
        Ok(found)
    }

    fn each_manifest(
        &self,
        repository: &Name,
        mut visit: impl FnMut(&ImageRecord, Manifest) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let page = self.images(repository, after.as_ref(), PAGE_ROWS)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.digest);
            for image in &page {
                if let Some(manifest) = self.parsed_manifest(image)? {
                    visit(image, manifest)?;
                }
            }
        }
    }

    /// Returns the referrers that the repository's upstream last listed for `subject`.
    pub fn referrer_list(&self, repository: &Name, subject: &Digest) -> Result<Option<ReferrerList>, StoreError> {
        self.row(REFERRER_LISTS, &digest_key(repository, subject))
    }

    /// Returns a blob's BLAKE3 root hash. `None` until a node has stored the complete blob and recorded the hash.
    pub fn blob_root(&self, digest: &Digest) -> Result<Option<[u8; 32]>, StoreError> {
        self.row(BLOB_ROOTS, &digest.key())
    }
}
