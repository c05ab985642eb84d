//! Handles other nodes' requests about leases and blobs.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteRange;
use flotilla_peer::{Answer, Fault, FaultKind, Peer, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::ByteStream;
use flotilla_storage::BlobLookup;
use flotilla_upstream::Priority;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    ClusterHandle,
    failure_reason::FailureReason,
    frames::End,
    protocol::{
        Attach, AttachRequest, Claim, ClaimAnswer, ClaimRequest, Have, Holding, MAX_HAVE_DIGESTS, MAX_ORIGINS, Release,
        ReleaseRequest, Want, WantMode, WantRequest,
    },
    response::{OpenedBlob, failures, respond},
};
use crate::{
    Transfer, TransferError,
    fill::{Fill, FillLeaseStatus, FillStage, Follower, join::FillRequest, plan::FillRole, task, urgency::Urgency},
};

/// How long another node's request waits to learn whether a fill on this node gets the lease.
const LEASE_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long this node may take to catch up with a requester's log index, before it declines to fetch a blob.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum attempts to join a fill. An attempt fails if the fill is ending at that moment.
const MAX_JOIN_ATTEMPTS: usize = 8;

pub(super) fn malformed(message: &str) -> Fault {
    Fault::new(FaultKind::Malformed, message)
}

impl Serve<Claim> for ClusterHandle {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        request: ClaimRequest,
        _: ByteStream,
    ) -> Result<Answer<ClaimAnswer>, Fault> {
        if request.fill_id.node != from.node {
            return Err(malformed("the claim id belongs to another node"));
        }
        Ok(Answer::head(self.claim_locally(&request)))
    }
}

impl Serve<Release> for ClusterHandle {
    async fn serve(self: Arc<Self>, from: Peer, request: ReleaseRequest, _: ByteStream) -> Result<Answer<()>, Fault> {
        if request.fill_id.node != from.node {
            return Err(malformed("the released claim id belongs to another node"));
        }
        self.lease_table().release(&request, Instant::now());
        Ok(Answer::head(()))
    }
}

impl Serve<Have> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        request: Vec<flotilla_oci::Digest>,
        _: ByteStream,
    ) -> Result<Answer<Vec<Holding>>, Fault> {
        if request.len() > MAX_HAVE_DIGESTS {
            return Err(malformed("too many digests in one request"));
        }
        self.core.blobs.check_files_of(&request).await.map_err(|error| Fault::failed(&error))?;
        let mut answers = Vec::with_capacity(request.len());
        for digest in &request {
            // Hashing a large blob takes longer than the requester waits. Zeros stand for the unknown root.
            if let Some(len) = self.core.blobs.len_without_outboard(digest).await {
                answers.push(Holding::Complete { len, root: [0; 32] });
                continue;
            }
            let found = self.core.blobs.peek(digest).await.map_err(|error| Fault::failed(&error))?;
            answers.push(match found {
                // A copy whose keys are not available still counts, or the blob would be taken for lost.
                BlobLookup::Absent => match self.core.blobs.locked_copy(digest).await {
                    Some((len, root)) if !self.core.blobs.needs_new_copy(digest).await => {
                        Holding::Complete { len, root }
                    }
                    _ => Holding::None,
                },
                BlobLookup::Complete(reader) => match reader.root() {
                    Some(root) => Holding::Complete { len: reader.len(), root },
                    None => Holding::None,
                },
                BlobLookup::Partial(reader) => {
                    let fill = self.core.fill_of(digest);
                    // A proof fill's bytes are not offered to other nodes before the digest has matched.
                    if fill.as_ref().is_some_and(|fill| fill.proof_origin.is_some()) {
                        Holding::None
                    } else {
                        let leased = fill.is_some_and(|fill| *fill.lease_status().borrow() == FillLeaseStatus::Holder);
                        Holding::Partial { prefix: reader.readable().0, has_lease: leased }
                    }
                }
            });
        }
        Ok(Answer::head(answers))
    }
}

impl Serve<Attach> for Transfer {
    async fn serve(self: Arc<Self>, from: Peer, request: AttachRequest, _: ByteStream) -> Result<Answer<bool>, Fault> {
        let core = &self.core;
        if let BlobLookup::Complete(_) =
            core.blobs.peek(&request.digest).await.map_err(|error| Fault::failed(&error))?
        {
            return Ok(Answer::head(true));
        }
        if core.host.tasks.drain().is_begun() || core.fills.len() >= task::MAX_FILLS_FOR_REPLICAS {
            return Ok(Answer::head(false));
        }
        if let flotilla_runtime::Flight::Lead(lead) = core.fills.claim(request.digest) {
            let fill = Arc::new(Fill::new(request.digest, Some(request.len), None));
            // This copy is background work, but its priority is sent to other nodes, and `Priority::Background` needs
            // level 6.
            fill.raise_priority(Priority::Anonymous);
            lead.publish(fill.clone());
            core.host
                .tasks
                .spawn_for_request("fill", task::run(core.clone(), fill, lead, FillRole::Attached(from.node), None));
        }
        Ok(Answer::head(true))
    }
}

