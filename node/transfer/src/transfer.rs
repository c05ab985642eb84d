use std::sync::Arc;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Health, Peers, Router};
use flotilla_registry::cache_rule::{CacheRule, Origin};
use flotilla_runtime::{ByteStream, Host, Published, Publisher, SingleFlight, StreamError, TtlCache};
use flotilla_state::View;
use flotilla_storage::{BlobLookup, BlobReader, BlobStore};
use flotilla_upstream::{Download, Priority, SharedPriority};
use prometheus_client::registry::Registry;

use crate::{
    BlobRequest, Lease, NoRecords, Origins, Reader, Records, TransferError,
    bucket::{
        BucketClient,
        forward::{DoubtObject, ReadObject},
        landmarks::FindLandmarks,
        needs::NeedsObjects,
        standing::{GetProbeReport, TrustsBucket},
    },
    cluster::{
        ClusterHandle,
        by_key::{HaveByKey, WantByKey},
        lease::MajorityLease,
        protocol,
        protocol::{Attach, Claim, Release},
        relay::Relay,
    },
    core::Core,
    fill::{
        FillStage, Follower, OrphanedFills,
        join::{JoinedFill, MAX_FILLS_PER_UPSTREAM},
        proof_origin::FillOrigin,
        urgency::{FillCount, Urgency},
    },
    metrics::{Metrics, PassThroughReason},
    origins::{
        failure_cache::FailureCache,
        fetch::Fetch,
        limits::{FillQuotas, PassThroughLimiter},
    },
    ranges::{Ranges, ReadRange},
    reader::{ReadFallback, feed::ReadFeed, piece_hashes::ReadPieceHashes},
    replicas::write_quorum::MAX_AWAITING_LINK,
    replicas::{
        census::Lengths,
        handover::{Verifier, Verify},
        reuse::CountAsReused,
    },
    stored_delivery::DeliveryProgress,
};

/// Maximum number of fills that keep running without followers.
pub(crate) const MAX_ORPHANED_FILLS: usize = 32;

/// Maximum number of entries in `Core::delivered`, and in `Core::stored_deliveries`.
const MAX_DELIVERED: usize = 4_096;

/// Maximum attempts to join a fill. An attempt fails if the fill is ending at that moment.
pub(crate) const MAX_JOIN_ATTEMPTS: usize = 8;

/// How much of a blob this node stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Complete,
    /// The blob's fill is running.
    Growing,
    Absent,
}

/// An opened blob, whose length is known.
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one, so boxing would not help")]
pub enum Blob {
    /// The blob is on this node, complete or growing.
    Local(Reader),
    /// The blob is streamed without being stored. Its last piece is held back until the digest has matched.
    PassThrough { len: ByteLen, body: ByteStream },
}

impl Blob {
    /// Returns the length of the entire blob.
    pub fn len(&self) -> ByteLen {
        match self {
            Self::Local(reader) => reader.len(),
            Self::PassThrough { len, .. } => *len,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == ByteLen(0)
    }

    pub fn into_stream(self) -> ByteStream {
        match self {
            Self::Local(mut reader) => ByteStream::new(futures_util::stream::poll_fn(move |cx| {
                reader.poll_chunk(cx).map_err(|error| StreamError(Box::new(error)))
            })),
            Self::PassThrough { body, .. } => body,
        }
    }
}

/// A callback for a blob that passes through. It gets the blob's length once the digest has matched.
pub type OnDelivered = Arc<dyn Fn(ByteLen) + Send + Sync>;

/// An upstream's confirmation that it has a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    pub len: Option<ByteLen>,
    /// Whether this is enough as a proof. If `false`, the upstream must also send the blob.
    pub trusted: bool,
}

/// The dependencies of a [`Transfer`].
pub struct TransferParts {
    pub node: NodeId,
    pub host: Host,
    pub blobs: BlobStore,
    pub origins: Arc<Origins>,
    pub peers: Peers,
    /// The failure detector's view of the other nodes.
    pub health: Published<Health>,
    pub view: Published<View>,
    pub records: Arc<dyn Records>,
}

