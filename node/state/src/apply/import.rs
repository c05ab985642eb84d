//! Records images that were imported from upstreams.
//!
//! Before a node fetches an image, it reads the cache rule, the repository and the tag. If any of them has changed by
//! the time the import is applied, the import is refused.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, SHA512};
use bytes::{Bytes, BytesMut};
use flotilla_base::{ByteLen, Timestamp, store::StoreError};
use flotilla_oci::{Algorithm, Digest, MANIFEST_LIMIT, Manifest, Name};
use flotilla_registry::{
    Refusal, Repository,
    cache_rule::{CacheRule, Origin},
    event::EventKind,
    image::Provenance,
    repository::RepositorySettings,
};

use super::{Applier, OpError};
use crate::{
    ImportImage, Outcome, PART_LIMIT, TagRecord, TagUpdate,
    arrivals::TagOrigin,
    format::{STAGED_PARTS, TAGS, TAGS_BY_DIGEST, decode_row, digest_tag_key, empty_row, part_key, tag_key},
    records::StagedPart,
};

/// How long a part of a large manifest is kept while the other parts arrive. A 4 MiB manifest arrives in half this
/// time, even over the slowest supported network.
const PART_TTL: Duration = Duration::from_secs(10 * 60);

/// Number of parts in a manifest of the maximum size.
const MAX_PARTS: u64 = MANIFEST_LIMIT.0.div_ceil(PART_LIMIT.0);

/// Number of stored manifest parts to read per page. It is small because the rows are large.
const PARTS_PER_PAGE: usize = 16;

/// The repository to which an image or a blob is added.
pub(super) enum Destination {
    Existing(Repository),
    /// The repository does not exist yet. It is created later, once the operation has passed all of its checks.
    New(Origin, RepositorySettings),
}

impl Applier<'_, '_> {
    pub(super) fn put_part(&mut self, digest: Digest, index: u16, bytes: Bytes) -> Result<Outcome, OpError> {
        let fits = u64::from(index) < MAX_PARTS && bytes.len() as u64 <= PART_LIMIT.0;
        if !fits || bytes.is_empty() {
            return Err(Refusal::BadManifest(digest).into());
        }
        let part = StagedPart { arrived_at: self.meta.time, bytes };
        self.put(STAGED_PARTS, part_key(&digest, index), &part)?;
        Ok(Outcome::Done)
    }

    pub(super) fn import_image(&mut self, import: ImportImage) -> Result<Outcome, OpError> {
        let ImportImage { repository: name, expect_incarnation, origin, .. } = &import;
        // Check that the import's rule is still the one that covers this repository. It is not enough that
        // `origin.rule` still exists. A new rule with a longer prefix may now map the repository to another upstream.
        let rule = self.tables().covering_rule(name)?;
        let is_expected = |rule: &&CacheRule| rule.prefix == origin.rule && rule.version == import.expect_rule_version;
        if rule.as_ref().filter(is_expected).is_none() {
            return Err(Refusal::Moved.into());
        }
        let destination = match (self.tables().repository(name)?, expect_incarnation) {
            (Some(repository), Some(expected)) if repository.incarnation == *expected => {
                Destination::Existing(repository)
            }
            (None, None) => Destination::New(origin.clone(), self.settings_from_template(name)?),
            _ => return Err(Refusal::Moved.into()),
        };
        if let Some(update) = &import.tag
            && let Some(outcome) = self.revalidate_unmoved_tag(&destination, name, update, &import.digest)?
        {
            return Ok(outcome);
        }
        let bytes = self.resolve_manifest_bytes(&import.digest, import.len, import.bytes.as_ref())?;
        let manifest =
            Manifest::parse(Some(&import.media_type.0), &bytes).map_err(|_| Refusal::BadManifest(import.digest))?;

        let created_repository = matches!(destination, Destination::New(..));
        let repository = self.ensure_repository(destination, name)?;
        self.mark_private(name, rule.as_ref())?;
        self.record_supplier(name, rule.as_ref())?;
        let existed = self.tables().image(name, &import.digest)?.is_some();
        self.record_image(name, import.digest, &manifest, &bytes, Provenance::Cached)?;
        self.unarchive_parts(name, &import.digest)?;
        if !existed {
            self.replicate(name, &import.digest, &manifest)?;
        } else if import.tag.is_some() {
            self.replicate_tagged(name, &import.digest, &manifest)?;
        }
        self.drop_parts(&import.digest)?;
        let tag_version = match &import.tag {
            Some(update) => self.move_tag(name, update, import.digest)?,
            None => 0,
        };
        if let Some(update) = &import.tag {
            self.let_cached_tag_follow_source(name, &update.tag, &import.digest)?;
        }
        self.send_to_remotes(name, &import.digest, import.tag.as_ref().map(|update| &update.tag), None)?;
        self.emit(EventKind::PullThrough {
            rule: import.origin.rule.clone(),
            upstream: rule.map(|rule| rule.upstream_url).unwrap_or_default(),
            repository: name.clone(),
            tag: import.tag.as_ref().map(|update| update.tag.clone()),
            digest: Some(import.digest),
            failure: None,
        })?;
        self.scan_on_push(name, &import.digest)?;
        Ok(Outcome::Imported { created_repository, incarnation: repository.incarnation, tag_version, moved: true })
    }

