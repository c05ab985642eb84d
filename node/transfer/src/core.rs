use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, Host, SingleFlight, TtlCache};
use flotilla_storage::BlobStore;
use flotilla_upstream::{Download, SharedPriority};

use crate::{
    BlobRequest, Lease, Records, TransferError,
    bucket::BucketClient,
    cluster::{
        ClusterHandle,
        protocol::{WantMode, WantRequest},
    },
    fill::{Fill, Follower, OrphanedFills, urgency::FillCount},
    metrics::{Metrics, PassThroughReason},
    origins::{
        failure_cache::FailureCache,
        fetch::Fetch,
        limits::{ClientSpeedMonitor, FillQuotas, PassThroughLimiter},
    },
    progress::FillLog,
    ranges::Ranges,
    reader::verified_stream::{OnStreamEnd, VerifiedStream},
    replicas::handover::Verifier,
    stored_delivery::StoredDelivery,
};

/// Maximum number of nodes asked to fetch a blob that this node cannot store. After that, it asks the upstream.
const MAX_PASS_THROUGH_NODES: usize = 2;

/// The state shared by `Transfer`, its running fills and its readers.
pub(crate) struct Core {
    pub host: Host,
    pub blobs: BlobStore,
    pub fetch: Arc<dyn Fetch>,
    pub lease: Arc<dyn Lease>,
    pub cluster: ClusterHandle,
    pub records: Arc<dyn Records>,
    pub fills: SingleFlight<Digest, Arc<Fill>>,
    pub fill_log: FillLog,
    pub all_fills: FillCount,
    /// The fills for which a client waits.
    pub client_fills: FillCount,
    /// The streams that this node is sending to agents.
    pub feeds: FillCount,
    pub failures: FailureCache,
    /// The proofs that have just been completed on this node. Other nodes can rely on them in the moment until the
    /// replicated state has recorded them.
    pub delivered: TtlCache<(Digest, Origin), ()>,
    /// The deliveries of stored blobs, by digest and host.
    pub stored_deliveries: TtlCache<(Digest, String), StoredDelivery>,
    /// The blobs that this node has stored for a push, and whose link it has not seen yet.
    pub awaiting_link: TtlCache<Digest, ()>,
    pub verifier: Verifier,
    /// Signals that this recovery node has had no room for a copy that another node asked for.
    pub refused_recovery_copy: tokio::sync::Notify,
    pub orphans: Arc<OrphanedFills>,
    pub fill_quotas: Arc<FillQuotas>,
    pub pass_through_limiter: PassThroughLimiter,
    pub ranges: Ranges,
    pub bucket: BucketClient,
    pub metrics: Metrics,
}

impl Core {
    /// Returns the running fill of `digest`, if any.
    pub(crate) fn fill_of(&self, digest: &Digest) -> Option<Arc<Fill>> {
        let flight = self.fills.follow(digest)?;
        let fill = flight.borrow();
        fill.clone()
    }

    /// Returns whether `origins` is non-empty and all of them are on the same upstream host as `other`.
    pub(crate) fn are_on_host_of(&self, origins: &[Origin], other: &Origin) -> bool {
        let host = |origin| self.fetch.upstream_host(origin).map(|site| site.host);
        let is_on_host = |origin| origin == other || host(origin).is_some_and(|own| Some(own) == host(other));
        !origins.is_empty() && origins.iter().all(is_on_host)
    }

    /// Makes another node a follower of `fill`. Returns `None` if the fill is about to end.
    pub(crate) fn attach(&self, fill: Arc<Fill>, request: &WantRequest) -> Option<Follower> {
        Follower::attach(fill, &request.origins, request.priority, self.orphans.clone())
    }

    /// Requests the blob from `origin`, or returns the cached error if the same request failed recently.
    pub(crate) async fn open_origin(
        &self,
        origin: &Origin,
        digest: &Digest,
        from: u64,
        shared_priority: SharedPriority,
    ) -> Result<Download, TransferError> {
        if let Some(error) = self.failures.get(digest, origin) {
            return Err(error);
        }
        let result = self.fetch.open(origin, digest, from, shared_priority).await;
        result.inspect_err(|error| self.remember_failure(digest, origin, error))
    }

