//! The task that runs one fill. It performs the actions of the fill's [`Plan`], and publishes the blob.

mod claim;
mod decide;
mod guest;
mod neighbour;
mod read_source;
mod resumed_file;
mod sources;
mod speed_test;

use std::{
    pin::{Pin, pin},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_runtime::Lead;
use flotilla_storage::{Begun, BlobLookup, BlobReader, PartialWriter, StorageError};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::{Instant, sleep};

use crate::{
    LeaseGuard, TransferError,
    core::Core,
    fill::{
        Fill, FillLeaseStatus, FillStage, StopReason,
        plan::{Action, Event, FillRole, Plan},
        source::{Interruption, Read, Source},
        urgency::{MAX_DEFERRAL, MAX_OWNER_DELAY, MIN_DEFERRED_LEN, Urgency},
    },
    metrics::PassThroughReason,
    origins::limits::FillSlot,
};

/// How long a client's response headers are held back while no node or upstream has started to send the blob. After
/// that, the headers are sent anyway, provided that the blob's length is known.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// For how long after a proof fill other nodes may take their proof from this node. The state soon records it.
const DELIVERED_TTL: Duration = Duration::from_secs(60);

/// Number of running fills from which this node starts no more background copies, to leave room for clients.
pub(crate) const MAX_FILLS_FOR_REPLICAS: usize = 128;

/// Runs one fill to its end and reports the result to its followers.
pub(crate) async fn run(
    core: Arc<Core>,
    fill: Arc<Fill>,
    lead: Lead<flotilla_oci::Digest, Arc<Fill>>,
    role: FillRole,
    _quota: Option<FillSlot>,
) {
    let _in_flight = InFlight::count(&core.metrics.in_flight);
    let _counted = core.all_fills.add();
    let listed = core.fill_log.add(fill.digest, &fill.meter);
    let count_for_clients = async {
        fill.wait_for_urgency(Urgency::Client).await;
        let _counted = core.client_fills.add();
        std::future::pending().await
    };
    let ended = tokio::select! {
        biased;
        never = count_for_clients => never,
        // Dropping the task releases its lease, for which other nodes may be waiting.
        ended = core.blobs.unless_hung(Box::pin(FillTask::new(&core, &fill, role).run())) => {
            ended.unwrap_or(Err(FillError::PassThrough(PassThroughReason::DiskFailed)))
        }
    };
    listed.end(ended.is_ok());
    let (stage, result) = match ended {
        Ok(()) => (FillStage::Complete, "sealed"),
        Err(FillError::PassThrough(reason)) => (FillStage::PassThrough(reason), "passed"),
        Err(FillError::Stop(StopReason::Paused)) => (FillStage::Paused, "paused"),
        Err(FillError::Stop(StopReason::Draining)) => (FillStage::Failed(Some(TransferError::Stopping)), "stopped"),
        Err(FillError::Exhausted) => (FillStage::Failed(None), "failed"),
        Err(FillError::Failed(error)) => (FillStage::Failed(Some(error)), "failed"),
    };
    core.metrics.record_fill_end(result);
    tracing::debug!(digest = %fill.digest, result, "fill ended");
    fill.end(stage);
    drop(lead);
}

struct InFlight(Gauge);

impl InFlight {
    fn count(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The reason why a fill ended without storing the blob.
enum FillError {
    PassThrough(PassThroughReason),
    Stop(StopReason),
    /// Every source has failed. This carries no error, because each follower gets that of its own origin.
    Exhausted,
    Failed(TransferError),
}

/// Resolves when the fill must stop early.
type Stopped<'a> = Pin<&'a mut (dyn Future<Output = StopReason> + Send)>;

struct FillTask<'a> {
    core: &'a Core,
    /// Whether a push or the repair has asked for this copy, and so has judged its room.
    is_admitted: bool,
    fill: &'a Fill,
    plan: Plan,
    began: Instant,
    lease: Option<Box<dyn LeaseGuard>>,
    header_timer: HeaderTimer,
    owners_notified: bool,
    /// The bucket's last failure, which explains a failed fill better than "not found".
    bucket_failure: Option<TransferError>,
    /// See [`speed_test::SpeedTest::tested_rate`].
    tested_rate: Arc<AtomicU64>,
}

/// Measures the [`HEADER_TIMEOUT`], and is empty once that has passed.
struct HeaderTimer(Option<Pin<Box<tokio::time::Sleep>>>);

impl HeaderTimer {
    /// Waits for the timeout, and lets the followers start if they have a file to read. Resolves only once.
    /// Cancel safe.
    async fn expire(&mut self, fill: &Fill, has_file: bool) {
        let Some(timer) = &mut self.0 else { return std::future::pending().await };
        timer.await;
        self.0 = None;
        if has_file {
            fill.set_stage(FillStage::Streaming);
        }
    }
}

/// How reading from one source ended.
enum ReadOutcome {
    Finished,
    /// The source stopped early. The next source continues at the same offset.
    Incomplete(Interruption),
    /// Another writer has completed the blob.
    AlreadyComplete,
}

impl<'a> FillTask<'a> {
    fn new(core: &'a Core, fill: &'a Fill, role: FillRole) -> Self {
        Self {
            core,
            fill,
            is_admitted: matches!(role, FillRole::Replica(_)),
            plan: Plan::new(role, fill.proof_origin.is_some()),
            began: Instant::now(),
            lease: None,
            header_timer: HeaderTimer(Some(Box::pin(sleep(HEADER_TIMEOUT)))),
            owners_notified: false,
            bucket_failure: None,
            tested_rate: Arc::default(),
        }
    }

    async fn run(mut self) -> Result<(), FillError> {
        let stopped = pin!(self.fill.stopped(self.core.host.tasks.drain()));
        let mut writer = None;
        let ended = self.follow_plan(&mut writer, stopped).await;
        match writer {
            Some(writer) if self.plan.keeps_partial_file() => writer.abandon().await,
            Some(writer) => writer.discard().await,
            None => {}
        }
        ended
    }

    /// Performs one action after another until the blob is complete. After an error, the caller must close `writer`.
    async fn follow_plan(
        &mut self,
        writer: &mut Option<PartialWriter>,
        mut stopped: Stopped<'_>,
    ) -> Result<(), FillError> {
        let (core, fill, mut event) = (self.core, self.fill, Event::Ready);
        loop {
            event = match self.decide(event, writer.as_ref().map_or(0, PartialWriter::resume_at)) {
                Action::Read(read) => match self.read(read, writer, stopped.as_mut()).await? {
                    Some(event) => event,
                    None => return Ok(()),
                },
                Action::CheckHead => Event::HeadChecked(core.cluster.working_head(&fill.digest).await),
                Action::ClaimLease => self.claim(None, writer.is_some(), stopped.as_mut()).await?,
                Action::ClaimOrFindCopy { excluded } => {
                    self.claim(Some(&excluded), writer.is_some(), stopped.as_mut()).await?
                }
                Action::FindCopies => tokio::select! {
                    biased;
                    stop = &mut stopped => return Err(FillError::Stop(stop)),
                    copies = sources::find_copies(core, fill, false) => Event::Found(copies),
                },
                Action::Wait(pause) => {
                    sleep(pause).await;
                    Event::Ready
                }
                Action::MakeWay => tokio::select! {
                    biased;
                    stop = &mut stopped => return Err(FillError::Stop(stop)),
                    () = fill.wait_for_urgency(Urgency::Cluster) => Event::Ready,
                    () = core.client_fills.wait_until_any(false) => Event::Ready,
                    () = sleep(MAX_DEFERRAL) => Event::Ready,
                },
                Action::GiveUp(reason) => self.give_up(reason)?,
            };
        }
    }

    /// Reads the rest of the blob and publishes it. Returns `None` once the store has the blob.
    async fn read(
        &mut self,
        read: Read,
        writer: &mut Option<PartialWriter>,
        stopped: Stopped<'_>,
    ) -> Result<Option<Event>, FillError> {
        if !self.plan.is_fetching() {
            self.fill.set_lease_status(FillLeaseStatus::Follower);
        } else if matches!(read.source, Source::Origin(_)) {
            self.fill.adopt_cached_failures(&self.core.failures);
        }
        if writer.is_none()
            && let Some(len) = self.fill.len
        {
            let Some(begun) = self.open_writer(len).await? else { return Ok(None) };
            *writer = Some(begun);
            if self.header_timer.0.is_none() {
                self.fill.set_stage(FillStage::Streaming);
            }
        }
        // An earlier fill may have ended after this one's request looked for the blob.
        if writer.is_none() && matches!(self.core.blobs.peek(&self.fill.digest).await, Ok(BlobLookup::Complete(_))) {
            return self.on_already_complete();
        }
        if writer.as_ref().is_none_or(|writer| writer.resume_at() < writer.len().0) {
            match self.read_source(&read, writer, stopped).await? {
                ReadOutcome::Finished => {}
                ReadOutcome::Incomplete(reason) => return Ok(Some(Event::Interrupted(read, reason))),
                ReadOutcome::AlreadyComplete => return Ok(None),
            }
        }
        let Some(finished) = writer.take() else { return Ok(Some(Event::Ready)) };
        match finished.publish().await {
            Ok(reader) => self.on_complete(&reader),
            Err(StorageError::Mismatch { .. }) => return Ok(Some(Event::Mismatch)),
            Err(error) => return Err(self.on_store_error(error)),
        }
        if let Source::Origin(origin) = &read.source {
            self.core.fetch.note_digest_check(origin, true);
        }
        Ok(None)
    }

    fn has_lease(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.is_valid())
    }

    /// Tells the cluster that the fill is complete.
    fn on_complete(&mut self, reader: &BlobReader) {
        if let Some(origin) = &self.fill.proof_origin {
            self.core.delivered.put((self.fill.digest, origin.clone()), (), DELIVERED_TTL);
        }
        if let Some(lease) = &self.lease {
            lease.mark_done();
        }
        if self.plan.has_upstream_bytes()
            && !self.core.cluster.is_alone()
            && let Some(root) = reader.root()
        {
            self.core.records.record_root(&self.fill.digest, root);
        }
        if self.plan.is_fetching() {
            self.notify_owners(reader.len());
        }
    }

    /// Asks the blob's other owners in this region to copy it from this node, once.
    ///
    /// The copy of a small blob never pauses, and would compete with the rest of its image. So for a pull, it starts
    /// only after this node's fills.
    fn notify_owners(&mut self, len: ByteLen) {
        let (core, digest) = (self.core, self.fill.digest);
        if std::mem::replace(&mut self.owners_notified, true) || core.cluster.is_alone() {
            return;
        }
        if len >= MIN_DEFERRED_LEN || !self.fill.has_origins() {
            return core.cluster.notify_owners(&digest, len);
        }
        let (cluster, fills, drain) = (core.cluster.clone(), core.all_fills.clone(), core.host.tasks.drain());
        core.host.tasks.spawn_for_request("attach later", async move {
            tokio::select! {
                biased;
                () = fills.wait_until_any(false) => {}
                () = drain.begun() => {}
                () = sleep(MAX_OWNER_DELAY) => {}
            }
            cluster.notify_owners(&digest, len);
        });
    }

    /// Opens the partial file for writing. Returns `None` if the blob is already complete.
    async fn open_writer(&mut self, len: ByteLen) -> Result<Option<PartialWriter>, FillError> {
        if !self.is_admitted
            && !self.core.may_store_foreign(&self.fill.digest, len).await.map_err(|error| self.on_store_error(error))?
        {
            return Err(FillError::PassThrough(PassThroughReason::DiskFull));
        }
        let begun = match self.core.blobs.claim(&self.fill.digest, len).await {
            Ok(Begun::Empty(writer)) => Ok(writer),
            // The earlier bytes may come from another host, so they prove nothing.
            Ok(Begun::Earlier(earlier)) if self.plan.is_proof() => earlier.start_over().await,
            Ok(Begun::Earlier(earlier)) => self.resume(earlier, len).await,
            Err(error) => Err(error),
        };
        match begun {
            Ok(writer) => {
                if writer.resume_at() > 0 {
                    self.plan.record_resumed_file();
                }
                Ok(Some(writer))
            }
            Err(StorageError::AlreadyComplete { .. }) => self.on_already_complete(),
            Err(error) => Err(self.on_store_error(error)),
        }
    }

    /// Ends the fill, because the store has the blob. A copy from another source is no proof.
    fn on_already_complete<T>(&self) -> Result<Option<T>, FillError> {
        if self.plan.is_proof() { Err(FillError::PassThrough(PassThroughReason::Unproven)) } else { Ok(None) }
    }

    fn on_store_error(&self, error: StorageError) -> FillError {
        match error {
            StorageError::Full { .. } => {
                // The store has already logged a rate-limited warning.
                tracing::debug!(digest = %self.fill.digest, "no room to store the blob, passing it through");
                FillError::PassThrough(PassThroughReason::DiskFull)
            }
            // The upstream may still work.
            error @ StorageError::Io { .. } => {
                tracing::error!(digest = %self.fill.digest, error = %error, "disk error during a fill, passing the blob through");
                FillError::PassThrough(PassThroughReason::DiskFailed)
            }
            error => {
                tracing::error!(digest = %self.fill.digest, error = %error, "blob store error during a fill");
                FillError::Failed(error.into())
            }
        }
    }
}