impl TransferParts {
    /// Returns the parts for a node without peers.
    pub fn alone(node: NodeId, host: Host, blobs: BlobStore, origins: Arc<Origins>, view: Published<View>) -> Self {
        let (_, health) = Publisher::new(Health::default());
        let peers = Peers::none(view.clone());
        Self { node, host, blobs, origins, peers, health, view, records: Arc::new(NoRecords) }
    }
}

/// The entry point of this crate: opens, downloads and copies blobs for one node.
pub struct Transfer {
    pub(crate) core: Arc<Core>,
}

impl Transfer {
    /// Creates the component that fetches and serves this node's blobs. Call [`Transfer::mount`] to let it answer other
    /// nodes.
    pub fn new(parts: TransferParts, registry: &mut Registry) -> Arc<Self> {
        let TransferParts { node, host, blobs, origins, peers, health, view, records } = parts;
        let cluster = ClusterHandle::new(node, host, peers, health, view);
        Self::from_cluster(cluster, blobs, origins, records, registry)
    }

    pub(crate) fn from_cluster(
        cluster: ClusterHandle,
        blobs: BlobStore,
        fetch: Arc<dyn Fetch>,
        records: Arc<dyn Records>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let metrics = Metrics::register(registry);
        let host = cluster.host.clone();
        let lease: Arc<dyn Lease> = Arc::new(MajorityLease::new(cluster.clone(), metrics.clone()));
        let orphans = Arc::new(OrphanedFills::new(MAX_ORPHANED_FILLS, metrics.orphans_paused.clone()));
        let (fills, failures) = (SingleFlight::default(), FailureCache::default());
        let (fill_quotas, pass_through_limiter) =
            (FillQuotas::new(MAX_FILLS_PER_UPSTREAM, MAX_FILLS_PER_UPSTREAM / 4 * 3), PassThroughLimiter::default());
        host.tasks.spawn("ring", cluster.clone().watch_ring());
        let delivered = TtlCache::new(MAX_DELIVERED);
        let core = Core {
            host,
            blobs,
            fetch,
            lease,
            cluster,
            records,
            fills,
            fill_log: Default::default(),
            all_fills: FillCount::default(),
            client_fills: FillCount::default(),
            feeds: Default::default(),
            failures,
            delivered,
            stored_deliveries: TtlCache::new(MAX_DELIVERED),
            awaiting_link: TtlCache::new(MAX_AWAITING_LINK),
            verifier: Verifier::default(),
            refused_recovery_copy: Default::default(),
            orphans,
            fill_quotas,
            pass_through_limiter,
            ranges: Ranges::default(),
            bucket: BucketClient::default(),
            metrics,
        };
        Arc::new(Self { core: Arc::new(core) })
    }

