//! Ensures that only one node at a time asks the upstream for a given tag or manifest.
//!
//! A node first claims the lease. If another node holds it, this node asks the holder for the result. It then waits
//! until its own copy of the replicated state has the changes that the holder made.
//!
//! The lease also keeps an older answer from the upstream from overwriting a newer one (invariant 14 in
//! `docs/invariants.md`).

use std::{sync::Arc, time::Duration};

use aws_lc_rs::digest;
use bytes::{Bytes, BytesMut};
use flotilla_base::{ByteLen, LogIndex, NodeId, Timestamp};
use flotilla_oci::{Algorithm, Digest, Manifest, MediaType, Name, Reference, Tag};
use flotilla_peer::{Answer, Class as Connection, Fault, FaultKind, Kind, Peer, PeerError, Protocol, Router, Serve};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::ByteStream;
use flotilla_transfer::{HeldBy, LeaseGuard, LeaseKey};
use flotilla_upstream::{AuthFailure, CREDENTIAL_FAILURE_STATUS, Priority, SharedPriority, UpstreamError};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{ManifestResolver, last_check::LastCheck, validate::CheckResult};
use crate::{
    Freshness, ServedManifest,
    pull::{Source, Validation, failure::Failure},
};

/// Maximum attempts to get a manifest's lease. If another node holds it, an attempt asks that node for its result
/// instead. There are enough attempts for a dead node's lease to expire meanwhile.
///
/// After the last attempt, this node asks the upstream without the lease. Two nodes may then ask at once. That is safe,
/// because a node's result is recorded only if the tag has not changed in the meantime.
const MAX_LEASE_ATTEMPTS: usize = 12;
/// How long to pause before trying again to get the lease. A retry is needed when another node held the lease, but
/// could not give this node its result.
const LEASE_RETRY_PAUSE: Duration = Duration::from_millis(300);
/// How long to wait for an image to appear in this node's copy of the state, after another node has reported that it
/// imported the image. On a timeout, the report is ignored.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a manifest.
const MANIFEST_LIMIT: ByteLen = ByteLen::mib(4);

/// Asks the holder of a lease what the upstream answered about a tag or manifest.
pub(crate) struct QueryLeaseHolder;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HolderRequest {
    repository: Name,
    reference: Reference,
    priority: Priority,
}