    /// Imports a tag that was absent when the import was proposed.
    ///
    /// Someone may have created and deleted the tag since then, and the import must not bring it back. So the import is
    /// refused unless the tag's count of deletions is still `expect_deletions`.
    pub(super) fn import_new_tag(&mut self, import: ImportImage, expect_deletions: u64) -> Result<Outcome, OpError> {
        if let Some(update) = &import.tag
            && self.tables().deletions(&import.repository, &update.tag)? != expect_deletions
        {
            return Err(Refusal::Moved.into());
        }
        self.import_image(import)
    }

    /// Returns the repository of `destination`, creating it if it is new.
    pub(super) fn ensure_repository(
        &mut self,
        destination: Destination,
        name: &Name,
    ) -> Result<Repository, StoreError> {
        match destination {
            Destination::Existing(repository) => Ok(repository),
            Destination::New(origin, settings) => self.put_new_repository(name.clone(), Some(origin.rule), settings),
        }
    }

    /// Handles an import that must leave the tag where it is, because the tag already points to `digest` or is
    /// immutable. Only the time of the tag's last check is updated.
    ///
    /// Returns `None` for any other import. The caller must then create or move the tag.
    fn revalidate_unmoved_tag(
        &mut self,
        destination: &Destination,
        name: &Name,
        update: &TagUpdate,
        digest: &Digest,
    ) -> Result<Option<Outcome>, OpError> {
        let stored = self.tables().tag(name, &update.tag)?;
        if stored.as_ref().map_or(0, |stored| stored.version) != update.expect_version {
            return Err(Refusal::Moved.into());
        }
        let (Some(stored), Destination::Existing(repository)) = (stored, destination) else { return Ok(None) };
        let same = stored.digest == *digest;
        if !same && !repository.settings.mutability.is_immutable(&update.tag) {
            return Ok(None);
        }
        let validated_at = stored.validated_at.max(self.meta.time);
        let tag_version = stored.version;
        self.put(TAGS, tag_key(name, &update.tag), &TagRecord { validated_at, ..stored })?;
        let incarnation = repository.incarnation;
        Ok(Some(Outcome::Imported { created_repository: false, incarnation, tag_version, moved: same }))
    }

