//! Enforces *blocks*, which let an operator ban an image. A blocked image cannot be pulled, imported or pushed under
//! any name.
//!
//! Blocking a digest affects all repositories, because one image can have many names. Blocking a tag also blocks the
//! image that it points to.
//!
//! Parts that a blocked image shares with other images stay available:
//! - A child of a blocked index stays available if it has a tag, or belongs to an index that is not blocked.
//! - A blob stays available if an image that is not blocked refers to it.

pub(crate) mod coverage;

use std::{collections::HashMap, iter::repeat, sync::Arc, time::Duration};

use flotilla_base::{LogIndex, Timestamp, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name, Reference, Tag, Walk};
use flotilla_registry::document::{Block, Documents};
use flotilla_runtime::{Clock, Published};
use flotilla_state::View;
use parking_lot::Mutex;

use crate::ServiceError;

/// Minimum time between two updates of the cached set of blocked manifests and blobs. This delay does not apply when an
/// operator adds or removes a block.
///
/// The set needs updates even while the blocks stay the same, because more parts of a blocked image may be imported.
const RECOMPUTE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Blocks {
    clock: Clock,
    view: Published<View>,
    blocked_set: Mutex<Option<Arc<BlockedSet>>>,
}

/// All manifests and blobs that the current blocks affect.
struct BlockedSet {
    /// The configuration records from which this set was computed. They include the operators' blocks, so the set must
    /// be recomputed when they change.
    documents: Arc<Documents>,
    applied: LogIndex,
    computed_at: Timestamp,
    manifests: HashMap<Digest, BlockedManifest>,
    blobs: HashMap<Digest, BlockedBlob>,
}

struct BlockedManifest {
    block: Arc<Block>,
    /// Whether the manifest is blocked only as the child of a blocked index.
    via_index: bool,
}

struct BlockedBlob {
    block: Arc<Block>,
    /// The blocked manifests that reference the blob, each with whether it is a foreign layer there.
    referenced_by: Vec<(Digest, bool)>,
}

impl Blocks {
    pub(crate) fn new(clock: Clock, view: Published<View>) -> Self {
        Self { clock, view, blocked_set: Mutex::default() }
    }

    /// Checks that no operator has blocked the repository. Also checks `tag` and `digest`, if they are given. A block
    /// applies even if the policies allow the request.
    ///
    /// # Errors
    /// `Blocked` if any of them is blocked.
    pub(crate) fn check(
        &self,
        repository: &Name,
        tag: Option<&Tag>,
        digest: Option<&Digest>,
    ) -> Result<(), ServiceError> {
        let view = &self.view.load();
        if is_empty(view) {
            return Ok(());
        }
        let by_tag = tag.map(|tag| Reference::Tag(tag.clone()));
        for name in view.names_of(repository) {
            let find = |reference| view.documents.get::<Block>(&Block::name_of(&name, reference));
            if let Some(block) = find(None).or_else(|| find(by_tag.as_ref())) {
                return Err(blocked_error(block));
            }
        }
        digest.map_or(Ok(()), |digest| self.check_digest(repository, digest, tag.is_some()))
    }

    /// Checks the blocks that cover a digest. `is_used` says that it has a tag or an index, or is about to get one.
    pub(crate) fn check_digest(&self, repository: &Name, digest: &Digest, is_used: bool) -> Result<(), ServiceError> {
        let view = &self.view.load();
        if is_empty(view) {
            return Ok(());
        }
        let blocked_set = self.blocked_set(view)?;
        let block = blocked_set.block_of(view, repository, digest, is_used)?;
        block.map_or(Ok(()), |block| Err(blocked_error(block)))
    }

    /// Returns the name of a block that stops pulls of an image, in any repository that `name` stands for.
    pub(crate) fn covering(&self, name: &Name, reference: Option<&Reference>) -> Result<Option<String>, ServiceError> {
        let view = self.view.load();
        for repository in coverage::repositories_of(&view, name) {
            let (tag, digest) = match reference {
                Some(Reference::Tag(tag)) => (Some(tag), view.tables().tag(&repository, tag)?.map(|it| it.digest)),
                Some(Reference::Digest(digest)) => (None, Some(*digest)),
                None => (None, None),
            };
            match self.check(&repository, tag, digest.as_ref()) {
                Err(ServiceError::Blocked { what, .. }) => return Ok(Some(what)),
                checked => checked?,
            }
        }
        Ok(None)
    }

