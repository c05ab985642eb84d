//! Keeps the usage of repositories and prefixes, and enforces its limits. Below level 14, nothing here writes.
//!
//! Invariants:
//! - `BLOB_USES` counts each reference of an image to a blob.
//! - A total is the size of the distinct blobs in its repositories' rows there, without the `Unlinked` ones.

use std::collections::BTreeMap;

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::{Prefix, Refusal, image::Provenance};

use super::{Applier, OpError};
use crate::{
    RepositoryUsage, Usage,
    format::{BLOB_USES, PREFIX_USAGE, REPOSITORY_USAGE},
    usage::{BlobUse, ImageHint, UseKind, prefix_key, use_key},
};

/// The pending changes to the totals of a repository and of the prefixes above it. They are written once for all blobs
/// of an image.
struct Totals<'a> {
    name: &'a Name,
    /// Outermost first.
    prefixes: Vec<Prefix>,
    /// The changes of `size` and of `pushed`, for each prefix and then for the repository.
    changes: Vec<(i128, i128)>,
}

impl<'a> Totals<'a> {
    fn of(name: &'a Name) -> Self {
        let prefixes = Prefix::above(name);
        Self { name, changes: vec![(0, 0); prefixes.len() + 1], prefixes }
    }
}

impl Applier<'_, '_> {
    /// Adds an image to the usage of its repository and prefixes, or removes it if `change` is -1.
    pub(super) fn count_usage(
        &mut self,
        name: &Name,
        image: &Digest,
        manifest: &Manifest,
        provenance: Provenance,
        change: i64,
    ) -> Result<(), StoreError> {
        self.count_uses(name, &self.counted_blobs(name, manifest)?, provenance, change, Some(ImageHint::of(image)))?;
        self.count_image(name, manifest, change)
    }

