//! The *usage* of repositories and prefixes: the bytes of the blobs that their images name.
//!
//! A blob counts once in each repository and once below each prefix, with the size of its link. A blob without a link
//! does not count, because the size in a manifest is unverified. Limits apply only to the blobs of pushed images, so a
//! pull neither fails because of a limit nor uses one up.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_base::{ByteLen, Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    ByteLimit, OverLimit, Prefix,
    document::{DocumentId, DocumentType, ScanType},
    image::ImageRecord,
    scan::Severity,
};
use serde::{Deserialize, Serialize};

use crate::{
    Tables,
    format::{BLOB_USES, IMAGES, PREFIX_USAGE, REPOSITORY_USAGE, corrupt, decode_row, encode_row, repository_prefix},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub size: ByteLen,
    /// The part of `size` that pushed images name.
    pub pushed: ByteLen,
}

/// The figures of a repository that would otherwise need a read of all its images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryUsage {
    pub bytes: Usage,
    /// The latest pull of any image, even of one that was deleted since.
    pub last_pulled_at: Option<Timestamp>,
    /// The number of container images. Indexes, signatures and other artifacts are not scanned, so they do not count.
    pub(crate) images: u64,
    /// The number of images with each [`Grade`], in the order of [`ScanType::ALL`] and [`Grade::index`].
    pub(crate) graded: [[u64; 6]; 2],
}

/// The outcome of an image's scan. An image whose scan has found nothing but was incomplete has no grade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Grade {
    Clean,
    Worst(Severity),
}

/// An image's grades, in the order of [`ScanType::ALL`].
pub(crate) type Grades = [Option<Grade>; 2];

/// The worst finding among a repository's images, from the least to the most alarming.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorstFinding {
    /// Every container image was checked, and none has a finding.
    None,
    /// The images that were checked have no finding, but others were not checked.
    PartlyScanned,
    #[default]
    NotScanned,
    Found(Severity),
}

/// The kind of the images that a row of [`BLOB_USES`] counts. Its number is the first byte of the row's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UseKind {
    Pushed = 0,
    Cached = 1,
    /// Cached images whose repository has no link to the blob yet.
    Unlinked = 2,
}

/// The images of one kind in one repository that name a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlobUse {
    pub(crate) images: u64,
    pub(crate) size: ByteLen,
    /// The image that was counted last, from level 26 on. It may have been deleted since. A row for each of the images
    /// would add ten rows to a typical push.
    pub(crate) latest: Option<ImageHint>,
}

/// The beginning of an image's key in its repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageHint([u8; 8]);

impl ImageHint {
    pub(crate) fn of(image: &Digest) -> Self {
        Self(image.key().first_chunk().copied().unwrap_or_default())
    }
}

impl BlobUse {
    /// Encodes the row. Without a hint, it has the form that the earlier levels know.
    pub(crate) fn encode(&self) -> Bytes {
        match self.latest {
            Some(latest) => encode_row(&(self.images, self.size, latest)),
            None => encode_row(&(self.images, self.size)),
        }
    }

    pub(crate) fn decode(row: &[u8]) -> Result<Self, StoreError> {
        match decode_row(BLOB_USES, row) {
            Ok((images, size, latest)) => Ok(Self { images, size, latest: Some(latest) }),
            Err(_) => decode_row(BLOB_USES, row).map(|(images, size)| Self { images, size, latest: None }),
        }
    }
}

impl UseKind {
    const ALL: [Self; 3] = [Self::Pushed, Self::Cached, Self::Unlinked];
}

impl Grade {
    pub(crate) fn index(self) -> usize {
        match self {
            Self::Worst(severity) => severity as usize,
            Self::Clean => Severity::ALL.len(),
        }
    }
}

impl RepositoryUsage {
    pub fn worst_finding(&self, scan_type: ScanType) -> WorstFinding {
        let count = |grade: Grade| self.graded[scan_type as usize][grade.index()];
        let worst = Severity::ALL.into_iter().rfind(|severity| count(Grade::Worst(*severity)) > 0);
        match (worst, count(Grade::Clean)) {
            (Some(severity), _) => WorstFinding::Found(severity),
            (None, 0) => WorstFinding::NotScanned,
            (None, clean) if clean < self.images => WorstFinding::PartlyScanned,
            (None, _) => WorstFinding::None,
        }
    }
}

