//! Background warming jobs, which fetch images without a waiting client (`flotilla cache warm --background`).
//!
//! The leader runs the jobs, one at a time. Every few seconds it saves the job's progress in the replicated state, so
//! that a new leader can continue. An old and a new leader may briefly run the same job. That is harmless, because they
//! share the fills.
//!
//! Invariant: each image is fetched with the current permissions of whoever started the job (invariant 10 in
//! `docs/invariants.md`).

mod progress;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::{RequestId, Timestamp, codec};
use flotilla_oci::{Digest, Name, Platform, Reference};
use flotilla_registry::{
    Refusal,
    access::{Action, Resource},
    document::{DocumentId, DocumentRecord, DocumentType, Family, MAX_BYTES, Warming, WarmingEnd, WarmingImage},
};
use flotilla_runtime::{Host, Published, panics};
use flotilla_state::{Op, Outcome, View};
use flotilla_transfer::LISTED_FOR;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::Instant};

use crate::{Access, Caller, Parts, Permit, Proposer, ServiceError, WarmProgress, WarmRequest, Warmer};

const WARM: Action = Action("flotilla:WarmImage");
/// Number of images fetched at once. `flotilla cache warm` uses the same number when it runs without `--background`.
const MAX_CONCURRENT_IMAGES: usize = 3;
/// The leader works on a job in rounds, and saves the job's progress after each. This long into a round, it stops
/// starting on new images.
const TIME_PER_STEP: Duration = Duration::from_secs(5);
/// How long a finished job is kept.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Space that a new job must leave unused in its stored record, whose size is limited. The space is needed later for
/// the error messages of images that fail.
const SPARE_BYTES: usize = 10 << 10;
/// Maximum attempts to cancel a job. A running job's progress is written every few seconds, which can conflict with the
/// cancellation.
const MAX_ATTEMPTS: usize = 8;

/// Manages the background warming jobs. On the leader it also runs them, by giving each image to the [`Warmer`].
pub struct BackgroundWarmer {
    host: Host,
    view: Published<View>,
    access: Arc<Access>,
    warm: Arc<Warmer>,
    proposer: Proposer,
    /// The complete images of each unfinished job, with their digests and bytes. A new leader does not know the earlier ones.
    held: Mutex<BTreeMap<String, HeldImages>>,
}

type HeldImages = BTreeMap<(Name, Reference), (Digest, u64)>;

/// A request to start a background warming job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WarmingRequest {
    pub images: Vec<(Name, Reference)>,
    pub platforms: Vec<Platform>,
    pub everywhere: bool,
}

/// A warming job with its timestamps. A finished job no longer changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredWarming {
    pub warming: Warming,
    pub created_at: Timestamp,
    pub changed_at: Timestamp,
    revision: u64,
}

impl StoredWarming {
    fn of(record: &DocumentRecord) -> Option<Self> {
        let DocumentRecord { revision, created_at, changed_at, ref document } = *record;
        Some(Self { warming: Warming::of(document)?.clone(), created_at, changed_at, revision })
    }

    fn is_due(&self, now: Timestamp) -> bool {
        let Warming { end, waiting, .. } = &self.warming;
        end.is_none() && waiting.iter().any(|image| image.not_before <= now)
    }
}

impl BackgroundWarmer {
    pub(crate) fn new(parts: &Parts, access: Arc<Access>, warm: Arc<Warmer>, proposer: Proposer) -> Self {
        Self { host: parts.host.clone(), view: parts.view.clone(), access, warm, proposer, held: Mutex::default() }
    }

    /// Starts a job. The permissions for each image are checked here, and again when the image is fetched.
    ///
    /// # Errors
    /// `Denied` if the caller may not fetch all images; `Refused(Limit)` if there are too many unfinished jobs.
    pub async fn start(&self, permit: Permit<'_>, request: WarmingRequest) -> Result<StoredWarming, ServiceError> {
        let caller = permit.caller();
        let WarmingRequest { images, platforms, everywhere } = request;
        let mut waiting = Vec::with_capacity(images.len());
        for (repository, reference) in images {
            self.access.allow(caller, WARM, &Resource::Repository(repository.clone())).await?;
            let image = WarmRequest { repository, reference, platforms: Vec::new(), everywhere };
            self.warm.authorize(caller, &image).await?;
            let WarmRequest { repository, reference, .. } = image;
            waiting.push(WarmingImage {
                repository,
                reference,
                held_bytes: 0,
                failures: 0,
                not_before: Timestamp::default(),
            });
        }
        let warming = Warming {
            id: hex::encode(self.host.entropy.bytes::<4>()),
            by: caller.requester(),
            platforms: platforms.iter().map(Platform::to_string).collect(),
            everywhere,
            waiting,
            held_images: 0,
            held_bytes: 0,
            failed: Vec::new(),
            end: None,
        };
        let max_bytes = MAX_BYTES - SPARE_BYTES;
        if codec::encode(0, &warming).map_or(usize::MAX, |bytes| bytes.len()) > max_bytes {
            return Err(Refusal::Limit { what: "bytes of a warming job".into(), limit: max_bytes as u64 }.into());
        }
        self.make_room().await?;
        let op = Op::PutDocument { expect_revision: 0, document: Box::new(warming.into()) };
        changed(&self.proposer.propose(permit, op).await?)
    }