    pub(super) fn move_tag(&mut self, name: &Name, update: &TagUpdate, digest: Digest) -> Result<u64, StoreError> {
        let mut moved_at = self.meta.time;
        if let Some(stored) = self.tables().tag(name, &update.tag)? {
            moved_at = self.time_after(&stored);
            self.remove(TAGS_BY_DIGEST, digest_tag_key(name, &stored.digest, &update.tag))?;
        }
        self.meta.last_tag_version += 1;
        let (version, now) = (self.meta.last_tag_version, self.meta.time);
        let record = TagRecord { digest, version, moved_at, validated_at: now };
        self.put_tag_origin(name, &update.tag, &digest, &TagOrigin::OWN)?;
        self.put(TAGS, tag_key(name, &update.tag), &record)?;
        self.overlay.write(TAGS_BY_DIGEST, digest_tag_key(name, &digest, &update.tag), Some(empty_row()))?;
        Ok(version)
    }

    /// Returns the time of a tag's next value. It must win over the stored one, whose cluster's clock may be ahead.
    pub(super) fn time_after(&self, stored: &TagRecord) -> Timestamp {
        if self.meta.compares_remotes() { self.meta.time.max(Timestamp(stored.moved_at.0 + 1)) } else { self.meta.time }
    }

    /// Returns the manifest's bytes, verified against `digest`. They come from the command itself, from a stored
    /// manifest with this digest, or from parts that earlier commands sent.
    pub(super) fn resolve_manifest_bytes(
        &self,
        digest: &Digest,
        len: ByteLen,
        sent: Option<&Bytes>,
    ) -> Result<Bytes, OpError> {
        let bad = || OpError::from(Refusal::BadManifest(*digest));
        if len > MANIFEST_LIMIT {
            return Err(bad());
        }
        let bytes = match sent {
            Some(bytes) => bytes.clone(),
            None => match self.tables().manifest_bytes(digest)? {
                Some(stored) => return Ok(stored),
                None => self.assemble(digest, len)?,
            },
        };
        if bytes.len() as u64 != len.0 || !matches_digest(digest, &bytes) {
            return Err(bad());
        }
        Ok(bytes)
    }

    /// Concatenates the stored parts of a large manifest in order, until `len` bytes are reached.
    fn assemble(&self, digest: &Digest, len: ByteLen) -> Result<Bytes, OpError> {
        let mut bytes = BytesMut::new();
        for index in 0..=u16::MAX {
            if bytes.len() as u64 >= len.0 {
                break;
            }
            let part = self.tables().row::<StagedPart>(STAGED_PARTS, &part_key(digest, index))?;
            match part.filter(|part| self.meta.time.since(part.arrived_at) < PART_TTL) {
                Some(part) => bytes.extend_from_slice(&part.bytes),
                None => return Err(Refusal::PartsMissing(*digest).into()),
            }
        }
        Ok(bytes.freeze())
    }

    pub(super) fn drop_parts(&mut self, digest: &Digest) -> Result<(), StoreError> {
        let prefix = digest.key();
        loop {
            let page = self.tables().scan_prefix(STAGED_PARTS, &prefix, None, PARTS_PER_PAGE)?;
            if page.is_empty() {
                return Ok(());
            }
            for (index, _) in page {
                self.remove(STAGED_PARTS, [prefix.as_slice(), &index].concat())?;
            }
        }
    }

    /// Deletes up to `limit` expired manifest parts.
    pub(super) fn expire_parts(&mut self, limit: usize) -> Result<(), StoreError> {
        let mut after: Option<Bytes> = None;
        let mut dropped = 0;
        while dropped < limit {
            let page = self.tables().scan_prefix(STAGED_PARTS, &[], after.as_deref(), PARTS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());
            for (key, row) in page {
                let part: StagedPart = decode_row(STAGED_PARTS, &row)?;
                if self.meta.time.since(part.arrived_at) >= PART_TTL && dropped < limit {
                    self.remove(STAGED_PARTS, key.to_vec())?;
                    dropped += 1;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether `bytes` hash to `digest`.
fn matches_digest(digest: &Digest, bytes: &[u8]) -> bool {
    let algorithm = match digest.algorithm() {
        Algorithm::Sha256 => &SHA256,
        Algorithm::Sha512 => &SHA512,
    };
    aws_lc_rs::digest::digest(algorithm, bytes).as_ref() == digest.hash()
}