impl Tables<'_> {
    pub fn repository_usage(&self, repository: &Name) -> Result<RepositoryUsage, StoreError> {
        Ok(self.row(REPOSITORY_USAGE, repository.as_str().as_bytes())?.unwrap_or_default())
    }

    pub fn prefix_usage(&self, prefix: &Prefix) -> Result<Usage, StoreError> {
        Ok(self.row(PREFIX_USAGE, &prefix_key(prefix))?.unwrap_or_default())
    }

    /// Returns a page of the prefixes directly below `parent` that have any usage. They are ordered by
    /// [`Prefix::beginning`], and the page starts after the text `after`.
    pub fn used_prefixes(&self, parent: &Prefix, after: Option<&str>, limit: usize) -> Result<Vec<Prefix>, StoreError> {
        let beginning = parent.beginning();
        let after = match after.filter(|after| *after > beginning.as_str()).map(|after| after.strip_prefix(&beginning))
        {
            Some(None) => return Ok(Vec::new()),
            after => after.flatten(),
        };
        let start = [&[depth(&beginning).saturating_add(1)], beginning.as_bytes()].concat();
        let rows = self.scan_prefix(PREFIX_USAGE, &start, after.map(str::as_bytes), limit)?;
        let read = |rest: &[u8]| format!("{beginning}{}", String::from_utf8_lossy(rest)).parse();
        rows.iter().map(|(rest, _)| read(rest).map_err(|error| corrupt(PREFIX_USAGE, error))).collect()
    }

    /// Returns the limits of the prefixes above a repository, outermost first.
    pub fn byte_limits(&self, repository: &Name) -> Result<Vec<ByteLimit>, StoreError> {
        let mut limits = Vec::new();
        for prefix in Prefix::above(repository) {
            let record = self.document(&DocumentId::of::<ByteLimit>(prefix.as_str()))?;
            limits.extend(record.and_then(|record| ByteLimit::of(&record.document).cloned()));
        }
        Ok(limits)
    }

    /// Returns the innermost of `limits` that would be exceeded if a pushed image named `blobs`. A prefix that has all
    /// of them already is never exceeded, even if it is above its limit.
    pub fn exceeded_limit(
        &self,
        limits: &[ByteLimit],
        blobs: &BTreeMap<Digest, ByteLen>,
    ) -> Result<Option<OverLimit>, StoreError> {
        for ByteLimit { prefix, limit } in limits.iter().rev() {
            let (beginning, mut added) = (prefix.beginning(), 0u64);
            for (digest, size) in blobs {
                if !self.is_used_below(UseKind::Pushed, digest, &beginning)? {
                    added = added.saturating_add(size.0);
                }
            }
            let used = self.prefix_usage(prefix)?.pushed;
            if added > 0 && used.0.saturating_add(added) > limit.0 {
                return Ok(Some(OverLimit { prefix: prefix.clone(), used, added: ByteLen(added), limit: *limit }));
            }
        }
        Ok(None)
    }

    /// Returns the number of the repository's images that name a blob. It is 0 below level 14.
    pub fn images_using(&self, name: &Name, digest: &Digest) -> Result<u64, StoreError> {
        let images = |kind| Ok(self.blob_use(kind, digest, name)?.map_or(0, |used| used.images));
        UseKind::ALL.into_iter().map(images).sum()
    }

    /// Returns the images with which a search for a blob's images should begin: the last pushed and the last cached one
    /// that named it, if they still exist. Callers must check the manifests, because two digests can begin alike.
    pub fn latest_images_using(&self, name: &Name, digest: &Digest) -> Result<Vec<ImageRecord>, StoreError> {
        let mut images = Vec::new();
        for kind in UseKind::ALL {
            let Some(ImageHint(start)) = self.blob_use(kind, digest, name)?.and_then(|it| it.latest) else { continue };
            for (_, row) in self.scan_prefix(IMAGES, &[&repository_prefix(name)[..], &start].concat(), None, 1)? {
                images.extend(Some(decode_row(IMAGES, &row)?).filter(|image| !images.contains(image)));
            }
        }
        Ok(images)
    }

    /// Returns the repositories that link a blob and have a cached image that names it. There are none below level 14.
    pub fn repositories_caching(&self, digest: &Digest) -> Result<Vec<Name>, StoreError> {
        let mut names = Vec::new();
        self.walk(BLOB_USES, &use_key(UseKind::Cached, digest, ""), |name| {
            names.push(String::from_utf8_lossy(name).parse().map_err(|error| corrupt(BLOB_USES, error))?);
            Ok(())
        })?;
        Ok(names)
    }

    pub(crate) fn blob_use(&self, kind: UseKind, digest: &Digest, name: &Name) -> Result<Option<BlobUse>, StoreError> {
        self.0.get(BLOB_USES, &use_key(kind, digest, name.as_str()))?.map(|row| BlobUse::decode(&row)).transpose()
    }

    /// Returns whether an image of this kind names the blob, in any repository whose name starts with `beginning`.
    pub(crate) fn is_used_below(&self, kind: UseKind, digest: &Digest, beginning: &str) -> Result<bool, StoreError> {
        Ok(!self.scan_prefix(BLOB_USES, &use_key(kind, digest, beginning), None, 1)?.is_empty())
    }
}

/// Returns a key of [`BLOB_USES`], or the start of the keys of all repositories whose name starts with `name`.
pub(crate) fn use_key(kind: UseKind, digest: &Digest, name: &str) -> Vec<u8> {
    [&[kind as u8], digest.key().as_slice(), name.as_bytes()].concat()
}

/// Returns a key of [`PREFIX_USAGE`]. The depth comes first, so that the prefixes directly below one are adjacent.
pub(crate) fn prefix_key(prefix: &Prefix) -> Vec<u8> {
    let beginning = prefix.beginning();
    [&[depth(&beginning)], beginning.as_bytes()].concat()
}

fn depth(beginning: &str) -> u8 {
    u8::try_from(beginning.matches('/').count()).unwrap_or(u8::MAX)
}