    /// Lists all jobs, newest first.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn list(&self, _: Permit<'_>) -> Result<Vec<StoredWarming>, ServiceError> {
        let mut all = self.all()?;
        all.sort_by_key(|job| std::cmp::Reverse(job.created_at));
        Ok(all)
    }

    /// Lists the jobs that belong into the list of rollouts: those that run or have just ended.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn recent(&self, permit: Permit<'_>) -> Result<Vec<StoredWarming>, ServiceError> {
        let (mut jobs, now) = (self.list(permit)?, self.host.clock.now());
        jobs.retain(|job| job.warming.end.is_none() || now.since(job.changed_at) < LISTED_FOR);
        Ok(jobs)
    }

    /// Returns the job with this id.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if it is still unknown after this node has caught up with the leader.
    pub async fn find(&self, _: Permit<'_>, id: &str) -> Result<StoredWarming, ServiceError> {
        let id = DocumentId::of::<Warming>(id);
        let mut record = self.view.load().tables().document(&id)?;
        if record.is_none() {
            self.proposer.barrier().await?;
            record = self.view.load().tables().document(&id)?;
        }
        Ok(record.as_ref().and_then(StoredWarming::of).ok_or(Refusal::NoDocument(id))?)
    }

    /// Cancels a job. Fetched images stay cached, and running fills finish. Does nothing if the job has already ended.
    ///
    /// # Errors
    /// As [`BackgroundWarmer::find`].
    pub async fn cancel(&self, permit: Permit<'_>, id: &str) -> Result<StoredWarming, ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            let job = self.find(permit, id).await?;
            if job.warming.end.is_some() {
                return Ok(job);
            }
            let warming = Warming { end: Some(WarmingEnd::Cancelled), ..job.warming };
            let op = Op::PutDocument { expect_revision: job.revision, document: Box::new(warming.into()) };
            match self.proposer.propose_without_key(permit, op).await {
                Err(ServiceError::Refused(Refusal::Moved)) => self.proposer.barrier().await.map(drop)?,
                outcome => return changed(&outcome?),
            }
        }
        Err(Refusal::Moved.into())
    }

    /// Deletes expired jobs, and then works for a few seconds on the oldest job that has images ready to be fetched.
    /// Cancel safe: work whose progress was not recorded is simply done again.
    ///
    /// # Errors
    /// Fails if the state cannot be read or changed.
    pub async fn work(&self) -> Result<(), ServiceError> {
        let (now, all) = (self.host.clock.now(), self.all()?);
        for job in &all {
            if job.warming.end.is_some() && now.since(job.changed_at) >= RETENTION {
                self.delete_job(job).await?;
            }
        }
        self.held.lock().retain(|id, _| all.iter().any(|job| job.warming.id == *id && job.warming.end.is_none()));
        let due = all.into_iter().filter(|job| job.is_due(now)).min_by_key(|job| job.created_at);
        let Some(StoredWarming { warming, created_at, revision, .. }) = due else { return Ok(()) };
        let fetched = self.fetch(&warming, now).await?;
        let (now, held) = (self.host.clock.now(), progress::completed(&warming, &fetched));
        self.held.lock().entry(warming.id.clone()).or_default().extend(held);
        let mut advanced = progress::advance(warming.clone(), fetched, now, now.since(created_at));
        if advanced == warming {
            return Ok(());
        }
        if advanced.end.is_some() {
            Box::pin(self.fail_evicted(&mut advanced)).await?;
            let Warming { id, held_images, held_bytes, failed, .. } = &advanced;
            tracing::info!(job = id, held_images, held_bytes, failed = failed.len(), "a warming job has finished");
        }
        let op = Op::PutDocument { expect_revision: revision, document: Box::new(advanced.into()) };
        ignore_conflict(self.proposer.propose_as_node(op).await)
    }

    /// Fetches the job's waiting images into the cache, except those that must wait longer before a retry. Returns a
    /// result for each image that was attempted. The key is the image's position in `warming.waiting`.
    async fn fetch(
        &self,
        warming: &Warming,
        now: Timestamp,
    ) -> Result<BTreeMap<usize, Result<WarmProgress, ServiceError>>, ServiceError> {
        let (platforms, caller) = (platforms_of(warming)?, Arc::new(self.caller_of(warming)));
        let due = warming.waiting.iter().enumerate().filter(|(_, image)| image.not_before <= now);
        let due = due.map(|(at, image)| {
            let (repository, reference) = (image.repository.clone(), image.reference.clone());
            (at, WarmRequest { repository, reference, platforms: platforms.clone(), everywhere: warming.everywhere })
        });
        let mut due = due.collect::<Vec<_>>().into_iter();
        let (mut running, mut fetched) = (JoinSet::new(), BTreeMap::new());
        let deadline = Instant::now() + TIME_PER_STEP;
        loop {
            while running.len() < MAX_CONCURRENT_IMAGES
                && Instant::now() < deadline
                && let Some((at, request)) = due.next()
            {
                let (access, warm, caller) = (self.access.clone(), self.warm.clone(), caller.clone());
                running.spawn(async move {
                    let on = Resource::Repository(request.repository.clone());
                    let warmed = match access.allow(&caller, WARM, &on).await {
                        Ok(permit) => warm.warm(permit, &request, None).await,
                        Err(denied) => Err(denied),
                    };
                    (at, warmed)
                });
            }
            let Some((at, warmed)) = running.join_next().await.and_then(panics::propagate) else { return Ok(fetched) };
            fetched.insert(at, warmed);
        }
    }

    /// Fails the images of an ending job that its other images have displaced.
    async fn fail_evicted(&self, warming: &mut Warming) -> Result<(), ServiceError> {
        let (held, caller) = (self.held.lock().get(&warming.id).cloned().unwrap_or_default(), self.caller_of(warming));
        let (platforms, everywhere) = (platforms_of(warming)?, warming.everywhere);
        for ((repository, typed), (digest, bytes)) in held {
            let allowed = self.access.allow(&caller, WARM, &Resource::Repository(repository.clone())).await;
            let reference = Reference::Digest(digest);
            let request = WarmRequest { repository, reference, platforms: platforms.clone(), everywhere };
            // An error, such as a rate limit, does not show that the image has gone.
            if let Ok(permit) = allowed
                && matches!(self.warm.is_held(permit, &request).await, Ok(false))
            {
                progress::fail_evicted(warming, request.repository, typed, bytes);
            }
        }
        Ok(())
    }

    fn caller_of(&self, warming: &Warming) -> Caller {
        Caller::on_behalf_of(&warming.by, RequestId(self.host.entropy.u128()))
    }

    fn all(&self) -> Result<Vec<StoredWarming>, ServiceError> {
        let records = self.view.load().tables().documents(Family::Warming, None, Family::Warming.limit())?;
        Ok(records.iter().filter_map(StoredWarming::of).collect())
    }

    /// Deletes the oldest finished job if the job limit is reached.
    async fn make_room(&self) -> Result<(), ServiceError> {
        let all = self.all()?;
        if all.len() < Family::Warming.limit() {
            return Ok(());
        }
        let ended = all.iter().filter(|job| job.warming.end.is_some());
        match ended.min_by_key(|job| job.changed_at) {
            Some(oldest) => self.delete_job(oldest).await,
            None => Ok(()),
        }
    }

    async fn delete_job(&self, job: &StoredWarming) -> Result<(), ServiceError> {
        let id = DocumentId::of::<Warming>(job.warming.id.as_str());
        let op = Op::DeleteDocument { id, expect_revision: job.revision };
        ignore_conflict(self.proposer.propose_as_node(op).await)
    }
}

fn platforms_of(warming: &Warming) -> Result<Vec<Platform>, ServiceError> {
    let platforms = warming.platforms.iter().map(|text| text.parse::<Platform>()).collect::<Result<_, _>>();
    platforms.map_err(|_| ServiceError::Unexpected("parsing a platform of a warming job"))
}

fn changed(outcome: &Outcome) -> Result<StoredWarming, ServiceError> {
    let record = if let Outcome::Document(record) = outcome { StoredWarming::of(record) } else { None };
    record.ok_or(ServiceError::Unexpected("a change of a warming job"))
}

/// Ignores a conflict with a concurrent change, which has cancelled, advanced or deleted the job.
fn ignore_conflict(outcome: Result<Outcome, ServiceError>) -> Result<(), ServiceError> {
    match outcome {
        Err(ServiceError::Refused(Refusal::Moved | Refusal::NoDocument(_))) => Ok(()),
        outcome => outcome.map(drop),
    }
}