impl Serve<Want> for Transfer {
    async fn serve(self: Arc<Self>, from: Peer, request: WantRequest, _: ByteStream) -> Result<Answer<()>, Fault> {
        if request.origins.len() > MAX_ORIGINS {
            return Err(malformed("too many origins for one blob"));
        }
        // Make this node's shutdown wait until the response has been sent. Rate-limited copies are the exception: they
        // can take hours, and no client waits for them.
        let shutdown_guard =
            (!matches!(request.mode, WantMode::CopySlowly { .. })).then(|| self.core.cluster.shutdown_guard());
        Ok(respond(Box::pin(open(self, from, request)), shutdown_guard))
    }
}

pub(super) async fn open(transfer: Arc<Transfer>, from: Peer, request: WantRequest) -> Result<OpenedBlob, End> {
    let found = transfer.core.blobs.find(&request.digest).await.map_err(|_| End::Declined)?;
    if let BlobLookup::Complete(reader) = found {
        check_source(&transfer, &request).await?;
        return Ok(OpenedBlob::new(reader, request));
    }
    match request.mode {
        WantMode::Lead | WantMode::LeadFromOrigin => lead(&transfer, from, request).await,
        WantMode::Copy | WantMode::CopySlowly { .. } => copy(&transfer, request).await,
        WantMode::Follow => follow(&transfer, request).await,
        WantMode::FromOrigin => from_origin(&transfer, request).await,
    }
}

/// Checks that `request` accepts this node's copy of the blob. A request for a proof accepts it only if its origin has
/// recently sent it to this node.
pub(super) async fn check_source(transfer: &Transfer, request: &WantRequest) -> Result<(), End> {
    let Some(origin) = proof_origin(request)? else { return Ok(()) };
    // Wait for a running proof fill, which adds its entry to `delivered` only shortly after the blob is complete.
    if let Some(fill) = transfer.core.fill_of(&request.digest).filter(|fill| fill.proof_origin.as_ref() == Some(origin))
    {
        fill.wait_for_outcome().await;
    }
    transfer.core.delivered.get(&(request.digest, origin.clone())).ok_or(End::NotHere)
}

/// Returns the origin that must send the blob, or `None` if the requester accepts any source.
///
/// Fails if `request.mode` asks for a proof, but `request.origins` does not have exactly one entry.
pub(super) fn proof_origin(request: &WantRequest) -> Result<Option<&Origin>, End> {
    match request.origins.as_slice() {
        _ if !request.mode.is_bound_to_origin() => Ok(None),
        [origin] => Ok(Some(origin)),
        _ => Err(End::NotHere),
    }
}

/// Serves another node's proof fill, but only from a running or recent proof fill of the same origin.
async fn from_origin(transfer: &Transfer, request: WantRequest) -> Result<OpenedBlob, End> {
    let (core, only) = (&transfer.core, proof_origin(&request)?);
    if let Some(flight) = core.fills.follow(&request.digest)
        && let Some(fill) = core.fill_of(&request.digest).filter(|fill| fill.proof_origin.as_ref() == only)
        && let Some(opened) = follow_lease_holder(transfer, fill, flight, &request).await?
    {
        return Ok(opened);
    }
    check_source(transfer, &request).await?;
    match core.blobs.peek(&request.digest).await {
        Ok(BlobLookup::Complete(reader)) => Ok(OpenedBlob::new(reader, request)),
        _ => Err(End::NotHere),
    }
}

/// Lets another node follow this node's fill. Returns `None` if the fill is ending or does not hold the lease; see
/// [`FillLeaseStatus`].
async fn follow_lease_holder(
    transfer: &Transfer,
    fill: Arc<Fill>,
    flight: Flight,
    request: &WantRequest,
) -> Result<Option<OpenedBlob>, End> {
    let mut lease_status = fill.lease_status();
    let decided =
        timeout(LEASE_WAIT_TIMEOUT, lease_status.wait_for(|lease_status| *lease_status != FillLeaseStatus::Undecided))
            .await;
    let leased =
        decided.is_ok_and(|decided| decided.is_ok_and(|lease_status| *lease_status == FillLeaseStatus::Holder));
    if leased && let Some(follow) = transfer.core.attach(fill, request) {
        let opened = open_from_fill(transfer, follow, flight, request).await?.ok_or(End::NotHere)?;
        return Ok(Some(OpenedBlob { lease_watch: Some(lease_status), ..opened }));
    }
    Ok(None)
}

