//! Joins the running download (fill) of a blob, or starts a new one.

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

/// Maximum number of concurrent blob downloads. Each holds a few buffers and an open file. Further requests are told to
/// retry.
const MAX_FILLS: usize = 256;

/// An anonymous caller cannot start a download while this many are running. The remaining slots are for authenticated
/// callers.
pub(crate) const MAX_ANONYMOUS_FILLS: usize = MAX_FILLS / 4 * 3;
/// Maximum number of concurrent downloads per upstream, so that a stalled upstream does not block the others. Anonymous
/// callers cannot use the last quarter of these slots.
pub(crate) const MAX_FILLS_PER_UPSTREAM: usize = MAX_FILLS / 2;

/// A request for a blob, from a local client or from another node.
pub(crate) struct FillRequest<'a> {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    pub origins: &'a [Origin],
    pub priority: Priority,
    /// If set, the bytes must come from this upstream repository. This is used for an untrusted upstream, which must
    /// send the whole blob to prove that it has it.
    pub bound_origin: Option<&'a Origin>,
    pub urgency: Urgency,
    /// This node's role in the download, which decides where it gets the bytes. Ignored if the request joins a download
    /// that is already running.
    pub role: FillRole,
    /// If set, other nodes send the blob at no more than this many bytes per second. The limit is lifted when a client
    /// or another node starts to wait for the blob.
    pub rate_limit: Option<ByteLen>,
}

/// A request's handle on a download that all requests for the same blob share. The download might still be looking for
/// a node or upstream to read from.
pub(crate) struct JoinedFill {
    pub follow: Follower,
    /// Whether this request started the download, rather than joining a running one.
    pub started: bool,
    /// A channel that closes when the download's task ends, for whatever reason.
    pub flight: watch::Receiver<Option<Arc<Fill>>>,
}

impl Transfer {
    /// Joins or starts the download of a blob for a client of this node.
    pub(crate) async fn join(
        &self,
        wanted: &BlobRequest,
        bound_origin: Option<&Origin>,
        shared_priority: Option<&SharedPriority>,
    ) -> Result<Option<JoinedFill>, TransferError> {
        let request = FillRequest {
            digest: wanted.digest,
            len: wanted.len,
            origins: wanted.origin.as_slice(),
            priority: wanted.priority,
            bound_origin,
            urgency: Urgency::of_pull(shared_priority.map_or(wanted.priority, SharedPriority::priority)),
            role: FillRole::Requester,
            rate_limit: None,
        };
        self.join_or_start(&request, shared_priority).await
    }

    /// Joins the running download of the blob, or starts one. Returns `None` if the running download was ending at that
    /// moment, in which case the caller should retry.
    pub(crate) fn join_or_start<'a>(
        &'a self,
        request: &'a FillRequest<'a>,
        shared_priority: Option<&'a SharedPriority>,
    ) -> BoxFuture<'a, Result<Option<JoinedFill>, TransferError>> {
        // Boxed, so that the download task is compiled once and not again in each crate that awaits the future.
        Box::pin(async move {
            let core = &self.core;
            let priority = shared_priority.map_or(request.priority, SharedPriority::priority);
            match core.fills.claim(request.digest) {
                Flight::Lead(lead) => {
                    if request.origins.is_empty() && core.cluster.is_alone() {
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
                        Fill::new(request.digest, request.len, request.bound_origin.cloned())
                            .rate_limit(request.rate_limit),
                    );
                    fill.raise_urgency(request.urgency);
                    lead.publish(fill.clone());
                    let flight = lead.follow();
                    let Some(follow) = Follower::attach(fill.clone(), request.origins, priority, core.orphans.clone())
                    else {
                        return Ok(None);
                    };
                    // Apply the latest priority. A more urgent request may have started to wait for this blob while the
                    // download was being set up. That request updated `shared_priority`, but had no download yet on
                    // which to call `raise_priority`.
                    fill.raise_priority(shared_priority.map_or(request.priority, SharedPriority::priority));
                    core.host.tasks.spawn("fill", task::run(core.clone(), fill, lead, request.role, share));
                    Ok(Some(JoinedFill { follow, started: true, flight }))
                }
                Flight::Follow(mut flight) => {
                    let fill = match flight.wait_for(Option::is_some).await {
                        Ok(fill) => fill.clone(),
                        Err(_) => return Ok(None),
                    };
                    if request.bound_origin.is_none()
                        && let Some(fill) = &fill
                        && fill
                            .bound_origin
                            .as_ref()
                            .is_some_and(|bound_origin| !core.are_on_host_of(request.origins, bound_origin))
                    {
                        // Do not join the running download, because it comes from an untrusted upstream that this
                        // request does not use. Unverified bytes from such an upstream may go only to clients that pull
                        // from it.
                        if request.origins.is_empty() && core.cluster.is_alone() {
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
                        // The running download may be too slow or indirect for this request. Make it fetch the blob
                        // itself, without a rate limit, in two cases:
                        // - This node was asked to fetch the blob itself.
                        // - The download has a rate limit, but this request has none.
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
