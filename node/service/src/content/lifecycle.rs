//! Stores, previews and runs lifecycle policies, which decide when images are archived or deleted.
//!
//! Any node can evaluate a policy, because that needs only the replicated state. An image may change after the
//! evaluation, so the state machine checks it again before acting on it.

mod order;

pub(crate) mod prefix;
pub(crate) mod prefix_effect;
pub(crate) mod prefix_preview;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{AttachmentKind, Digest, Name, Tag};
use flotilla_registry::{
    Quota, Refusal, Repository,
    document::{DocumentId, Family, LifecyclePreview},
    lifecycle::{LifecycleAction, LifecycleDecision, LifecycleImage, LifecyclePolicy},
    template::PrefixPolicy,
};
use flotilla_runtime::{Host, Published, TtlCache};
use flotilla_state::{
    ArchiveRecord, DueImage, ImageRows, LifecycleRun, MAX_LIFECYCLE_IMAGES, Op, Outcome, View, policy_hash,
};
use tokio::sync::Semaphore;

use self::{order::Order, prefix_preview::PrefixPreviews};
use crate::{Configuration, Parts, Permit, Proposer, ServiceError};

/// Number of rows read from the state at a time.
const PAGE_SIZE: usize = 256;
/// How often a policy run is recorded if it changed nothing. An occasional record is enough to show clients that the
/// policy is still being evaluated.
const IDLE_RUN_RECORD_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of evaluated previews that a node keeps for their later pages.
const KEPT_PREVIEWS: usize = 16;
/// A preview with more images than this is large. A node keeps only [`KEPT_LARGE_PREVIEWS`] of those.
const LARGE_PREVIEW: usize = 2_000;
const KEPT_LARGE_PREVIEWS: usize = 2;
/// Number of new previews that can be stored at the same moment, however many there are.
const PREVIEW_ROOM: usize = 100;
const PREVIEW_TTL: Duration = Duration::from_secs(60);
/// Maximum number of evaluations at a time. Each holds all images of its repository in memory.
const MAX_EVALUATIONS: usize = 2;
/// Number of images in one operation. Pushes wait while it is applied.
const BATCH_SIZE: usize = MAX_LIFECYCLE_IMAGES / 4;

pub struct Lifecycle {
    host: Host,
    view: Published<View>,
    configuration: Configuration,
    proposer: Proposer,
    /// The evaluated previews, by repository and revision of the preview's document.
    previews: TtlCache<(Name, u64), Arc<PreviewResult>>,
    large_previews: TtlCache<(Name, u64), Arc<PreviewResult>>,
    turns: Arc<Semaphore>,
    prefix_previews: PrefixPreviews,
    #[cfg(any(test, feature = "test-support"))]
    pub evaluations: std::sync::atomic::AtomicU64,
}

/// The reason for an evaluation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// A caller has asked for a preview or a run.
    Request,
    Schedule,
}

/// What a previewed policy would do.
#[derive(Debug)]
pub struct PreviewResult {
    pub text: String,
    /// The affected images, in digest order.
    pub images: Vec<AffectedImage>,
    pub counts: LifecycleCounts,
}

/// A repository's lifecycle policy and the time of its last run.
#[derive(Clone, Debug)]
pub struct StoredLifecyclePolicy {
    pub text: String,
    pub last_run_at: Option<Timestamp>,
}

/// An image that a lifecycle policy expires or archives.
#[derive(Clone, Debug)]
pub struct AffectedImage {
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub pushed_at: Timestamp,
    pub archived_at: Option<Timestamp>,
    activated_at: Option<Timestamp>,
    /// The images that this one's tags name, each with whether it was archived, as the evaluation saw them.
    named: Box<[(Digest, bool)]>,
    pub decision: LifecycleDecision,
}

/// The number of images that one run expired and archived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LifecycleCounts {
    pub expired: u64,
    pub archived: u64,
}

impl Lifecycle {
    pub(crate) fn new(parts: &Parts, configuration: Configuration, proposer: Proposer) -> Self {
        Self {
            host: parts.host.clone(),
            view: parts.view.clone(),
            configuration,
            proposer,
            previews: TtlCache::new(KEPT_PREVIEWS),
            large_previews: TtlCache::new(KEPT_LARGE_PREVIEWS),
            turns: Arc::new(Semaphore::new(MAX_EVALUATIONS)),
            prefix_previews: PrefixPreviews::new(),
            #[cfg(any(test, feature = "test-support"))]
            evaluations: 0.into(),
        }
    }

