//! Downloads the rest of an image once its manifest has been imported. For a multi-platform index, also downloads the
//! images of the wanted platforms, and their attestations.
//!
//! A client that already has an image's layers asks only for the manifest. Without a prefetch, the cache would lack the
//! layers, and other clients could not pull the image during an upstream outage. A prefetch also speeds up pulls,
//! because clients download only three layers at a time.
//!
//! No list of pending work is stored. Instead, [`sweep`] finds unfinished images after a restart. An image is
//! unfinished if one of its blobs has no link yet. Eviction keeps the link, so an evicted blob is not prefetched again.

mod admission;
mod completeness;
mod metrics;
mod options;
mod signatures;
mod sweep;

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, causes};
use flotilla_oci::{Descriptor, Digest, Name};
use flotilla_registry::{cache_rule::Target, document::PrefetchMode};
use flotilla_runtime::{Backoff, Flight, Host, Published, SingleFlight, TtlCache};
use flotilla_state::View;
use flotilla_storage::BlobStore;
use flotilla_transfer::{Transfer, TransferError};
use futures_util::{StreamExt, stream};
use prometheus_client::registry::Registry;
use tokio::sync::{Semaphore, mpsc};

use self::{admission::Admission, metrics::Metrics};
use crate::{
    Caller, Parts, Proposer, Pull, ServiceError, attestations,
    pull::{PullEvent, PullEventKind},
    served::wait_until_stored,
};

/// Maximum number of images that this node is prefetching or waiting to retry. Further images are skipped until the
/// periodic scan in [`sweep`] finds them.
const MAX_IMAGES: usize = 2_048;
/// Maximum number of blobs and manifests of one image that are fetched at once. Most of them only queue for the
/// upstream's slots. A blob counts until it is synced, so a lower limit would leave those slots idle.
const MAX_FETCHES_PER_IMAGE: usize = 48;
/// Maximum number of blobs that are prefetched at once, over all images. Each takes one of the node's download slots,
/// which clients' pulls need too.
const MAX_BLOBS: usize = 64;
/// The pause between attempts to prefetch an image. It doubles each time. With `MAX_ATTEMPTS` attempts, the pauses add
/// up to about eight minutes.
const RETRY: Backoff = Backoff { first: Duration::from_secs(2), max: Duration::MAX };
const MAX_ATTEMPTS: u32 = 9;
/// After an image's prefetch has ended, the periodic scan ([`sweep`]) skips that image for this long.
const SWEEP_COOLDOWN: Duration = Duration::from_secs(3600);

pub struct Prefetch {
    host: Host,
    view: Published<View>,
    blobs: BlobStore,
    transfer: Arc<Transfer>,
    pull: Arc<Pull>,
    proposer: Proposer,
    running: SingleFlight<(Name, Digest), ()>,
    ended: TtlCache<(Name, Digest), ()>,
    running_signatures: SingleFlight<(Name, Digest), ()>,
    failed_signatures: TtlCache<(Name, Digest), ()>,
    slots: Semaphore,
    admission: Admission,
    metrics: Metrics,
}

/// Why an attempt left an image incomplete.
#[derive(Debug, thiserror::Error)]
enum PrefetchError {
    #[error("the blob does not fit below the disk's high watermark")]
    NoRoom,
    #[error("the caller would be left with less than half of its limits")]
    NoAllowance,
    #[error("the rest of the upstream's rate limit is reserved for pulls")]
    Reserved,
    #[error("the blob was cut off or could not be stored")]
    NotStored,
    #[error(transparent)]
    Failed(#[from] ServiceError),
}

impl PrefetchError {
    /// Returns whether a retry would fail in the same way.
    fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Failed(
                ServiceError::NoBlob { .. }
                    | ServiceError::NoManifest { .. }
                    | ServiceError::Blocked { .. }
                    | ServiceError::Transfer(TransferError::Mismatch(_))
            )
        )
    }
}

