//! Joins the fill of a blob, or starts one.

use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, Flight};
use flotilla_upstream::{Priority, SharedPriority};
use tokio::sync::watch;

use crate::{
    BlobRequest, Transfer, TransferError,
    fill::{Fill, Follower, plan::FillRole, task, urgency::Urgency},
};

/// Maximum number of concurrent fills. Each holds a few buffers and an open file. Further requests are told to retry.
const MAX_FILLS: usize = 256;

/// An anonymous caller cannot start a fill while this many are running.
pub(crate) const MAX_ANONYMOUS_FILLS: usize = MAX_FILLS / 4 * 3;
/// Maximum number of concurrent fills per upstream, so that a stalled upstream does not block the others. Anonymous
/// callers cannot use the last quarter of these slots.
pub(crate) const MAX_FILLS_PER_UPSTREAM: usize = MAX_FILLS / 2;

/// A request for a blob, from a local client or from another node.
pub(crate) struct FillRequest<'a> {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    pub origins: &'a [Origin],
    pub priority: Priority,
    /// Set to ask for a proof fill from this origin.
    pub proof_origin: Option<&'a Origin>,
    pub urgency: Urgency,
    /// Ignored if the request joins a running fill.
    pub role: FillRole,
    /// See [`Fill::rate`].
    pub rate_limit: Option<ByteLen>,
}

/// A request's handle on a fill, which may still be looking for a source.
pub(crate) struct JoinedFill {
    pub follow: Follower,
    /// Whether this request started the fill.
    pub started: bool,
    /// A channel that closes when the fill's task ends, for whatever reason.
    pub flight: watch::Receiver<Option<Arc<Fill>>>,
}

impl Transfer {
    /// Joins or starts the fill of a blob for a client of this node.
    pub(crate) async fn join(
        &self,
        wanted: &BlobRequest,
        proof_origin: Option<&Origin>,
        shared_priority: Option<&SharedPriority>,
    ) -> Result<Option<JoinedFill>, TransferError> {
        let can_wait = wanted.is_for_agent
            && proof_origin.is_none()
            && self.core.cluster.region_head(&wanted.digest, &[]).is_some();
        let priority = shared_priority.map_or(wanted.priority, SharedPriority::priority);
        let request = FillRequest {
            digest: wanted.digest,
            len: wanted.len,
            origins: wanted.origin.as_slice(),
            priority: wanted.priority,
            proof_origin,
            urgency: if can_wait { Urgency::Nobody } else { Urgency::of_pull(priority) },
            role: FillRole::Requester,
            rate_limit: None,
        };
        self.join_or_start(&request, shared_priority).await
    }

    /// Joins the fill of the blob, or starts one. Returns `None` if the fill was just ending; the caller should retry.
    pub(crate) fn join_or_start<'a>(
        &'a self,
        request: &'a FillRequest<'a>,
        shared_priority: Option<&'a SharedPriority>,
    ) -> BoxFuture<'a, Result<Option<JoinedFill>, TransferError>> {
        // Boxed, so that the fill task is compiled once and not again in each crate that awaits the future.
        Box::pin(async move {
            let core = &self.core;
            let priority = shared_priority.map_or(request.priority, SharedPriority::priority);
            let has_no_source =
                || request.origins.is_empty() && core.cluster.is_alone() && core.object_of(&request.digest).is_none();
            match core.fills.claim(request.digest) {
                Flight::Lead(lead) => {
                    if has_no_source() {
                        return Err(TransferError::NotFound(request.digest));
                    }
                    if core.host.tasks.drain().is_begun() {
                        return Err(TransferError::Stopping);
                    }
                    let limit = if priority <= Priority::Anonymous { MAX_ANONYMOUS_FILLS } else { MAX_FILLS };
                    if core.fills.len() > limit {
                        return Err(TransferError::Busy);
                    }
                    let share = match request.origins.first().and_then(|origin| core.fetch.upstream_host(origin)) {
                        Some(site) => {
                            Some(core.fill_quotas.try_acquire(site.host, priority).ok_or(TransferError::Busy)?)
                        }
                        None => None,
                    };
                    let fill = Arc::new(
                        Fill::new(request.digest, request.len, request.proof_origin.cloned())
                            .rate_limit(request.rate_limit),
                    );
                    fill.raise_urgency(request.urgency);
                    lead.publish(fill.clone());
                    let flight = lead.follow();
                    let Some(follow) = Follower::attach(fill.clone(), request.origins, priority, core.orphans.clone())
                    else {
                        return Ok(None);
                    };
                    // A request may have raised `shared_priority` meanwhile, when it had no fill yet on which to call
                    // `raise_priority`.
                    fill.raise_priority(shared_priority.map_or(request.priority, SharedPriority::priority));
                    core.host.tasks.spawn_for_request("fill", task::run(core.clone(), fill, lead, request.role, share));
                    Ok(Some(JoinedFill { follow, started: true, flight }))
                }
                Flight::Follow(mut flight) => {
                    let fill = match flight.wait_for(Option::is_some).await {
                        Ok(fill) => fill.clone(),
                        Err(_) => return Ok(None),
                    };
                    if request.proof_origin.is_none()
                        && let Some(fill) = &fill
                        && fill
                            .proof_origin
                            .as_ref()
                            .is_some_and(|proof_origin| !core.are_on_host_of(request.origins, proof_origin))
                    {
                        // Do not join this proof fill: its unverified bytes may go only to clients of its host.
                        if has_no_source() {
                            return Err(TransferError::Busy);
                        }
                        if core.host.tasks.drain().is_begun() {
                            return Err(TransferError::Stopping);
                        }
                        fill.preempt();
                        while flight.changed().await.is_ok() {}
                        return Ok(None);
                    }
                    let attach = |fill| Follower::attach(fill, request.origins, priority, core.orphans.clone());
                    if let Some(follow) = fill.and_then(attach) {
                        follow.fill().raise_urgency(request.urgency);
                        // Take the fill over if this node was asked to fetch the blob itself, or if the fill has a rate
                        // limit and this request has none.
                        let is_throttled = request.rate_limit.is_none() && follow.fill().rate().is_some();
                        if request.role == FillRole::Fetcher || is_throttled {
                            follow.fill().take_over();
                        }
                        return Ok(Some(JoinedFill { follow, started: false, flight }));
                    }
                    while flight.changed().await.is_ok() {}
                    Ok(None)
                }
            }
        })
    }
}