    /// Parses and validates a lifecycle policy.
    ///
    /// # Errors
    /// `Invalid`, with AWS's message, if the text is not a valid policy.
    pub fn check(&self, text: &str) -> Result<LifecyclePolicy, ServiceError> {
        let rules_max = self.view.load().documents.limit(Quota::LifecycleRules);
        LifecyclePolicy::parse(text, usize::try_from(rules_max).unwrap_or(usize::MAX)).map_err(|error| {
            let why = format!("Lifecycle policy validation failure: {error}");
            ServiceError::Invalid { member: "LifecyclePolicyText", why }
        })
    }

    /// Sets a repository's lifecycle policy.
    ///
    /// # Errors
    /// `Invalid` if `text` is not a valid policy. `Refused(NoRepository)` if the repository does not exist.
    pub async fn put(&self, permit: Permit<'_>, name: &Name, text: String) -> Result<(), ServiceError> {
        self.check(&text)?;
        // A copy that is put back loses its stamp, and so becomes the repository's own policy.
        let text = if PrefixPolicy::is_copy(name, &text) { text.trim_end().to_owned() } else { text };
        self.proposer.propose(permit, Op::PutLifecyclePolicy { name: name.clone(), policy: Some(text) }).await?;
        Ok(())
    }

    /// Returns a repository's lifecycle policy, and when it last ran.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist. `Refused(NoLifecyclePolicy)` if it has no policy.
    pub async fn get(&self, _: Permit<'_>, name: &Name) -> Result<StoredLifecyclePolicy, ServiceError> {
        let (_, text) = self.stored_policy(name).await?;
        let last_run_at = self.view.load().tables().lifecycle_run(name)?;
        Ok(StoredLifecyclePolicy { text, last_run_at })
    }

    /// Deletes a repository's lifecycle policy and returns it.
    ///
    /// # Errors
    /// As [`Lifecycle::get`].
    pub async fn delete(&self, permit: Permit<'_>, name: &Name) -> Result<StoredLifecyclePolicy, ServiceError> {
        let last_run_at = self.view.load().tables().lifecycle_run(name)?;
        match self.proposer.propose(permit, Op::PutLifecyclePolicy { name: name.clone(), policy: None }).await? {
            Outcome::Repository(before) => {
                Ok(StoredLifecyclePolicy { text: before.settings.lifecycle.unwrap_or_default(), last_run_at })
            }
            _ => Err(ServiceError::Unexpected("PutLifecyclePolicy")),
        }
    }

    /// Stores a lifecycle policy so that its effect can be previewed, and returns the policy's text. If `text` is
    /// `None`, the repository's current policy is previewed.
    ///
    /// # Errors
    /// - `Invalid` if `text` is not a valid policy.
    /// - `Refused(NoRepository)` if the repository does not exist.
    /// - `Refused(NoLifecyclePolicy)` if `text` is `None` and the repository has no policy.
    pub async fn preview(&self, permit: Permit<'_>, name: &Name, text: Option<String>) -> Result<String, ServiceError> {
        let (repository, text) = match text {
            Some(text) => {
                self.check(&text)?;
                (self.proposer.find_repository(&self.view, name).await?, text)
            }
            None => self.stored_policy(name).await?,
        };
        let incarnation = repository.incarnation;
        let preview = LifecyclePreview { repository: repository.name, incarnation, text: text.clone() };
        self.make_room_for_preview(name).await?;
        self.configuration.put(permit, preview).await?;
        Ok(text)
    }

