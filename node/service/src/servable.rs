//! Decides what a repository may serve.

mod copies;

mod lost;

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_consensus::Consensus;
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_peer::Health;
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::{Clock, Published, TtlCache};
use flotilla_state::View;
use flotilla_transfer::Transfer;

pub(crate) use self::copies::{DR_SYNC_TIMEOUT, refuse_unreadable, wait_for_dr_sync};
use crate::{
    DataKeys, Gates, Parts, ServiceError,
    blocks::{self, Blocks},
};

const NAMED_LINKS_CAPACITY: usize = 16_384;
const NAMED_LINKS_TTL: Duration = Duration::from_secs(3600);

/// Answers what a repository may serve, given its KMS key, the blocks and gates, its links, and the copies that are
/// left of its blobs. Pulls, pushes and `explain` all ask here, so that they agree.
///
/// It never contacts an upstream. The caller's permissions are the concern of [`crate::Access`].
pub(crate) struct Servable {
    blocks: Blocks,
    pub gates: Arc<Gates>,
    clock: Clock,
    view: Published<View>,
    health: Published<Health>,
    consensus: Arc<Consensus>,
    pub(crate) transfer: Arc<Transfer>,
    keys: Arc<DataKeys>,
    /// The blobs that a repository's images refer to. Without this cache, [`Servable::link`] would read all of the
    /// repository's manifests for each blob below level 6.
    named_links: TtlCache<(Name, Digest), ()>,
}

impl Servable {
    pub(crate) fn new(parts: &Parts, gates: Arc<Gates>) -> Self {
        Self {
            blocks: Blocks::new(parts.host.clock.clone(), parts.view.clone()),
            gates,
            clock: parts.host.clock.clone(),
            view: parts.view.clone(),
            health: parts.health.clone(),
            consensus: parts.consensus.clone(),
            transfer: parts.transfer.clone(),
            keys: parts.keys.clone(),
            named_links: TtlCache::new(NAMED_LINKS_CAPACITY),
        }
    }

    /// Returns the repository together with its origin, if a cache rule lets it fetch from one.
    pub(crate) fn target(&self, repository: &Name) -> Target {
        let view = self.view.load();
        unless_offline(&view, view.rules.resolve(repository))
    }

    /// Returns the repository's name, followed by its other spelling if it has one.
    pub(crate) fn spellings(&self, repository: &Name) -> Vec<Name> {
        self.view.load().rules.spellings(repository)
    }

    pub(crate) fn block_of(&self, name: &Name, reference: Option<&Reference>) -> Result<Option<String>, ServiceError> {
        self.blocks.covering(name, reference)
    }

    /// Checks that a manifest may be read or stored under this tag and digest, as far as they are known. A client's
    /// pull must then also pass the gates.
    pub(crate) async fn check_manifest(
        &self,
        repository: &Name,
        tag: Option<&Tag>,
        digest: Option<&Digest>,
    ) -> Result<(), ServiceError> {
        self.check_open(repository).await?;
        self.blocks.check(repository, tag, digest)
    }

    /// Checks that a manifest may be pushed. The platforms of a blocked index pass, because clients push them before
    /// the repaired index that keeps them.
    pub(crate) async fn check_push(
        &self,
        repository: &Name,
        tag: Option<&Tag>,
        digest: &Digest,
    ) -> Result<(), ServiceError> {
        self.check_manifest(repository, tag, None).await?;
        self.blocks.check_digest(repository, digest, true)
    }

    pub(crate) fn is_image_blocked(&self, repository: &Name, digest: &Digest) -> Result<bool, ServiceError> {
        match self.blocks.check(repository, None, Some(digest)) {
            Err(ServiceError::Blocked { .. }) => Ok(true),
            checked => checked.map(|()| false),
        }
    }

    /// Returns the first blocked manifest that an image lists at any depth, or that is among `listed`, with its refusal.
    pub(crate) fn blocked_part(
        &self,
        name: &Name,
        image: Option<&Digest>,
        listed: &[Digest],
    ) -> Result<Option<(Digest, ServiceError)>, StoreError> {
        if blocks::is_empty(&self.view.load()) {
            return Ok(None);
        }
        let stored = image.map(|image| self.view.load().tables().with_parts(name, *image)).transpose()?;
        let mut parts = stored.into_iter().flatten().skip(1).chain(listed.iter().copied());
        Ok(parts.find_map(|part| Some((part, self.blocks.check(name, None, Some(&part)).err()?))))
    }

    /// Checks that a blob may be read.
    pub(crate) async fn check_blob(&self, repository: &Name, digest: &Digest) -> Result<(), ServiceError> {
        self.check_open(repository).await?;
        self.blocks.check_blob(repository, digest)
    }

    /// Checks the repository's KMS key, for work that hands out no content: uploads, lookups and descriptions.
    pub(crate) async fn check_open(&self, repository: &Name) -> Result<(), ServiceError> {
        self.keys.check_repository(repository).await
    }

    /// Returns whether the whole repository is blocked, so that its lists must not come from elsewhere.
    pub(crate) fn is_blocked(&self, repository: &Name) -> bool {
        self.blocks.check(repository, None, None).is_err()
    }

    /// Returns the blob's length if the repository has a valid link to it.
    ///
    /// Below level 6, a node creates a link even if the upstream only answers with a redirect, which is no proof. So in
    /// a repository that caches an upstream, a link then counts only if one of its images refers to the blob. The
    /// upgrade to level 6 deletes the links that fail this test (`state/apply/unproven_links.rs`).
    pub(crate) fn link(&self, repository: &Name, digest: &Digest) -> Result<Option<ByteLen>, StoreError> {
        let view = self.view.load();
        let tables = view.tables();
        let Some(link) = tables.link(repository, digest)? else { return Ok(None) };
        if view.meta.has_strict_proofs() || self.named_links.get(&(repository.clone(), *digest)).is_some() {
            return Ok(Some(link.size));
        }
        if !tables.may_be_unproven(repository, digest)? {
            return Ok(Some(link.size));
        }
        let named = tables.referenced_blobs(repository)?;
        named.iter().for_each(|blob| self.named_links.put((repository.clone(), *blob), (), NAMED_LINKS_TTL));
        Ok(named.contains(digest).then_some(link.size))
    }
}

/// Removes the upstream (`origin`) from a target whose cache rule is offline, so that no later step can contact it.
pub(crate) fn unless_offline(view: &View, target: Target) -> Target {
    let rule = target.origin.as_ref().map(|origin| &origin.rule).filter(|rule| view.is_offline(rule)).cloned();
    match rule {
        Some(rule) => Target { origin: None, filtered_by: Some(rule), ..target },
        None => target,
    }
}