/// Fetches the blob on behalf of another node.
async fn lead(transfer: &Arc<Transfer>, from: Peer, request: WantRequest) -> Result<OpenedBlob, End> {
    let mut view = transfer.core.cluster.view.clone();
    let caught_up = timeout(CATCH_UP_TIMEOUT, view.wait_until(|view| view.applied >= request.seen)).await;
    caught_up.ok().flatten().ok_or(End::Declined)?;
    let only = proof_origin(&request)?;
    let is_of_other_source = |fill: &Fill| only.is_some() && fill.proof_origin.as_ref() != only;
    for _ in 0..MAX_JOIN_ATTEMPTS {
        if transfer.core.fill_of(&request.digest).is_some_and(|fill| is_of_other_source(&fill)) {
            return Err(End::NotHere);
        }
        if let BlobLookup::Complete(reader) =
            transfer.core.blobs.find(&request.digest).await.map_err(|_| End::Declined)?
        {
            check_source(transfer, &request).await?;
            return Ok(OpenedBlob::new(reader, request));
        }
        let ask = FillRequest {
            digest: request.digest,
            len: request.len,
            origins: &request.origins,
            priority: request.priority,
            proof_origin: only,
            urgency: Urgency::Cluster,
            role: FillRole::Fetcher,
            rate_limit: None,
        };
        let joined = match transfer.join_or_start(&ask, None).await {
            Ok(Some(joined)) if is_of_other_source(joined.follow.fill()) => return Err(End::NotHere),
            Ok(Some(joined)) => joined,
            Ok(None) => continue,
            Err(TransferError::Busy) => {
                let busy = request.origins.into_iter().map(|origin| (origin, FailureReason::Busy));
                return Err(End::Failed(busy.collect()));
            }
            Err(_) => return Err(End::Declined),
        };
        joined.follow.fill().offer(from.node, request.from);
        if let Some(opened) = open_from_fill(transfer, joined.follow, joined.flight, &request).await? {
            return Ok(opened);
        }
    }
    Err(End::Declined)
}

type Flight = watch::Receiver<Option<Arc<Fill>>>;

/// Opens the blob of a fill for another node, once the fill has bytes or has failed. Returns `None` if this fill cannot
/// serve the request, and the caller may retry.
async fn open_from_fill(
    transfer: &Transfer,
    follow: Follower,
    flight: Flight,
    request: &WantRequest,
) -> Result<Option<OpenedBlob>, End> {
    let stage = follow.fill().wait_until_decided(flight).await;
    match stage {
        Some(FillStage::Streaming | FillStage::Complete) => {
            match transfer.core.blobs.find(&request.digest).await.map_err(|_| End::Declined)? {
                _ if follow.fill().is_abandoned_proof() => Ok(None),
                BlobLookup::Absent => {
                    // The blob was just discarded, and the fill is about to say why. A retry before that would fail in
                    // the same way, and the requester would turn to another node, which asks the upstream again.
                    follow.fill().wait_for_outcome().await;
                    Ok(None)
                }
                BlobLookup::Complete(reader) | BlobLookup::Partial(reader) => {
                    let delivered = (0..).zip(&request.origins);
                    let delivered = delivered.filter(|(_, origin)| follow.fill().is_confirmed_by(origin));
                    let delivered = delivered.map(|(at, _)| at).collect();
                    let mut opened = OpenedBlob::new(reader, request.clone());
                    opened.head.confirmed_origins = delivered;
                    opened.follow = Some(follow);
                    Ok(Some(opened))
                }
            }
        }
        Some(FillStage::Failed(None)) => match failures(follow.fill(), &request.origins) {
            Some(reasons) => Err(End::Failed(reasons)),
            None => Ok(None),
        },
        Some(FillStage::Failed(Some(_)) | FillStage::PassThrough(_)) => Err(End::Declined),
        Some(FillStage::Deciding | FillStage::Paused) | None => Ok(None),
    }
}

/// Sends a partial blob: as it arrives if its fill holds the lease, and otherwise only the bytes stored so far.
async fn copy(transfer: &Arc<Transfer>, request: WantRequest) -> Result<OpenedBlob, End> {
    let core = &transfer.core;
    if let Some(flight) = core.fills.follow(&request.digest)
        && let Some(fill) = core.fill_of(&request.digest)
    {
        if fill.proof_origin.as_ref().is_some_and(|only| request.origins != std::slice::from_ref(only)) {
            fill.preempt();
            return Err(End::NotHere);
        }
        *fill.copied_at.lock() = Some(Instant::now());
        if let Some(opened) = follow_lease_holder(transfer, fill, flight, &request).await? {
            return Ok(opened);
        }
    }
    match core.blobs.peek(&request.digest).await.map_err(|_| End::NotHere)? {
        BlobLookup::Complete(reader) => Ok(OpenedBlob::new(reader, request)),
        BlobLookup::Partial(reader) if reader.readable().0 > request.from => {
            let until = reader.readable().0;
            let range = ByteRange { start: request.from, end: until };
            let mut opened = OpenedBlob::new(reader, request);
            opened.reader = opened.reader.range(range);
            opened.until = Some(until);
            Ok(opened)
        }
        BlobLookup::Partial(_) | BlobLookup::Absent => Err(End::NotHere),
    }
}

async fn follow(transfer: &Arc<Transfer>, request: WantRequest) -> Result<OpenedBlob, End> {
    let core = &transfer.core;
    let flight = core.fills.follow(&request.digest).ok_or(End::NotHere)?;
    let fill = core.fill_of(&request.digest).filter(|fill| fill.proof_origin.is_none()).ok_or(End::NotHere)?;
    let follow = core.attach(fill, &request).ok_or(End::NotHere)?;
    open_from_fill(transfer, follow, flight, &request).await?.ok_or(End::NotHere)
}