    /// Registers the handlers for other nodes' requests.
    #[must_use]
    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        let cluster = Arc::new(self.core.cluster.clone());
        let router = router.mount::<Claim>(&cluster).mount::<Release>(&cluster).mount::<Relay>(self);
        let router = router.mount::<protocol::Have>(self).mount::<protocol::Want>(self).mount::<Attach>(self);
        let router = router
            .mount::<crate::replicas::availability::Locked>(self)
            .mount::<ReadRange>(self)
            .mount::<DeliveryProgress>(self)
            .mount::<ReadPieceHashes>(self)
            .mount::<ReadFeed>(self);
        let router = router.mount::<ReadObject>(self).mount::<NeedsObjects>(self);
        let router = router.mount::<FindLandmarks>(self).mount::<TrustsBucket>(self).mount::<DoubtObject>(self);
        let router = router.mount::<GetProbeReport>(self);
        let router = router.mount::<CountAsReused>(self).mount::<HaveByKey>(self).mount::<WantByKey>(self);
        self.mount_store_copy(router.mount::<Lengths>(self).mount::<FillOrigin>(self).mount::<Verify>(self))
    }

    /// Returns the source of leases.
    pub fn lease(&self) -> &Arc<dyn Lease> {
        &self.core.lease
    }

    /// Opens a blob. If it is not stored here, starts or joins its fill. Returns as soon as the length is known. Cancel
    /// safe.
    ///
    /// The fill is a separate task, so dropping the returned `Blob` does not stop it. If the disk is full, the blob
    /// passes through.
    ///
    /// # Errors
    /// Fails if the blob cannot be read or fetched. If `wanted` names an upstream, the error is
    /// [`TransferError::NotFound`] only if that upstream itself answered "not found".
    pub async fn open(self: &Arc<Self>, wanted: &BlobRequest) -> Result<Blob, TransferError> {
        match self.open_or_fill(wanted).await {
            // A stalled upstream may hold all its slots, and a copy from another node needs none.
            Err(TransferError::Busy) if wanted.origin.is_some() && self.core.cluster.was_stored(&wanted.digest) => {
                let copy = BlobRequest { origin: None, ..wanted.clone() };
                Box::pin(self.open_or_fill(&copy)).await.map_err(|_| TransferError::Busy)
            }
            opened => opened,
        }
    }

    async fn open_or_fill(self: &Arc<Self>, wanted: &BlobRequest) -> Result<Blob, TransferError> {
        for _ in 0..MAX_JOIN_ATTEMPTS {
            if let BlobLookup::Complete(reader) = self.core.blobs.find(&wanted.digest).await? {
                return Ok(Blob::Local(self.reader(reader, wanted, None)));
            }
            let Some(joined) = self.join(wanted, None, None).await? else { continue };
            let started = joined.started;
            match self.follow(joined, wanted).await {
                Ok(Some(blob)) => return Ok(blob),
                Ok(None) => {}
                Err(error) if error.is_loop() && !started => {}
                Err(error) => return Err(error),
            }
        }
        Err(TransferError::Busy)
    }

    /// Like [`Transfer::open`], but returns `None` unless the blob is complete on this node or already being fetched.
    /// Cancel safe.
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn open_if_started(self: &Arc<Self>, wanted: &BlobRequest) -> Result<Option<Blob>, TransferError> {
        for _ in 0..MAX_JOIN_ATTEMPTS {
            if let BlobLookup::Complete(reader) = self.core.blobs.find(&wanted.digest).await? {
                return Ok(Some(Blob::Local(self.reader(reader, wanted, None))));
            }
            if !self.has_joinable_fill(wanted) {
                return Ok(None);
            }
            if let Some(joined) = self.join(wanted, None, None).await?
                && let Some(blob) = self.follow(joined, wanted).await?
            {
                return Ok(Some(blob));
            }
        }
        Err(TransferError::Busy)
    }

    /// Returns whether a fill is running that `wanted` can join. A proof fill would have to start over for another
    /// origin.
    fn has_joinable_fill(&self, wanted: &BlobRequest) -> bool {
        self.core.fills.follow(&wanted.digest).is_some_and(|flight| {
            let fill = flight.borrow();
            let only = fill.as_ref().and_then(|fill| fill.proof_origin.as_ref());
            only.is_none_or(|only| wanted.origin.as_ref() == Some(only))
        })
    }

    /// Opens a blob, and gets the proof of `wanted.origin` from its fill. For an operator-added host that is a proof
    /// fill. Any other host only has to confirm the blob, and the bytes may come from anywhere. Cancel safe.
    ///
    /// Returns `None` if the blob is already stored, is being fetched from another source, or cannot be stored. The
    /// caller must then use [`Transfer::prove`].
    ///
    /// If the blob passes through, `done` is called once the digest has matched. Other requests may raise
    /// `shared_priority` during this call.
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn open_unproven(
        self: &Arc<Self>,
        wanted: &BlobRequest,
        shared_priority: &SharedPriority,
        done: &OnDelivered,
    ) -> Result<Option<Blob>, TransferError> {
        let origin = wanted.origin.as_ref().ok_or(TransferError::NotFound(wanted.digest))?;
        let trusted = self.is_trusted(origin, &wanted.digest);
        for _ in 0..MAX_JOIN_ATTEMPTS {
            if let BlobLookup::Complete(_) = self.core.blobs.peek(&wanted.digest).await? {
                return Ok(None);
            }
            let Some(joined) = self.join(wanted, (!trusted).then_some(origin), Some(shared_priority)).await? else {
                continue;
            };
            let is_bound_to_origin = joined.follow.fill().proof_origin.as_ref() == Some(origin);
            if !trusted && !is_bound_to_origin {
                return Ok(None);
            }
            let (fill, started) = (joined.follow.fill().clone(), joined.started);
            let outcome = match self.wait_for_outcome(joined, wanted).await {
                Ok(Some(outcome)) => outcome,
                Ok(None) => continue,
                Err(error) if error.is_loop() && !started => continue,
                Err(error) => return Err(error),
            };
            if !is_bound_to_origin && !fill.is_confirmed_by(origin) {
                return match fill.failure_for(Some(origin)) {
                    Some(error) if started => Err(error),
                    _ => Ok(None),
                };
            }
            drop(fill);
            // The blob cannot be stored, so all waiting clients would download it from the operator-added host at once.
            // After `None`, the caller lets one client go first.
            if !trusted && matches!(outcome, FollowOutcome::PassThrough { opened: None, .. }) {
                return Ok(None);
            }
            return self.open_outcome(outcome, wanted, done).await.map(Some);
        }
        Err(TransferError::Busy)
    }

    /// Streams the blob from `wanted.origin` as a proof, even if a copy is stored. Calls `done` once the digest has
    /// matched.
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn stream_from_origin(
        self: &Arc<Self>,
        wanted: &BlobRequest,
        done: &OnDelivered,
    ) -> Result<Blob, TransferError> {
        self.core.metrics.duplicates.inc();
        self.pass_through(wanted, PassThroughReason::Unproven, None, done).await
    }

    /// Opens the blob only if it is complete on this node. This starts no fill, and does not affect the eviction order.
    ///
    /// # Errors
    /// [`TransferError::Storage`] if the local store fails.
    pub async fn open_local(&self, digest: &Digest) -> Result<Option<Reader>, TransferError> {
        let wanted = BlobRequest {
            digest: *digest,
            len: None,
            origin: None,
            priority: Priority::Authenticated,
            is_for_agent: false,
        };
        match self.core.blobs.peek(digest).await? {
            BlobLookup::Complete(reader) => Ok(Some(self.reader(reader, &wanted, None))),
            BlobLookup::Partial(_) | BlobLookup::Absent => Ok(None),
        }
    }

    /// Returns how much of the blob this node stores. This does not affect the eviction order.
    ///
    /// # Errors
    /// [`TransferError::Storage`] if the local store fails.
    pub async fn presence(&self, digest: &Digest) -> Result<Presence, TransferError> {
        Ok(match self.core.blobs.peek(digest).await? {
            BlobLookup::Complete(_) => Presence::Complete,
            BlobLookup::Partial(_) => Presence::Growing,
            BlobLookup::Absent => Presence::Absent,
        })
    }

    /// Raises the priority of the fill of `digest`, if any, for a request that will need the blob but is no follower
    /// yet.
    pub fn raise_priority(&self, digest: &Digest, priority: Priority) {
        if let Some(flight) = self.core.fills.follow(digest)
            && let Some(fill) = &*flight.borrow()
        {
            fill.raise_priority(priority);
        }
    }

    /// Makes the fill of `digest`, if any, proceed without a rate limit or a pause.
    ///
    /// Call this before waiting for a fill without following it. For example, an upload cannot finish until a fill of
    /// the same blob has ended.
    pub fn lift_rate_limit(&self, digest: &Digest) {
        let Some(fill) = self.core.fill_of(digest) else { return };
        fill.raise_urgency(Urgency::Cluster);
        if fill.rate().is_some() {
            fill.take_over();
        }
    }

    /// Waits until this node has released its leases, and other nodes have finished reading from it, except for
    /// rate-limited copies. It can then shut down. Cancel safe.
    ///
    /// Meanwhile it starts no fills. Running fills continue for a while if they have followers.
    pub async fn wait_until_idle(&self) {
        self.core.cluster.wait_for_shutdown_guards().await;
    }

    /// Returns the running and recent fills, and whether some are missing for lack of room.
    pub fn recent_fills(&self) -> (Vec<crate::Progress>, bool) {
        self.core.fill_log.list()
    }

    /// Returns the number of running fills.
    pub fn fills_in_flight(&self) -> u64 {
        self.core.fills.len() as u64
    }

    /// Waits until the fill of `digest`, if any, has ended. Returns whether the blob is then complete on this node.
    pub async fn wait_for_fill(&self, digest: &Digest) -> bool {
        if let Some(mut flight) = self.core.fills.follow(digest) {
            // The channel closes when the fill's task ends. Ignore any values before that.
            while flight.changed().await.is_ok() {}
        }
        matches!(self.core.blobs.peek(digest).await, Ok(BlobLookup::Complete(_)))
    }

    /// Returns whether the upstream's word is enough as a proof. That is so for a built-in public registry, and for an
    /// operator-added host that has sent this blob before, and so already knows its content.
    pub fn is_trusted(&self, origin: &Origin, digest: &Digest) -> bool {
        let view = self.core.cluster.view.load();
        let has_delivered =
            |rule: &CacheRule| view.tables().was_delivered_by(digest, &rule.upstream_host).unwrap_or(false);
        self.core.fetch.is_trusted(origin) || view.rules.get(&origin.rule).is_some_and(has_delivered)
    }

    /// Asks `origin` whether it has the blob, normally with a HEAD request.
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn prove(
        &self,
        digest: &Digest,
        origin: &Origin,
        shared_priority: SharedPriority,
    ) -> Result<Proof, TransferError> {
        if let Some(error) = self.core.failures.get(digest, origin) {
            return Err(error);
        }
        let proof = self.core.fetch.prove(origin, digest, shared_priority).await;
        proof.inspect_err(|error| self.core.remember_failure(digest, origin, error))
    }

    #[cfg(test)]
    pub(crate) async fn followers(&self, digest: &Digest, count: usize) {
        let mut flight = self.core.fills.follow(digest).unwrap();
        let fill = flight.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        fill.followed_by(count).await;
    }

    fn reader(&self, reader: BlobReader, wanted: &BlobRequest, follow: Option<Follower>) -> Reader {
        let reason = follow.as_ref().map_or(PassThroughReason::StoreFailedMidRead, |follow| {
            follow.fill().pass_through_reason(PassThroughReason::StoreFailedMidRead)
        });
        let (core, origin, priority) = (self.core.clone(), wanted.origin.clone(), wanted.priority);
        Reader::new(reader, ReadFallback { core, origin, priority, reason, resumes: true, on_ahead: None }, follow)
    }

    async fn pass_through(
        &self,
        wanted: &BlobRequest,
        reason: PassThroughReason,
        opened: Option<Download>,
        done: &OnDelivered,
    ) -> Result<Blob, TransferError> {
        let Some(origin) = &wanted.origin else {
            let (len, body) = Box::pin(self.core.pass_through_copy(wanted, reason)).await?;
            return Ok(Blob::PassThrough { len, body });
        };
        let done = done.clone();
        let on_end = Box::new(move |end: Result<ByteLen, &TransferError>| {
            if let Ok(len) = end {
                done(len);
            }
        });
        let (len, body) = self.core.pass_through(wanted, origin, reason, opened, on_end).await?;
        Ok(Blob::PassThrough { len, body })
    }

    /// Waits until the joined fill can serve the blob, and opens it. Returns `None` if the caller should retry.
    async fn follow(&self, joined: JoinedFill, wanted: &BlobRequest) -> Result<Option<Blob>, TransferError> {
        match self.wait_for_outcome(joined, wanted).await? {
            Some(FollowOutcome::PassThrough { reason, opened: None })
                if reason != PassThroughReason::Unproven && self.core.object_of(&wanted.digest).is_some() =>
            {
                // The origin, if there is one, may never have had this blob, so it comes last.
                match Box::pin(self.core.pass_through_copy(wanted, reason)).await {
                    Err(_) if wanted.origin.is_some() => self.pass_through(wanted, reason, None, &no_callback()).await,
                    passing => passing.map(|(len, body)| Blob::PassThrough { len, body }),
                }
                .map(Some)
            }
            Some(outcome) => self.open_outcome(outcome, wanted, &no_callback()).await.map(Some),
            None => Ok(None),
        }
    }

    async fn open_outcome(
        &self,
        outcome: FollowOutcome,
        wanted: &BlobRequest,
        done: &OnDelivered,
    ) -> Result<Blob, TransferError> {
        match outcome {
            FollowOutcome::Local(reader) => Ok(Blob::Local(reader)),
            FollowOutcome::PassThrough { reason, opened } => self.pass_through(wanted, reason, opened, done).await,
        }
    }

    /// Waits until the joined fill can serve the blob.
    ///
    /// If the blob cannot be stored, this only tells the caller so. [`Transfer::follow`] would pass it through,
    /// possibly from another node, which would be no proof.
    async fn wait_for_outcome(
        &self,
        joined: JoinedFill,
        wanted: &BlobRequest,
    ) -> Result<Option<FollowOutcome>, TransferError> {
        let JoinedFill { follow, flight, .. } = joined;
        let stage = follow.fill().wait_until_decided(flight).await;
        match stage {
            Some(FillStage::Streaming | FillStage::Complete) => match self.core.blobs.find(&wanted.digest).await? {
                _ if follow.fill().is_abandoned_proof() => Ok(None),
                BlobLookup::Complete(reader) | BlobLookup::Partial(reader) => {
                    Ok(Some(FollowOutcome::Local(self.reader(reader, wanted, Some(follow)))))
                }
                BlobLookup::Absent => {
                    // The blob was just discarded, and all retries would fail alike until the fill has said so.
                    follow.fill().wait_for_outcome().await;
                    Ok(None)
                }
            },
            // Do not return `follow`, which keeps the fill and any open upstream response alive. The caller may wait a
            // long time for its turn at the upstream.
            Some(FillStage::PassThrough(reason)) => {
                let opened = follow.fill().take_unstored_download(wanted.origin.as_ref());
                Ok(Some(FollowOutcome::PassThrough { reason: follow.fill().pass_through_reason(reason), opened }))
            }
            Some(FillStage::Failed(Some(error))) => Err(error),
            Some(FillStage::Failed(None)) => match follow.fill().failure_for(wanted.origin.as_ref()) {
                Some(error) => Err(error),
                None => Ok(None),
            },
            Some(FillStage::Deciding | FillStage::Paused) | None => Ok(None),
        }
    }
}

/// How a request gets the blob after it has waited for a fill to start.
#[expect(clippy::large_enum_variant, reason = "is converted to `Blob`, which is not boxed either")]
enum FollowOutcome {
    Local(Reader),
    /// The blob cannot be stored. If the fill has already asked this client's origin, `opened` holds the unread
    /// response, which saves a second request.
    PassThrough {
        reason: PassThroughReason,
        opened: Option<Download>,
    },
}

fn no_callback() -> OnDelivered {
    Arc::new(|_| ())
}