    /// Adds `change` to the number of the repository's images that name each of `blobs`. A blob must still have its
    /// link when an image releases it.
    pub(super) fn count_uses<'d>(
        &mut self,
        name: &Name,
        blobs: impl IntoIterator<Item = &'d Digest>,
        provenance: Provenance,
        change: i64,
        latest: Option<ImageHint>,
    ) -> Result<(), StoreError> {
        if !self.meta.knows_teams() {
            return Ok(());
        }
        let latest = latest.filter(|_| change > 0 && self.meta.knows_latest_images());
        let mut totals = Totals::of(name);
        for digest in blobs {
            let (kind, size) = match (provenance, self.tables().link(name, digest)?) {
                (Provenance::Pushed, Some(link)) => (UseKind::Pushed, link.size),
                // A restored image gets its links back only after it is recorded.
                (Provenance::Pushed, None) => (UseKind::Pushed, self.verified_size(digest)?),
                (Provenance::Cached, Some(link)) => (UseKind::Cached, link.size),
                (Provenance::Cached, None) => (UseKind::Unlinked, ByteLen(0)),
            };
            self.change_use(&mut totals, kind, digest, size, change, latest)?;
        }
        self.write_totals(totals)
    }

    /// Counts a newly linked blob for the cached images that name it.
    pub(super) fn count_linked(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        let Some(unlinked) = self.tables().blob_use(UseKind::Unlinked, digest, name)? else { return Ok(()) };
        self.remove(BLOB_USES, use_key(UseKind::Unlinked, digest, name.as_str()))?;
        let images = i64::try_from(unlinked.images).unwrap_or(i64::MAX);
        self.count_uses(name, [digest], Provenance::Cached, images, unlinked.latest)
    }

    /// Checks that the limits above the repository allow a pushed image to name the blobs that `blobs` returns.
    pub(super) fn check_byte_limits(
        &self,
        name: &Name,
        blobs: impl FnOnce() -> Result<BTreeMap<Digest, ByteLen>, StoreError>,
    ) -> Result<(), OpError> {
        let limits = self.tables().byte_limits(name)?;
        if limits.is_empty() {
            return Ok(());
        }
        match self.tables().exceeded_limit(&limits, &blobs()?)? {
            Some(over) => Err(Refusal::OverLimit(Box::new(over)).into()),
            None => Ok(()),
        }
    }

    /// Pairs each blob with the size that its links have.
    pub(super) fn with_sizes(
        &self,
        blobs: impl IntoIterator<Item = Digest>,
    ) -> Result<BTreeMap<Digest, ByteLen>, StoreError> {
        blobs.into_iter().map(|digest| Ok((digest, self.verified_size(&digest)?))).collect()
    }

    pub(super) fn change_usage(
        &mut self,
        name: &Name,
        change: impl FnOnce(&mut RepositoryUsage),
    ) -> Result<(), StoreError> {
        if !self.meta.knows_teams() {
            return Ok(());
        }
        let (mut usage, key) = (self.tables().repository_usage(name)?, name.as_str().as_bytes().to_vec());
        change(&mut usage);
        match usage == RepositoryUsage::default() {
            true => self.remove(REPOSITORY_USAGE, key),
            false => self.put(REPOSITORY_USAGE, key, &usage),
        }
    }

    fn verified_size(&self, digest: &Digest) -> Result<ByteLen, StoreError> {
        Ok(self.tables().blob(digest)?.and_then(|blob| blob.size).unwrap_or_default())
    }

    fn change_use(
        &mut self,
        totals: &mut Totals<'_>,
        kind: UseKind,
        digest: &Digest,
        size: ByteLen,
        change: i64,
        latest: Option<ImageHint>,
    ) -> Result<(), StoreError> {
        let key = use_key(kind, digest, totals.name.as_str());
        let before = self.tables().blob_use(kind, digest, totals.name)?.unwrap_or(BlobUse { images: 0, size, latest });
        let after =
            BlobUse { images: before.images.saturating_add_signed(change), latest: latest.or(before.latest), ..before };
        // The totals depend on the other rows, so they are compared while this row is absent.
        if after.images == 0 {
            self.remove(BLOB_USES, key.clone())?;
        }
        if kind != UseKind::Unlinked && (before.images == 0) != (after.images == 0) {
            let bytes = i128::from(before.size.0) * i128::from(change.signum());
            let pushed = self.totals_with(totals, UseKind::Pushed, digest)?;
            let stored = pushed.max(self.totals_with(totals, UseKind::Cached, digest)?);
            for (at, (size, of_pushed)) in totals.changes.iter_mut().enumerate() {
                *size += if at >= stored { bytes } else { 0 };
                *of_pushed += if at >= pushed && kind == UseKind::Pushed { bytes } else { 0 };
            }
        }
        if after.images == 0 { Ok(()) } else { self.overlay.write(BLOB_USES, key, Some(after.encode())) }
    }

    /// Returns how many of the totals, from the outermost on, have the blob through an image of this kind.
    fn totals_with(&self, totals: &Totals<'_>, kind: UseKind, digest: &Digest) -> Result<usize, StoreError> {
        for (at, prefix) in totals.prefixes.iter().enumerate() {
            if !self.tables().is_used_below(kind, digest, &prefix.beginning())? {
                return Ok(at);
            }
        }
        Ok(totals.prefixes.len() + usize::from(self.tables().blob_use(kind, digest, totals.name)?.is_some()))
    }

    fn write_totals(&mut self, totals: Totals<'_>) -> Result<(), StoreError> {
        let add = |bytes: ByteLen, change: i128| ByteLen(u64::try_from(i128::from(bytes.0) + change).unwrap_or(0));
        for (at, (size, pushed)) in totals.changes.into_iter().enumerate().filter(|(_, change)| *change != (0, 0)) {
            let changed = |usage: Usage| Usage { size: add(usage.size, size), pushed: add(usage.pushed, pushed) };
            let Some(prefix) = totals.prefixes.get(at) else {
                return self.change_usage(totals.name, |usage| usage.bytes = changed(usage.bytes));
            };
            match changed(self.tables().prefix_usage(prefix)?) {
                usage if usage == Usage::default() => self.remove(PREFIX_USAGE, prefix_key(prefix))?,
                usage => self.put(PREFIX_USAGE, prefix_key(prefix), &usage)?,
            }
        }
        Ok(())
    }
}