    /// Records an origin's failure, for later requests and for the upstream's status.
    pub(crate) fn remember_failure(&self, digest: &Digest, origin: &Origin, error: &TransferError) {
        if error.is_mismatch() {
            self.fetch.note_digest_check(origin, false);
        }
        self.failures.remember(digest, origin, error);
    }

    /// Downloads the blob through another node, which has it or fetches it. Used when this node cannot store the blob.
    pub(crate) async fn download_via_peer(&self, wanted: &BlobRequest, origin: Option<&Origin>) -> Option<Download> {
        if self.cluster.is_alone() {
            return None;
        }
        let request = WantRequest {
            digest: wanted.digest,
            len: wanted.len,
            origins: origin.cloned().into_iter().collect(),
            priority: wanted.priority,
            from: 0,
            mode: WantMode::Lead,
            seen: self.cluster.applied(),
        };
        let heads = self.cluster.other_candidates(&wanted.digest).into_iter().take(MAX_PASS_THROUGH_NODES);
        let holders = self.cluster.holders(&wanted.digest).await;
        for node in holders.iter().filter(|holder| holder.is_complete()).map(|holder| holder.node).chain(heads) {
            match self.cluster.want(node, &request).await {
                Ok(remote) => return Some(Download { len: remote.len, body: remote.body.into_stream() }),
                Err(cut) => {
                    tracing::debug!(digest = %wanted.digest, error = %cut, "failed to stream a blob through another node");
                }
            }
        }
        None
    }

    /// Streams a blob to a client without storing it, and verifies it on the way.
    ///
    /// The bytes come from another node if possible, and otherwise from `origin`. If `reason` is `Unproven`, other
    /// nodes are not asked.
    ///
    /// `opened` is an unread response from `origin`, if the caller already has one.
    pub(crate) async fn pass_through(
        self: &Arc<Self>,
        wanted: &BlobRequest,
        origin: &Origin,
        reason: PassThroughReason,
        opened: Option<Download>,
        on_end: OnStreamEnd,
    ) -> Result<(ByteLen, ByteStream), TransferError> {
        let (digest, len) = (wanted.digest, wanted.len);
        let opened = match opened {
            None if reason != PassThroughReason::Unproven => self.download_via_peer(wanted, Some(origin)).await,
            opened => opened,
        };
        let (permit, opened) = match self.fetch.upstream_host(origin) {
            Some(site) => match (self.pass_through_limiter.try_acquire(&site, wanted.priority), opened) {
                (Some(permit), opened) => (Some(permit), opened),
                (None, opened) => {
                    // Too many blobs are already being streamed from this upstream, so this request must wait. Close
                    // its open download first. Otherwise the idle download would count against the upstream's limit on
                    // concurrent requests.
                    drop(opened);
                    (
                        Some(
                            self.pass_through_limiter
                                .acquire(&site, wanted.priority)
                                .await
                                .ok_or(TransferError::Busy)?,
                        ),
                        None,
                    )
                }
            },
            None => (None, opened),
        };
        let download = match opened {
            Some(download) => download,
            None => self.open_origin(origin, &digest, 0, wanted.priority.into()).await?,
        };
        if len.is_some_and(|len| len != download.len) {
            let error = TransferError::length_mismatch(origin.rule.as_str());
            self.remember_failure(&digest, origin, &error);
            return Err(error);
        }
        self.metrics.record_pass_through(reason);
        let (core, failed_origin) = (self.clone(), origin.clone());
        let on_end: OnStreamEnd = Box::new(move |end| {
            if let Err(TransferError::SlowClient(_)) = end {
                core.metrics.slow_clients.inc();
                tracing::info!(%digest, "disconnected a client that read a blob too slowly while it passed through");
            } else if let Err(error) = end {
                tracing::warn!(%digest, error = %error, "pass-through of a blob failed");
                core.remember_failure(&digest, &failed_origin, error);
            }
            on_end(end);
        });
        let source = origin.rule.as_str().to_owned();
        let body = VerifiedStream::stream(
            download.body,
            digest,
            download.len,
            source,
            permit.map(ClientSpeedMonitor::new),
            on_end,
        );
        Ok((download.len, body))
    }
}
