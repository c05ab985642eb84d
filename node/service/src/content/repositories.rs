//! Creates, lists and deletes repositories, and changes their settings.

mod largest;
mod search;
#[cfg(test)]
mod tests;
mod usage;

use std::{collections::BTreeMap, sync::Arc};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Refusal, Repository,
    image::{ImageId, ImageRecord},
    repository::{Encryption, Mutability},
    template::Scenario,
};
use flotilla_runtime::{Blocking, Clock, Published};
use flotilla_state::{ImageDeletion, Op, Outcome, View};

pub use self::{
    largest::Largest,
    search::{ListPosition, ListedRepository, RepositoryQuery, RepositorySort},
    usage::PrefixUsage,
};
use crate::{Keys, Parts, Permit, PolicyEngine, Proposer, ServiceError};

/// Maximum number of images that one Raft command deletes.
const DELETE_BATCH_SIZE: usize = 200;
/// Number of references to blobs and children at which a batch of deletions ends. Each one costs several rows.
pub(super) const MAX_BATCH_REFERENCES: usize = 4_000;

/// Maximum number of repositories that are read for one page of a listing, and turn out to be hidden from the caller. A
/// page can therefore be short although more pages follow.
const MAX_SCANNED: usize = 5_000;

/// Maximum number of passes over a repository's images when deleting them all. Several passes may be needed, because an
/// image cannot be deleted while an index lists it, and indexes can be nested. Images that are left after the last pass
/// are deleted together with the repository.
const MAX_PASSES: usize = 8;

pub struct Repositories {
    blocking: Blocking,
    clock: Clock,
    view: Published<View>,
    policy: Arc<PolicyEngine>,
    keys: Arc<Keys>,
    proposer: Proposer,
}

/// The settings that a caller gives for a new repository.
#[derive(Clone, Debug)]
pub struct NewRepository {
    pub name: Name,
    pub mutability: Option<Mutability>,
    pub scan_on_push: Option<bool>,
    pub encryption: Option<Encryption>,
    pub resource_tags: BTreeMap<String, String>,
}

impl Repositories {
    pub(crate) fn new(parts: &Parts, policy: Arc<PolicyEngine>, keys: Arc<Keys>, proposer: Proposer) -> Self {
        let (blocking, clock) = (parts.host.blocking, parts.host.clock.clone());
        Self { blocking, clock, view: parts.view.clone(), policy, keys, proposer }
    }

    /// Creates a repository. The settings that the caller leaves out come from the template that covers its name and
    /// applies to `CreateRepository`, or are the defaults. Tags are added to those of the template.
    ///
    /// # Errors
    /// - `Refused(RepositoryExists)` if the name is taken.
    /// - `Refused(TooManyTags)` if the settings have too many resource tags.
    /// - Any error of [`Keys::assign`].
    pub async fn create(&self, permit: Permit<'_>, new: NewRepository) -> Result<Repository, ServiceError> {
        let NewRepository { name, mutability, scan_on_push, encryption, resource_tags } = new;
        let templates = self.view.load().templates.clone();
        let template = templates.covering(&name, Scenario::CreateRepository);
        let mut settings = template.map(|template| template.settings.clone()).unwrap_or_default();
        settings.mutability = mutability.unwrap_or(settings.mutability);
        settings.scan_on_push = scan_on_push.unwrap_or(settings.scan_on_push);
        settings.resource_tags.extend(resource_tags);
        match (encryption, settings.encryption.key()) {
            (Some(encryption), _) => settings.encryption = self.keys.assign(permit, encryption).await?,
            (None, Some(key)) => self.keys.check(key).await?,
            // A template from before keys existed may ask for one.
            (None, None) => settings.encryption = self.keys.assign(permit, settings.encryption).await?,
        }
        self.change(permit, Op::CreateRepository { name, settings: Box::new(settings) }).await
    }

    /// Returns a repository. If this node does not know it, catches up with the leader and looks again.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist.
    pub async fn get(&self, _: Permit<'_>, name: &Name) -> Result<Repository, ServiceError> {
        self.proposer.find_repository(&self.view, name).await
    }