    /// Checks that the blob may be served from this repository.
    ///
    /// # Errors
    /// `Blocked` if the repository is blocked, or if every image that references the blob is blocked.
    pub(crate) fn check_blob(&self, repository: &Name, digest: &Digest) -> Result<(), ServiceError> {
        let view = &self.view.load();
        if is_empty(view) {
            return Ok(());
        }
        self.check(repository, None, None)?;
        let blocked_set = self.blocked_set(view)?;
        let Some(BlockedBlob { block, referenced_by }) = blocked_set.blobs.get(digest) else { return Ok(()) };
        let tables = view.tables();
        let mut blocked_references = 0u64;
        for (manifest, is_foreign) in referenced_by {
            // An image in another repository may name a foreign layer without counting as a reference to it.
            if *is_foreign && tables.image(repository, manifest)?.is_none() {
                continue;
            }
            if blocked_set.block_of(view, repository, manifest, false)?.is_none() {
                continue;
            }
            // Count the manifest once for each repository that has it. `all_references` below is counted that way, and
            // the two numbers must be comparable.
            let images = tables.manifest(manifest)?.map_or(0, |manifest| manifest.references);
            blocked_references = blocked_references.saturating_add(images);
        }
        let all_references =
            tables.blob(digest)?.map_or(0, |blob| blob.cached_references.saturating_add(blob.pushed_references));
        if all_references > blocked_references { Ok(()) } else { Err(blocked_error(block)) }
    }

    fn blocked_set(&self, view: &View) -> Result<Arc<BlockedSet>, StoreError> {
        let now = self.clock.now();
        let mut cached = self.blocked_set.lock();
        if let Some(blocked_set) = cached.as_ref()
            && Arc::ptr_eq(&blocked_set.documents, &view.documents)
            && (blocked_set.applied == view.applied || now.since(blocked_set.computed_at) < RECOMPUTE_INTERVAL)
        {
            return Ok(blocked_set.clone());
        }
        let blocked_set = Arc::new(BlockedSet::compute(view, now)?);
        *cached = Some(blocked_set.clone());
        Ok(blocked_set)
    }
}

impl BlockedSet {
    /// Returns the block that forbids pulling this manifest from this repository, if any.
    ///
    /// A block on an index also covers the manifests that the index lists. Such a manifest can still be pulled in two
    /// cases:
    /// - It has a tag of its own, or the caller says that it `is_used`.
    /// - Another index lists it too, and that index is not blocked.
    fn block_of(
        &self,
        view: &View,
        repository: &Name,
        digest: &Digest,
        is_used: bool,
    ) -> Result<Option<&Block>, StoreError> {
        let Some(BlockedManifest { block, via_index }) = self.manifests.get(digest) else { return Ok(None) };
        if !via_index {
            return Ok(Some(block));
        }
        let tables = view.tables();
        let is_referenced = is_used
            || !tables.tags_of(repository, digest)?.is_empty()
            || tables.parent_lists(repository, digest)?.iter().any(|list| !self.manifests.contains_key(list));
        Ok(if is_referenced { None } else { Some(block) })
    }

    fn compute(view: &View, computed_at: Timestamp) -> Result<Self, StoreError> {
        let tables = view.tables();
        let mut manifests = HashMap::new();
        for (_, block) in view.documents.all::<Block>() {
            let block = Arc::new(block.clone());
            for name in [view.rules.spellings(&block.repository), view.rules.caches_of(&block.repository)].concat() {
                let digest = match block.reference() {
                    Some(Reference::Digest(digest)) => Some(digest),
                    Some(Reference::Tag(tag)) => tables.tag(&name, &tag)?.map(|tag_record| tag_record.digest),
                    None => None,
                };
                let Some(digest) = digest else { continue };
                manifests.insert(digest, BlockedManifest { block: block.clone(), via_index: false });
            }
        }
        let mut blobs: HashMap<Digest, BlockedBlob> = HashMap::new();
        let mut walk = Walk::new(manifests.keys().copied());
        while let Some(digest) = walk.next() {
            let block = manifests[&digest].block.clone();
            let Some(record) = tables.manifest(&digest)? else { continue };
            let bytes = tables.manifest_bytes(&digest)?.unwrap_or_default();
            let Ok(manifest) = Manifest::parse(Some(&record.media_type.0), &bytes) else { continue };
            walk.follow(manifest.child_digests());
            for child in manifest.child_digests() {
                manifests.entry(child).or_insert_with(|| BlockedManifest { block: block.clone(), via_index: true });
            }
            let foreign_layers = manifest.foreign_layers.iter().filter(|_| view.meta.counts_foreign_layers());
            for (blob, is_foreign) in manifest.blobs.iter().zip(repeat(false)).chain(foreign_layers.zip(repeat(true))) {
                let blocked = blobs.entry(blob.digest);
                let blocked =
                    blocked.or_insert_with(|| BlockedBlob { block: block.clone(), referenced_by: Vec::new() });
                // A manifest may list the same blob twice.
                if blocked.referenced_by.last() != Some(&(digest, is_foreign)) {
                    blocked.referenced_by.push((digest, is_foreign));
                }
            }
        }
        Ok(Self { documents: view.documents.clone(), applied: view.applied, computed_at, manifests, blobs })
    }
}

/// Returns whether no image is blocked. That is the usual case, in which a pull can skip all further checks.
pub(crate) fn is_empty(view: &View) -> bool {
    view.documents.all::<Block>().next().is_none()
}

fn blocked_error(block: &Block) -> ServiceError {
    ServiceError::Blocked { what: block.what.clone(), reason: block.reason.clone() }
}