impl HolderRequest {
    fn key(&self) -> LeaseKey {
        match &self.reference {
            Reference::Tag(tag) => LeaseKey::Tag(self.repository.clone(), tag.clone()),
            Reference::Digest(digest) => LeaseKey::Manifest(self.repository.clone(), *digest),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum HolderResponse {
    /// The responding node is not fetching the requested tag or manifest, and has not done so recently.
    Idle,
    Served(Box<HolderResult>),
    Failed(WireFailure),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HolderResult {
    digest: Digest,
    media_type: MediaType,
    /// Whether the manifest is stored in the replicated state. If `true`, the receiving node reads it from there, after
    /// applying the log up to `applied`. If `false`, the manifest is in the response body.
    kept: bool,
    applied: LogIndex,
    freshness: WireFreshness,
    validation: WireValidation,
    previous: Option<Digest>,
    /// The last successful check of the tag against the upstream: the version of the tag's record, and the time of the
    /// check.
    confirmed: Option<(u64, Timestamp)>,
    upstream_status: Option<u16>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum WireFreshness {
    Hit,
    Miss,
    Stale,
    Passthrough,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum WireValidation {
    Unchanged,
    Moved,
    Frozen,
    MissingUpstream,
    UpstreamFailed(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum WireFailure {
    Absent,
    Throttled { host: String, retry_after: Option<Duration> },
    Status { host: String, status: u16 },
    Unavailable { retry_after: Duration },
    Busy,
    Blocked { what: String, reason: String },
    // A node that runs an older release cannot decode the variants below. If it receives one, it asks the upstream
    // itself.
    Schema1 { host: String },
    Reserved { host: String, retry_after: Duration },
    CircuitOpen { host: String, retry_after: Duration },
}

impl Protocol for QueryLeaseHolder {
    const KIND: Kind = Kind(0x0310);
    const CLASS: Connection = Connection::Control;
    /// This deadline is rarely reached. The node that holds the lease gives up on the upstream earlier, and then
    /// answers.
    const DEADLINE: Duration = Duration::from_secs(60);
    type Request = HolderRequest;
    type Response = HolderResponse;
}

/// The result of trying to get a lease.
pub(super) enum LeaseOutcome<T> {
    /// This node must ask the upstream itself. The guard holds the lease until it is dropped.
    ///
    /// `None` means that this node asks without a lease. That happens if it could get neither the lease nor a result
    /// from the lease's holder.
    Local(Option<Box<dyn LeaseGuard>>),
    Remote(T),
}

impl ManifestResolver {
    pub(in crate::pull) fn mount(self: &Arc<Self>, router: Router) -> Router {
        router.mount::<QueryLeaseHolder>(self).mount::<LastCheck>(self)
    }

    /// Tries to claim the lease on a tag.
    ///
    /// Avoids a new upstream request by returning another node's result in two cases:
    /// - That node holds the lease now.
    /// - That node was the last to hold the lease, and its result is still fresh. `forced` turns this case off.
    pub(super) async fn lease_tag(
        self: &Arc<Self>,
        key: &LeaseKey,
        target: &Target,
        tag: &Tag,
        forced: bool,
        shared_priority: &SharedPriority,
    ) -> LeaseOutcome<Result<CheckResult, Failure>> {
        let asked_at = self.context.host.clock.now();
        let lease_outcome = self.lease(key, target, &Reference::Tag(tag.clone()), shared_priority).await;
        if !forced
            && let LeaseOutcome::Local(Some(lease)) = &lease_outcome
            && let Some(node) = lease.last_holder()
            && let Some(checked) = self.checked_by(node, target, tag, asked_at).await
        {
            return LeaseOutcome::Remote(Ok(checked));
        }
        lease_outcome
    }

    /// Claims the lease on a manifest. If another node holds it, returns that node's result instead.
    pub(super) async fn lease_digest(
        self: &Arc<Self>,
        key: &LeaseKey,
        target: &Target,
        digest: &Digest,
        shared_priority: &SharedPriority,
    ) -> LeaseOutcome<Result<ServedManifest, Failure>> {
        match self.lease(key, target, &Reference::Digest(*digest), shared_priority).await {
            LeaseOutcome::Local(guard) => LeaseOutcome::Local(guard),
            LeaseOutcome::Remote(outcome) => LeaseOutcome::Remote(outcome.map(|checked| checked.served)),
        }
    }

    async fn lease(
        self: &Arc<Self>,
        key: &LeaseKey,
        target: &Target,
        reference: &Reference,
        shared_priority: &SharedPriority,
    ) -> LeaseOutcome<Result<CheckResult, Failure>> {
        for _ in 0..MAX_LEASE_ATTEMPTS {
            match self.context.transfer.lease().claim(key).await {
                Ok(guard) => return LeaseOutcome::Local(Some(guard)),
                Err(HeldBy(node)) => {
                    if let Some(outcome) = self.query_holder(node, target, reference, shared_priority.priority()).await
                    {
                        return LeaseOutcome::Remote(outcome);
                    }
                }
            }
            sleep(LEASE_RETRY_PAUSE).await;
        }
        tracing::info!(%key, "failed to claim the lease or reach its holder; continuing without it");
        LeaseOutcome::Local(None)
    }

    /// Asks the node that is fetching this reference from the upstream for its result. Returns `None` if that node is
    /// unreachable or has no result.
    pub(in crate::pull) async fn query_holder(
        self: &Arc<Self>,
        node: NodeId,
        target: &Target,
        reference: &Reference,
        priority: Priority,
    ) -> Option<Result<CheckResult, Failure>> {
        let request = HolderRequest { repository: target.repository.clone(), reference: reference.clone(), priority };
        let _query_guard = self.peer_queries.claim(request.key());
        let mut health = self.health.clone();
        let answer = tokio::select! {
            answer = self.peers.call::<QueryLeaseHolder>(node, &request) => answer,
            // Stop waiting if the other node seems to have died. Its lease will expire, and another node can then ask
            // instead.
            Some(_) = health.wait_until(|health| health.is_suspect(node)) => return None,
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                tracing::debug!(%node, %error, "the lease holder did not respond");
                return None;
            }
        };
        match answer.head {
            HolderResponse::Idle => None,
            HolderResponse::Failed(failure) => Some(Err(failure.into())),
            HolderResponse::Served(holder_result) => {
                self.accept_holder_result(node, target, reference, *holder_result, answer.body).await
            }
        }
    }

    async fn accept_holder_result(
        self: &Arc<Self>,
        node: NodeId,
        target: &Target,
        reference: &Reference,
        holder_result: HolderResult,
        body: ByteStream,
    ) -> Option<Result<CheckResult, Failure>> {
        let validation = holder_result.validation.clone().into();
        if !holder_result.kept {
            let bytes = collect(node, body).await.ok()?;
            // Verify a manifest from a peer just like one from an upstream.
            let image = Manifest::parse(Some(&holder_result.media_type.0), &bytes).ok()?;
            if !is_digest_of(&holder_result.digest, &bytes) || image.media_type != holder_result.media_type {
                tracing::warn!(%node, digest = %holder_result.digest, "a peer sent a manifest that does not match its digest or media type");
                return None;
            }
            let served = ServedManifest {
                digest: holder_result.digest,
                media_type: holder_result.media_type,
                bytes,
                freshness: Freshness::Passthrough,
                source: Source::Passthrough,
                upstream_status: holder_result.upstream_status,
            };
            return Some(Ok(CheckResult { served, validation, previous: holder_result.previous }));
        }
        let mut view = self.context.view.clone();
        let applied = timeout(APPLY_TIMEOUT, view.wait_until(|view| view.applied >= holder_result.applied)).await;
        applied.ok().flatten()?;
        let view = self.context.view.load();
        if let (Reference::Tag(tag), Some((version, at)), Some(origin)) =
            (reference, holder_result.confirmed, &target.origin)
        {
            self.adopt_confirmation(&view, origin, &target.repository, tag, version, at);
        }
        let served =
            self.stored_manifest(&view, &target.repository, &holder_result.digest, holder_result.freshness.into());
        let served = served.map(|mut served| {
            served.upstream_status = holder_result.upstream_status;
            served
        });
        Some(served.map(|served| CheckResult { served, validation, previous: holder_result.previous }))
    }

    /// Returns what this node got from the upstream for the requested tag or digest. If it is still asking the
    /// upstream, waits for the answer. Returns `Err(None)` if it is not asking and has no recent answer.
    async fn local_result(self: &Arc<Self>, request: &HolderRequest) -> Result<CheckResult, Option<Failure>> {
        let HolderRequest { repository, reference, priority } = request;
        let key = request.key();
        // Avoid a deadlock: report no result if this node is itself waiting for another node's result. While a lease is
        // being released, two nodes can each be told that the other holds it. Both would then wait forever.
        if self.peer_queries.follow(&key).is_some() {
            return Err(None);
        }
        let _priority = self.priorities.join(&key, *priority);
        match reference {
            Reference::Tag(tag) => {
                if let Some(mut flight) = self.tags.follow(&key) {
                    let ended = flight.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
                    return ended.ok_or(None)?.map_err(Some);
                }
                let view = self.context.view.load();
                let target = self.context.servable.target(repository);
                let stored = view.tables().tag(repository, tag).map_err(|error| Some(error.into()))?;
                let (Some(stored), Some(origin)) = (stored, &target.origin) else { return Err(None) };
                let is_known = self.is_fresh(&view, origin, repository, tag, &stored)
                    || self.is_just_checked(&view, repository, tag);
                if !is_known {
                    return Err(None);
                }
                self.cached_result(&target, stored.digest, Freshness::Hit, Validation::Unchanged).map_err(Some)
            }
            Reference::Digest(digest) => {
                if let Some(mut flight) = self.digests.follow(&key) {
                    let ended = flight.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
                    let served = ended.ok_or(None)?.map_err(Some)?;
                    return Ok(CheckResult { served, validation: Validation::Moved, previous: None });
                }
                let view = self.context.view.load();
                let served = self.stored_manifest(&view, repository, digest, Freshness::Hit).map_err(|_| None)?;
                Ok(CheckResult { served, validation: Validation::Unchanged, previous: None })
            }
        }
    }
}

impl Serve<QueryLeaseHolder> for ManifestResolver {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        request: HolderRequest,
        _: ByteStream,
    ) -> Result<Answer<HolderResponse>, Fault> {
        let checked = match self.local_result(&request).await {
            Ok(checked) => checked,
            Err(None) => return Ok(Answer::head(HolderResponse::Idle)),
            Err(Some(failure)) => return Ok(Answer::head(HolderResponse::Failed(failure.into()))),
        };
        let view = self.context.view.load();
        let confirmed = match &request.reference {
            Reference::Tag(tag) => self.last_confirmation(&view, &request.repository, tag),
            Reference::Digest(_) => None,
        };
        let CheckResult { served, validation, previous } = checked;
        let kept = view
            .tables()
            .image(&request.repository, &served.digest)
            .map_err(|error| Fault::new(FaultKind::Failed, error.to_string()))?
            .is_some();
        let holder_result = HolderResult {
            digest: served.digest,
            media_type: served.media_type,
            kept,
            applied: view.applied,
            freshness: served.freshness.into(),
            validation: validation.into(),
            previous,
            confirmed,
            upstream_status: served.upstream_status,
        };
        let body = if kept { ByteStream::empty() } else { served.bytes.into() };
        Ok(Answer { head: HolderResponse::Served(Box::new(holder_result)), body })
    }
}

fn is_digest_of(expected: &Digest, bytes: &[u8]) -> bool {
    let algorithm = match expected.algorithm() {
        Algorithm::Sha256 => &digest::SHA256,
        Algorithm::Sha512 => &digest::SHA512,
    };
    digest::digest(algorithm, bytes).as_ref() == expected.hash()
}

async fn collect(node: NodeId, mut body: ByteStream) -> Result<Bytes, PeerError> {
    let mut bytes = BytesMut::new();
    while let Some(chunk) = body.chunk().await {
        let chunk = chunk.map_err(|error| PeerError::unreachable(node, error.to_string()))?;
        if (bytes.len() + chunk.len()) as u64 > MANIFEST_LIMIT.0 {
            return Err(PeerError::unreachable(node, "the response exceeds the manifest size limit"));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.freeze())
}

impl From<Freshness> for WireFreshness {
    fn from(freshness: Freshness) -> Self {
        match freshness {
            Freshness::Hit => Self::Hit,
            Freshness::Miss => Self::Miss,
            Freshness::Stale => Self::Stale,
            Freshness::Passthrough => Self::Passthrough,
        }
    }
}

impl From<WireFreshness> for Freshness {
    fn from(freshness: WireFreshness) -> Self {
        match freshness {
            WireFreshness::Hit => Self::Hit,
            WireFreshness::Miss => Self::Miss,
            WireFreshness::Stale => Self::Stale,
            WireFreshness::Passthrough => Self::Passthrough,
        }
    }
}

impl From<Validation> for WireValidation {
    fn from(validation: Validation) -> Self {
        match validation {
            Validation::Unchanged => Self::Unchanged,
            Validation::Moved => Self::Moved,
            Validation::Frozen => Self::Frozen,
            Validation::MissingUpstream => Self::MissingUpstream,
            Validation::UpstreamFailed(reason) => Self::UpstreamFailed(reason),
        }
    }
}

impl From<WireValidation> for Validation {
    fn from(validation: WireValidation) -> Self {
        match validation {
            WireValidation::Unchanged => Self::Unchanged,
            WireValidation::Moved => Self::Moved,
            WireValidation::Frozen => Self::Frozen,
            WireValidation::MissingUpstream => Self::MissingUpstream,
            WireValidation::UpstreamFailed(reason) => Self::UpstreamFailed(reason),
        }
    }
}

impl From<Failure> for WireFailure {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Absent => Self::Absent,
            Failure::Busy => Self::Busy,
            Failure::Blocked { what, reason } => Self::Blocked { what, reason },
            Failure::Unavailable(retry_after) => Self::Unavailable { retry_after },
            Failure::Upstream(UpstreamError::Throttled { host, retry_after }) => {
                Self::Throttled { host: host.to_string(), retry_after }
            }
            Failure::Upstream(ref error @ UpstreamError::Unauthorized { ref host, .. }) => {
                let status = error.credential_failure().map_or(401, |_| CREDENTIAL_FAILURE_STATUS);
                Self::Status { host: host.to_string(), status }
            }
            Failure::Upstream(UpstreamError::Denied { host }) => Self::Status { host: host.to_string(), status: 403 },
            Failure::Upstream(UpstreamError::Status { host, status }) => {
                Self::Status { host: host.to_string(), status }
            }
            Failure::Upstream(UpstreamError::Schema1 { host }) => Self::Schema1 { host: host.to_string() },
            Failure::Upstream(UpstreamError::Reserved { host, retry_after }) => {
                Self::Reserved { host: host.to_string(), retry_after }
            }
            Failure::Upstream(
                UpstreamError::CircuitOpen { host, retry_after }
                | UpstreamError::Unavailable { host, retry_after: Some(retry_after), .. },
            ) => Self::CircuitOpen { host: host.to_string(), retry_after },
            _ => Self::Unavailable { retry_after: Duration::from_secs(1) },
        }
    }
}

impl From<WireFailure> for Failure {
    fn from(failure: WireFailure) -> Self {
        match failure {
            WireFailure::Absent => Self::Absent,
            WireFailure::Busy => Self::Busy,
            WireFailure::Blocked { what, reason } => Self::Blocked { what, reason },
            WireFailure::Unavailable { retry_after } => Self::Unavailable(retry_after),
            WireFailure::Throttled { host, retry_after } => {
                Self::Upstream(UpstreamError::Throttled { host: host.into(), retry_after })
            }
            WireFailure::Schema1 { host } => Self::Upstream(UpstreamError::Schema1 { host: host.into() }),
            WireFailure::Reserved { host, retry_after } => {
                Self::Upstream(UpstreamError::Reserved { host: host.into(), retry_after })
            }
            WireFailure::CircuitOpen { host, retry_after } => {
                Self::Upstream(UpstreamError::CircuitOpen { host: host.into(), retry_after })
            }
            WireFailure::Status { host, status: 401 | 403 } => {
                Self::Upstream(UpstreamError::Denied { host: host.into() })
            }
            WireFailure::Status { host, status: CREDENTIAL_FAILURE_STATUS } => {
                Self::Upstream(UpstreamError::Unauthorized { host: host.into(), reason: AuthFailure::Credential })
            }
            WireFailure::Status { host, status } => Self::Upstream(UpstreamError::Status { host: host.into(), status }),
        }
    }
}
