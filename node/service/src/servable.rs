//! Decides what a repository may serve.

mod blocks;
mod lost;

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_peer::Health;
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::{Clock, Published, TtlCache};
use flotilla_state::View;
use flotilla_transfer::Transfer;

pub(crate) use self::blocks::Blocks;
use crate::{DataKeys, Gates, Parts, ServiceError, settings::rules::content::allows_push};

const NAMED_LINKS_CAPACITY: usize = 16_384;
const NAMED_LINKS_TTL: Duration = Duration::from_secs(3600);

/// Answers what a repository may serve, given its KMS key, the blocks and gates, its links, and the copies that are
/// left of its blobs. Pulls, pushes and `explain` all ask here, so that they agree.
///
/// It never contacts an upstream. The caller's permissions are the concern of [`crate::Access`].
pub(crate) struct Servable {
    pub blocks: Blocks,
    pub gates: Arc<Gates>,
    clock: Clock,
    view: Published<View>,
    health: Published<Health>,
    transfer: Arc<Transfer>,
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

    /// Checks that the repository's KMS key, if it has one, allows pulls and pushes.
    pub(crate) async fn check_key(&self, repository: &Name) -> Result<(), ServiceError> {
        self.keys.check_repository(repository).await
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

    /// Returns the length of a linked blob that is neither evicted nor lost.
    pub(crate) async fn stored_len(&self, target: &Target, digest: &Digest) -> Result<Option<ByteLen>, StoreError> {
        let Some(len) = self.link(&target.repository, digest)? else { return Ok(None) };
        let is_durable = self.view.load().tables().blob(digest)?.is_some_and(|blob| blob.is_durable());
        let is_stored = match is_durable {
            true => !self.is_unrecoverable(target, digest).await?,
            false => self.has_copy(digest).await,
        };
        Ok(is_stored.then_some(len))
    }

    /// Returns whether a linked blob is lost, or evicted from a repository that accepts pushes.
    pub(crate) async fn needs_upload(&self, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let target = self.target(repository);
        let accepts_pushes = target.rule().map_or(Ok(true), |rule| allows_push(&self.view.load(), rule))?;
        match accepts_pushes {
            true => Ok(self.stored_len(&target, digest).await?.is_none()),
            false => self.is_unrecoverable(&target, digest).await,
        }
    }

    async fn has_copy(&self, digest: &Digest) -> bool {
        self.transfer.is_in_bucket(digest)
            || self.transfer.holds(digest).await.unwrap_or(false)
            || self.transfer.survey(&[*digest]).await.iter().any(|surveyed| !surveyed.holders.is_empty())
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