impl Prefetch {
    pub(crate) fn start(parts: &Parts, pull: Arc<Pull>, proposer: Proposer, registry: &mut Registry) -> Arc<Self> {
        let events = pull.subscribe();
        let prefetch = Arc::new(Self {
            host: parts.host.clone(),
            view: parts.view.clone(),
            blobs: parts.blobs.clone(),
            transfer: parts.transfer.clone(),
            pull,
            proposer,
            running: SingleFlight::default(),
            ended: TtlCache::new(16 * MAX_IMAGES),
            running_signatures: SingleFlight::default(),
            failed_signatures: TtlCache::new(16 * MAX_IMAGES),
            slots: Semaphore::new(MAX_BLOBS),
            admission: Admission::default(),
            metrics: Metrics::register(registry),
        });
        let (tasks, drain, listener) = (&parts.host.tasks, parts.host.tasks.drain(), prefetch.clone());
        tasks.spawn("prefetch events", async move { drain.unless_begun(listener.listen(events)).await.unwrap_or(()) });
        tasks.spawn_job("prefetch sweep", (prefetch.clone(), parts.consensus.clone()), |(job, consensus)| async move {
            job.host.tasks.drain().unless_begun(job.keep_sweeping(&consensus)).await;
        });
        prefetch
    }

    /// Runs the `work` for one image until it ends or the node begins to stop.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let (drain, work) = (self.host.tasks.drain(), Box::pin(work));
        self.host.tasks.spawn_for_request("prefetch", async move {
            tokio::select! {
                () = drain.begun() => {}
                () = work => {}
            }
        });
    }

    async fn listen(self: Arc<Self>, mut events: mpsc::Receiver<PullEvent>) {
        // Recording the platform of a pulled image needs a Raft write, which must not delay the start of prefetches.
        let (pulls, mut pulled) = mpsc::channel::<(Name, Digest)>(MAX_IMAGES);
        let (recorder, drain) = (self.clone(), self.host.tasks.drain());
        self.host.tasks.spawn("pulled platforms", async move {
            while let Some((repository, digest)) = pulled.recv().await {
                if let Some(Err(error)) = drain.unless_begun(recorder.record_platform(&repository, &digest)).await {
                    tracing::debug!(%repository, %digest, %error, "failed to record the platform of a pulled image");
                }
            }
        });
        while let Some(PullEvent { kind, caller, repository, digest, trail }) = events.recv().await {
            if kind == PullEventKind::PulledByDigest {
                drop(pulls.try_send((repository, digest)));
                continue;
            }
            let begin = async {
                if kind == PullEventKind::Imported {
                    self.begin(caller.clone(), repository.clone(), digest);
                }
                self.begin_signatures(&caller, &repository, digest)
            };
            if let Err(error) = trail.scope(begin).await {
                tracing::debug!(%repository, %digest, %error, "failed to start fetching an image's signatures");
            }
        }
    }

    /// Starts prefetching an image, charged to the rate limits of `caller`. Does nothing if the prefetch is already
    /// running.
    fn begin(self: &Arc<Self>, caller: Caller, repository: Name, digest: Digest) {
        if self.running.len() >= MAX_IMAGES || self.target(&repository).is_none() {
            return;
        }
        let Flight::Lead(lead) = self.running.claim((repository.clone(), digest)) else { return };
        let prefetch = self.clone();
        self.metrics.running.inc();
        self.spawn(async move {
            let outcome = prefetch.retry(&caller, &repository, &digest).await;
            if let Err(error) = &outcome {
                tracing::warn!(%repository, %digest, error = causes(error), "failed to prefetch a cached image");
            }
            prefetch.ended.put((repository, digest), (), SWEEP_COOLDOWN);
            drop(lead);
            prefetch.metrics.ended(outcome.is_ok());
        });
    }

    /// Returns the repository and its upstream for a prefetch. Returns `None` if the cache rule was deleted, is offline
    /// or has prefetching turned off.
    fn target(&self, repository: &Name) -> Option<Target> {
        let target = self.pull.target(repository);
        let mode = options::of_rule(&self.view.load(), &target.origin.as_ref()?.rule).mode;
        (mode != PrefetchMode::None).then_some(target)
    }

    async fn retry(self: &Arc<Self>, caller: &Caller, repository: &Name, digest: &Digest) -> Result<(), PrefetchError> {
        for attempt in 0..MAX_ATTEMPTS - 1 {
            match self.attempt(caller, repository, digest).await {
                Err(error) if !error.is_final() => {
                    tracing::debug!(%repository, %digest, error = causes(&error), "a prefetch will be tried again");
                    tokio::time::sleep(RETRY.delay(attempt)).await;
                }
                outcome => return outcome,
            }
        }
        self.attempt(caller, repository, digest).await
    }

    /// Fetches the missing parts of an image. A part that fails does not keep the others from being fetched.
    async fn attempt(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &Name,
        digest: &Digest,
    ) -> Result<(), PrefetchError> {
        let Some(target) = &self.target(repository) else { return Ok(()) };
        let Some(contents) = self.contents(repository, digest).map_err(ServiceError::from)? else { return Ok(()) };
        // A client may import another platform's image long after the prefetch of its index has ended.
        let own = attestations::of_image(self.view.load().tables(), repository, digest).map_err(ServiceError::from)?;
        let mut attestations = contents.attestations.clone();
        attestations.extend(own);
        let attestations = stream::iter(attestations).map(|it| self.fetch_attestation(caller, target, it));
        let children = stream::iter(contents.wanted_children).map(|child| self.fetch_child(caller, target, child));
        let blobs = stream::iter(contents.blobs).map(|blob| self.fetch_blob(caller, target, blob));
        let outcomes = children
            .buffer_unordered(MAX_FETCHES_PER_IMAGE)
            .chain(blobs.buffer_unordered(MAX_FETCHES_PER_IMAGE))
            .chain(attestations.buffer_unordered(1));
        let errors: Vec<PrefetchError> =
            outcomes.filter_map(|outcome| std::future::ready(outcome.err())).collect().await;
        // An index also resumes the prefetches of attestations that were already stored.
        for attestation in contents.attestations.into_iter().filter(|_| errors.is_empty()) {
            self.begin(caller.clone(), repository.clone(), attestation);
        }
        errors.into_iter().min_by_key(PrefetchError::is_final).map_or(Ok(()), Err)
    }

    async fn fetch_child(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        child: Digest,
    ) -> Result<(), PrefetchError> {
        let admitted = self.admit(caller, target, &child, ByteLen(0)).await?;
        self.pull.prefetch_manifest(caller, target, &child).await?;
        drop(admitted);
        // Start prefetching the child manifest's blobs. This happens automatically for a newly fetched manifest,
        // but not for one that was already stored.
        self.begin(caller.clone(), target.repository.clone(), child);
        Ok(())
    }

    /// Imports an attestation, which starts its own prefetch. Most clients need none, so it yields to their pulls when
    /// the upstream's rate limit is nearly spent.
    async fn fetch_attestation(&self, caller: &Caller, target: &Target, digest: Digest) -> Result<(), PrefetchError> {
        // Restarting a stored one's prefetch would never end if two manifests claimed to attest each other.
        if self.view.load().tables().image(&target.repository, &digest).map_err(ServiceError::from)?.is_some() {
            return Ok(());
        }
        if self.pull.is_upstream_reserved(target) {
            return Err(PrefetchError::Reserved);
        }
        let _admitted = self.admit(caller, target, &digest, ByteLen(0)).await?;
        Ok(self.pull.prefetch_manifest(caller, target, &digest).await?)
    }

    async fn fetch_blob(&self, caller: &Caller, target: &Target, blob: Descriptor) -> Result<(), PrefetchError> {
        let Descriptor { digest, size, .. } = blob;
        // `acquire` cannot fail, because the semaphore is never closed.
        let _slot = self.slots.acquire().await;
        if self.view.load().tables().link(&target.repository, &digest).map_err(ServiceError::from)?.is_some() {
            return Ok(());
        }
        let admitted = self.admit(caller, target, &digest, size).await?;
        let blob = self.pull.prefetch_blob(caller, target, &digest).await?;
        drop(admitted);
        if wait_until_stored(&self.transfer, blob, &digest).await? { Ok(()) } else { Err(PrefetchError::NotStored) }
    }
}