    /// Lists at most `limit` repositories that the caller may see, in name order, starting after `after`. If there may
    /// be more, also returns the name to continue from. That name may belong to a repository that is hidden from the
    /// caller.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn list(
        &self,
        permit: Permit<'_>,
        after: Option<&Name>,
        limit: usize,
    ) -> Result<(Vec<Repository>, Option<Name>), ServiceError> {
        self.search(permit, "", after.cloned(), limit).await
    }

    /// Deletes a repository. With `force`, its images are deleted too.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` if the repository does not exist.
    /// - `Refused(RepositoryNotEmpty)` if it has images and `force` is not set.
    pub async fn delete(&self, permit: Permit<'_>, name: &Name, force: bool) -> Result<Repository, ServiceError> {
        if !force {
            return self.change(permit, Op::DeleteRepository { name: name.clone(), force }).await;
        }
        // A barrier gives up sooner than a proposal. Without it, the node can still delete what it knows.
        let caught_up = self.proposer.barrier().await;
        // The repository may be missing because this call is a retry, which must still get its stored outcome.
        let incarnation = self.view.load().tables().repository(name)?.map_or(0, |found| found.incarnation);
        match self.delete_incarnation(permit, name, incarnation).await {
            missing @ Err(ServiceError::Refused(Refusal::NoRepository(_))) => caught_up.and(missing),
            outcome => outcome,
        }
    }

    /// Deletes a repository with its images, and spares a later one of the same name.
    async fn delete_incarnation(
        &self,
        permit: Permit<'_>,
        name: &Name,
        incarnation: u64,
    ) -> Result<Repository, ServiceError> {
        let caller = permit.caller();
        let key = caller.idempotency.as_ref().map(crate::RetryKey::key);
        let is_retry = self.view.load().has_outcome(&caller.principal, key)?;
        if !is_retry {
            self.empty(name, incarnation).await?;
        }
        let op = if self.view.load().meta.deletes_incarnations() {
            Op::DeleteIncarnation { name: name.clone(), incarnation }
        } else {
            Op::DeleteRepository { name: name.clone(), force: true }
        };
        self.change(permit, op).await
    }

    /// Sets which of the repository's tags may be overwritten.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist.
    pub async fn put_mutability(
        &self,
        permit: Permit<'_>,
        name: &Name,
        mutability: Mutability,
    ) -> Result<Repository, ServiceError> {
        self.change(permit, Op::PutMutability { name: name.clone(), mutability }).await
    }

    /// Changes the repository's scan-on-push setting.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist.
    pub async fn put_scan_on_push(
        &self,
        permit: Permit<'_>,
        name: &Name,
        scan_on_push: bool,
    ) -> Result<Repository, ServiceError> {
        self.change(permit, Op::PutScanOnPush { name: name.clone(), scan_on_push }).await
    }

    /// Sets and removes a repository's resource tags atomically.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` if the repository does not exist.
    /// - `Refused(TooManyTags)` if it would end up with more tags than allowed.
    pub async fn tag(
        &self,
        permit: Permit<'_>,
        name: &Name,
        put: BTreeMap<String, String>,
        remove: Vec<String>,
    ) -> Result<(), ServiceError> {
        self.proposer.propose(permit, Op::TagRepository { name: name.clone(), put, remove }).await?;
        Ok(())
    }

    /// Empties a large repository in batches, before the repository itself is deleted. One command for all of it would
    /// hold up every other change. Whatever arrives meanwhile is deleted with the repository.
    async fn empty(&self, name: &Name, incarnation: u64) -> Result<(), ServiceError> {
        let view = self.view.load();
        let needs_shrinking = || {
            let view = self.view.load();
            view.tables().needs_shrinking(name).map(|needs| needs && view.meta.shrinks_repositories())
        };
        let is_large = view.tables().images(name, None, DELETE_BATCH_SIZE + 1)?.len() > batch(&view, name, None)?.len();
        drop(view);
        if is_large {
            self.delete_images_in_batches(name, incarnation).await?;
        }
        let mut passes = 0;
        while passes < MAX_PASSES && needs_shrinking()? {
            match self.proposer.propose_as_node(Op::ShrinkRepository { name: name.clone(), incarnation }).await {
                Ok(_) => {}
                Err(ServiceError::Refused(Refusal::RepositoryNotEmpty(_))) => {
                    passes += 1;
                    self.delete_images_in_batches(name, incarnation).await?;
                }
                Err(ServiceError::Refused(Refusal::NoRepository(_) | Refusal::Moved)) => break,
                Err(error) => return Err(error),
            }
        }
        self.check_incarnation(name, incarnation)
    }

    /// Fails if the repository was deleted, even if another one has its name now.
    fn check_incarnation(&self, name: &Name, incarnation: u64) -> Result<(), ServiceError> {
        match self.view.load().tables().repository(name)? {
            Some(current) if current.incarnation == incarnation => Ok(()),
            _ => Err(Refusal::NoRepository(name.clone()).into()),
        }
    }

    /// Makes several passes, because an image cannot be deleted while an index references it.
    async fn delete_images_in_batches(&self, name: &Name, incarnation: u64) -> Result<(), ServiceError> {
        for _ in 0..MAX_PASSES {
            let (mut after, mut deleted) = (None, 0);
            loop {
                let page = batch(&self.view.load(), name, after.as_ref())?;
                // The check follows the read, so that the page cannot be that of a new repository.
                self.check_incarnation(name, incarnation)?;
                let Some(last) = page.last() else { break };
                after = Some(last.digest);
                let images = page.iter().map(|image| ImageId { digest: Some(image.digest), tag: None }).collect();
                let op = if self.view.load().meta.deletes_incarnations() {
                    Op::DeleteImagesOfIncarnation { name: name.clone(), incarnation, images }
                } else {
                    Op::DeleteImages { repository: name.clone(), images }
                };
                let Outcome::ImagesDeleted(done) = self.proposer.propose_as_node(op).await? else {
                    return Err(ServiceError::Unexpected("DeleteImages"));
                };
                deleted += done.iter().filter(|one| matches!(one, ImageDeletion::Deleted { .. })).count();
            }
            if deleted == 0 {
                break;
            }
        }
        Ok(())
    }

    async fn change(&self, permit: Permit<'_>, op: Op) -> Result<Repository, ServiceError> {
        match self.proposer.propose(permit, op).await? {
            Outcome::Repository(repository) => Ok(*repository),
            _ => Err(ServiceError::Unexpected("a change of a repository")),
        }
    }
}

/// Returns as many of the next images as one command should delete.
fn batch(view: &View, name: &Name, after: Option<&Digest>) -> Result<Vec<ImageRecord>, StoreError> {
    let (mut batch, mut weight) = (Vec::new(), 0);
    for image in view.tables().images(name, after, DELETE_BATCH_SIZE)? {
        weight += references(view, name, &image)?;
        batch.push(image);
        if weight >= MAX_BATCH_REFERENCES {
            break;
        }
    }
    Ok(batch)
}

/// Counts what an image's deletion must handle. Each tag causes an event, and the log of those is bounded.
pub(super) fn references(view: &View, name: &Name, image: &ImageRecord) -> Result<usize, StoreError> {
    let parts =
        view.tables().parsed_manifest(image)?.map_or(0, |manifest| manifest.blobs.len() + manifest.children.len());
    Ok(parts + view.tables().tags_of(name, &image.digest)?.len().saturating_sub(1))
}