    /// Deletes the oldest previews if the cluster can keep only a few more. No caller can delete a preview.
    async fn make_room_for_preview(&self, name: &Name) -> Result<(), ServiceError> {
        let (family, id) = (Family::LifecyclePreview, DocumentId::of::<LifecyclePreview>(name.as_str()));
        if self.view.load().tables().document(&id)?.is_some() {
            return Ok(());
        }
        let stored = self.view.load().tables().documents(family, None, family.limit())?;
        let mut stored = Vec::from_iter(stored.into_iter().map(|it| (it.revision, it.document.id())));
        stored.sort_unstable_by_key(|(revision, _)| *revision);
        stored.truncate((stored.len() + PREVIEW_ROOM).saturating_sub(family.limit()));
        for (expect_revision, id) in stored {
            match self.proposer.propose_as_node(Op::DeleteDocument { id, expect_revision }).await {
                Ok(_) | Err(ServiceError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the policy that [`Lifecycle::preview`] stored, and the images that it would affect.
    ///
    /// An evaluation reads the whole repository. So if `is_later_page` is set, the result may be up to a minute old.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` if the repository does not exist.
    /// - `Refused(NoDocument)` if no preview was stored for it.
    pub async fn preview_result(
        &self,
        permit: Permit<'_>,
        name: &Name,
        is_later_page: bool,
    ) -> Result<Arc<PreviewResult>, ServiceError> {
        let repository = self.proposer.find_repository(&self.view, name).await?;
        let (record, preview) = self.configuration.find_record::<LifecyclePreview>(permit, name.as_str()).await?;
        if preview.incarnation != repository.incarnation {
            return Err(Refusal::NoDocument(DocumentId::of::<LifecyclePreview>(name.as_str())).into());
        }
        let key = (name.clone(), record.revision);
        if let Some(result) =
            self.previews.get(&key).or_else(|| self.large_previews.get(&key)).filter(|_| is_later_page)
        {
            return Ok(result);
        }
        let images = self.evaluate(name, self.check(&preview.text)?, Occasion::Request).await?;
        let count = |action| images.iter().filter(|image| image.decision.action == action).count() as u64;
        let counts =
            LifecycleCounts { expired: count(LifecycleAction::Expire), archived: count(LifecycleAction::Archive) };
        let result = Arc::new(PreviewResult { text: preview.text, images, counts });
        self.previews.remove(&key);
        self.large_previews.remove(&key);
        let kept = if result.images.len() > LARGE_PREVIEW { &self.large_previews } else { &self.previews };
        kept.put(key, result.clone(), PREVIEW_TTL);
        Ok(result)
    }

    /// Runs the lifecycle policy of one repository immediately.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` or `Refused(NoLifecyclePolicy)` if the repository or its policy does not exist.
    /// - `Refused(Moved)` if the policy changes during the run.
    /// - `Unavailable` while this node's clock is wrong.
    pub async fn run(&self, _: Permit<'_>, name: &Name) -> Result<LifecycleCounts, ServiceError> {
        let (repository, text) = self.stored_policy(name).await?;
        self.run_policy(&repository, &text, Occasion::Request).await
    }

    /// Runs the lifecycle policies of all repositories, one after the other. A repository that fails is skipped until
    /// the next run.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or while this node's clock is wrong. If a repository has failed, it returns
    /// that error after it has run the others.
    pub async fn run_all(&self) -> Result<LifecycleCounts, ServiceError> {
        let (mut after, mut all, mut failure) = (None, LifecycleCounts::default(), None);
        loop {
            let page = self.view.load().tables().repositories(after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { return failure.map_or(Ok(all), Err) };
            after = Some(last.name.clone());
            for repository in page {
                let Some(text) = &repository.settings.lifecycle else { continue };
                self.proposer.check_clock()?;
                match self.run_policy(&repository, text, Occasion::Schedule).await {
                    Ok(counts) => {
                        all.expired += counts.expired;
                        all.archived += counts.archived;
                    }
                    Err(error) => {
                        tracing::warn!(repository = %repository.name, %error, "failed to run a lifecycle policy");
                        failure = Some(error);
                    }
                }
            }
            tokio::task::yield_now().await;
        }
    }

    async fn stored_policy(&self, name: &Name) -> Result<(Repository, String), ServiceError> {
        let mut repository = self.proposer.find_repository(&self.view, name).await?;
        if repository.settings.lifecycle.is_none() {
            self.proposer.barrier().await?;
            repository = self.proposer.find_repository(&self.view, name).await?;
        }
        let text = repository.settings.lifecycle.clone();
        let text = text.ok_or_else(|| Refusal::NoLifecyclePolicy(name.clone()))?;
        Ok((repository, text))
    }

    async fn run_policy(
        &self,
        repository: &Repository,
        text: &str,
        occasion: Occasion,
    ) -> Result<LifecycleCounts, ServiceError> {
        let name = &repository.name;
        let due = self.evaluate(name, self.check(text)?, occasion).await?;
        if due.is_empty() {
            let last = self.view.load().tables().lifecycle_run(name)?;
            let is_old = last.is_none_or(|last| self.view.load().meta.time.since(last) >= IDLE_RUN_RECORD_INTERVAL);
            if occasion == Occasion::Request || is_old {
                self.propose(repository, text, Vec::new()).await?;
            }
            return Ok(LifecycleCounts::default());
        }
        let counts = self.retire(repository, text, Order::of(&self.view, name, &due).await?).await?;
        let LifecycleCounts { expired, archived } = counts;
        tracing::info!(repository = %name, expired, archived, "lifecycle policy applied");
        Ok(counts)
    }

    /// Expires or archives those of the due images that nothing has spared since the evaluation.
    async fn retire(
        &self,
        repository: &Repository,
        text: &str,
        mut order: Order<'_>,
    ) -> Result<LifecycleCounts, ServiceError> {
        loop {
            let batch = order.next_batch().await?;
            if batch.is_empty() {
                return Ok(order.counts);
            }
            self.propose(repository, text, batch).await?.iter().for_each(|digest| order.finish(digest));
        }
    }

    /// Proposes the expiry or archiving of `images`. Returns the digests to which it was applied.
    async fn propose(
        &self,
        repository: &Repository,
        text: &str,
        images: Vec<DueImage>,
    ) -> Result<Vec<Digest>, ServiceError> {
        self.proposer.check_clock()?;
        let run = LifecycleRun {
            repository: repository.name.clone(),
            incarnation: repository.incarnation,
            policy: policy_hash(text),
            images,
        };
        match self.proposer.propose_as_node(Op::RunLifecycle(Box::new(run))).await? {
            Outcome::Blobs(done) => Ok(done),
            _ => Err(ServiceError::Unexpected("RunLifecycle")),
        }
    }

    /// Evaluates a policy. Runs on the blocking pool, because 100,000 images take about a second.
    ///
    /// Ages are measured with the replicated state's clock, so that a wrong clock on one node cannot expire images
    /// early. The state's clock follows the leader's, but makes a large jump only if a majority of the nodes confirms
    /// it.
    async fn evaluate(
        &self,
        name: &Name,
        policy: LifecyclePolicy,
        occasion: Occasion,
    ) -> Result<Vec<AffectedImage>, ServiceError> {
        #[cfg(any(test, feature = "test-support"))]
        self.evaluations.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let turn = self.turns.clone().acquire_owned().await;
        let (view, name) = (self.view.load(), name.clone());
        let now = self.proposer.certain_time(view.meta.time);
        let work = move || {
            // The work outlasts a caller that gives up, and so must its turn.
            let _turn = turn;
            evaluate(&view, &name, &policy, now, occasion)
        };
        Ok(self.host.blocking.run(work).await?)
    }
}

fn evaluate(
    view: &View,
    name: &Name,
    policy: &LifecyclePolicy,
    now: Timestamp,
    occasion: Occasion,
) -> Result<Vec<AffectedImage>, StoreError> {
    let tables = view.tables();
    let mut images = Vec::new();
    let mut after: Option<Digest> = None;
    loop {
        let page = tables.image_rows(name, after.as_ref(), PAGE_SIZE)?;
        let Some(last) = page.last() else { break };
        after = Some(last.record.digest);
        for ImageRows { record, tags, archive, lists } in page {
            let digest = record.digest;
            let ArchiveRecord { archived, archived_at, activated_at } = archive;
            let is_replaced_signature = tags.is_empty()
                && lists.is_empty()
                && matches!(
                    tables.parsed_manifest(&record)?.as_ref().and_then(AttachmentKind::of_layers),
                    Some(AttachmentKind::Signature | AttachmentKind::Attestation)
                );
            // A cached signature under a tag stays and goes with its image, as a referrer does.
            let subject = match record.subject {
                None if tags.iter().any(|tag| tag.subject().is_some()) => tables.followed_image(name, &record)?,
                subject => subject,
            };
            images.push(LifecycleImage {
                digest,
                tags,
                pushed_at: record.pushed_at,
                pulled_at: record.last_pulled_at,
                archived_at: archived_at.filter(|_| archived),
                activated_at,
                subject,
                is_replaced_signature,
                lists,
            });
        }
    }
    // An image in use still counts towards a rule's limit, so that a mark never makes another image expire.
    let decisions = match occasion {
        Occasion::Request => policy.evaluate(&images, now),
        Occasion::Schedule => policy.evaluate_unattended(&images, now),
    };
    if decisions.iter().all(Option::is_none) {
        return Ok(Vec::new());
    }
    let in_use = tables.images_in_use(name)?;
    let tags = images.iter().zip(&decisions).filter(|(_, it)| it.is_some()).flat_map(|(image, _)| &image.tags);
    let mut subjects = BTreeMap::from_iter(tags.filter_map(|tag| Some((tag.subject()?, None))));
    for image in &images {
        subjects.entry(image.digest.short()).and_modify(|it| *it = Some((image.digest, image.archived_at.is_some())));
    }
    let affected = images.into_iter().zip(decisions).filter_map(|(image, decision)| {
        let decision = decision.filter(|_| !in_use.contains(&image.digest))?;
        let LifecycleImage { digest, tags, pushed_at, archived_at, activated_at, .. } = image;
        let named = tags.iter().filter_map(|tag| *subjects.get(&tag.subject()?)?).collect();
        Some(AffectedImage { digest, tags, pushed_at, archived_at, activated_at, named, decision })
    });
    // The list may have taken over the memory of all images.
    let mut affected: Vec<_> = affected.collect();
    affected.shrink_to_fit();
    Ok(affected)
}
