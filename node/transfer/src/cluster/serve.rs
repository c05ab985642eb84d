//! Handles other nodes' requests about leases and blobs.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteRange;
use flotilla_peer::{Answer, Fault, FaultKind, Peer, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream, StreamError, Throttle};
use flotilla_storage::{BlobReader, Found, StorageError};
use flotilla_upstream::Class;
use tokio::{
    sync::watch,
    time::{Instant, Interval, MissedTickBehavior, interval_at, timeout},
};

use super::{
    Cluster, Debt,
    frames::{self, End, Head},
    protocol::{
        Attach, AttachRequest, Claim, ClaimAnswer, ClaimRequest, HAVE_MOST, Have, Held, ORIGINS_MOST, Release,
        ReleaseRequest, Want, WantMode, WantRequest,
    },
    reason::Reason,
};
use crate::{
    Transfer, TransferError,
    drive::{self, Role},
    fill::{Fill, Follow, Stage, Standing},
    join::Ask,
};

/// The interval between keep-alive frames.
const WAIT_EVERY: Duration = Duration::from_millis(100);

/// How long a copy request waits for a running fill to acquire its lease.
const UNDECIDED: Duration = Duration::from_secs(1);

/// How long a node that is asked to fetch a blob may take to apply the log up to the requester's index.
const CATCH_UP: Duration = Duration::from_secs(2);

/// Maximum attempts to join a fill. An attempt fails if the fill is just ending.
const ATTEMPTS: usize = 8;

fn malformed(what: &str) -> Fault {
    Fault::new(FaultKind::Malformed, what)
}

impl Serve<Claim> for Cluster {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        request: ClaimRequest,
        _: ByteStream,
    ) -> Result<Answer<ClaimAnswer>, Fault> {
        if request.fill_id.node != from.node {
            return Err(malformed("the claim id belongs to another node"));
        }
        Ok(Answer::head(self.claim_here(&request)))
    }
}

impl Serve<Release> for Cluster {
    async fn serve(self: Arc<Self>, from: Peer, request: ReleaseRequest, _: ByteStream) -> Result<Answer<()>, Fault> {
        if request.fill_id.node != from.node {
            return Err(malformed("the released claim id belongs to another node"));
        }
        self.members().release(&request, Instant::now());
        Ok(Answer::head(()))
    }
}

impl Serve<Have> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        request: Vec<flotilla_oci::Digest>,
        _: ByteStream,
    ) -> Result<Answer<Vec<Held>>, Fault> {
        if request.len() > HAVE_MOST {
            return Err(malformed("too many digests in one request"));
        }
        let mut answers = Vec::with_capacity(request.len());
        for digest in &request {
            let found = self.core.blobs.look(digest).await.map_err(|error| Fault::failed(&error))?;
            answers.push(match found {
                Found::Absent => Held::None,
                Found::Sealed(reader) => match reader.root() {
                    Some(root) => Held::Sealed { len: reader.len(), root },
                    None => Held::None,
                },
                Found::Partial(reader) => {
                    let fill = self.core.fill_of(digest);
                    // Bytes from an untrusted origin are not offered to other nodes before the digest has matched.
                    if fill.as_ref().is_some_and(|fill| fill.only.is_some()) {
                        Held::None
                    } else {
                        let rooted = fill.is_some_and(|fill| *fill.standing().borrow() == Standing::Rooted);
                        Held::Partial { prefix: reader.readable().0, rooted }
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
        if let Found::Sealed(_) = core.blobs.look(&request.digest).await.map_err(|error| Fault::failed(&error))? {
            return Ok(Answer::head(true));
        }
        if core.host.tasks.drain().is_begun() || core.fills.len() >= drive::ATTACHED_MOST {
            return Ok(Answer::head(false));
        }
        if let flotilla_runtime::Flight::Lead(lead) = core.fills.claim(request.digest) {
            let fill = Arc::new(Fill::new(request.digest, Some(request.len), None));
            // The fill's requests carry its priority, and nodes below level 6 cannot decode the lowest priority.
            fill.raise(Class::Anonymous);
            lead.publish(fill.clone());
            core.host.tasks.spawn("fill", drive::run(core.clone(), fill, lead, Role::Attached(from.node), None));
        }
        Ok(Answer::head(true))
    }
}

impl Serve<Want> for Transfer {
    async fn serve(self: Arc<Self>, from: Peer, request: WantRequest, _: ByteStream) -> Result<Answer<()>, Fault> {
        if request.origins.len() > ORIGINS_MOST {
            return Err(malformed("too many origins for one blob"));
        }
        let mut waits = interval_at(Instant::now() + WAIT_EVERY, WAIT_EVERY);
        waits.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A rate-limited copy can take hours and no client waits for it, so it does not delay this node's shutdown.
        let debt = (!matches!(request.mode, WantMode::CopySlowly { .. })).then(|| self.core.cluster.owe());
        let opening = Box::pin(open(self, from, request));
        let sending = Sending { state: State::Opening(opening), ready: VecDeque::new(), waits, _debt: debt };
        let body = ByteStream::new(futures_util::stream::unfold(sending, Sending::next));
        Ok(Answer { head: (), body })
    }
}

/// An opened blob that is being sent in response to a `Want` request.
struct Opened {
    reader: BlobReader,
    head: Head,
    /// The running fill that this response follows, if the blob is still growing.
    follow: Option<Follow>,
    /// The lease status of the followed fill, if the response must end when that fill loses its lease.
    rooted: Option<watch::Receiver<Standing>>,
    /// The offset at which the response stops, if that is before the end of the blob.
    until: Option<u64>,
    /// The rate limit, if the requester asked for one.
    throttle: Option<Throttle>,
    origins: Vec<Origin>,
}

struct Sending {
    state: State,
    ready: VecDeque<Bytes>,
    waits: Interval,
    _debt: Option<Debt>,
}

enum State {
    Opening(BoxFuture<'static, Result<Opened, End>>),
    Open(Box<Opened>),
    Ended,
}

impl Sending {
    async fn next(mut self) -> Option<(Result<Bytes, StreamError>, Self)> {
        loop {
            if let Some(bytes) = self.ready.pop_front() {
                self.waits.reset();
                return Some((Ok(bytes), self));
            }
            match &mut self.state {
                State::Ended => return None,
                State::Opening(opening) => tokio::select! {
                    biased;
                    opened = opening => match opened {
                        Ok(opened) => {
                            // Only a complete blob has piece hashes. The requester verifies a growing blob by its
                            // digest at the end.
                            self.ready.extend(opened.reader.pieces().and_then(frames::pieces));
                            self.ready.push_back(frames::head(&opened.head));
                            self.state = State::Open(Box::new(opened));
                        }
                        Err(end) => self.end(&end),
                    },
                    _ = self.waits.tick() => self.ready.push_back(frames::wait()),
                },
                State::Open(opened) => tokio::select! {
                    biased;
                    chunk = next_chunk(&mut opened.reader, opened.throttle.as_ref()) => match chunk {
                        Some(Ok(bytes)) => frames::data(bytes, &mut self.ready),
                        Some(Err(_)) => {
                            let end = opened.failed();
                            self.end(&end);
                        }
                        None => {
                            let end = opened.ended();
                            self.end(&end);
                        }
                    },
                    () = is_uprooted(&mut opened.rooted) => self.end(&End::Short),
                    _ = self.waits.tick() => self.ready.push_back(frames::wait()),
                },
            }
        }
    }

    fn end(&mut self, end: &End) {
        self.ready.push_back(frames::end(end));
        self.state = State::Ended;
    }
}

impl Opened {
    /// Returns the end frame for a response whose bytes have all been read.
    fn ended(&self) -> End {
        match (self.until, self.reader.root()) {
            (Some(_), _) => End::Short,
            // The digest has matched, or the last piece would not have been readable. The root may be missing while the
            // file is being renamed.
            (None, root) => End::Sealed { root: root.unwrap_or_default() },
        }
    }

    fn failed(&self) -> End {
        let fill = self.follow.as_ref().map(Follow::fill);
        fill.and_then(|fill| failures(fill, &self.origins)).map_or(End::Moved, End::Failed)
    }
}

/// Returns the next chunk, after waiting for the rate limit. The caller keeps sending keep-alives meanwhile. Cancel
/// safe.
async fn next_chunk(reader: &mut BlobReader, throttle: Option<&Throttle>) -> Option<Result<Bytes, StorageError>> {
    let Some(throttle) = throttle else { return reader.chunk().await };
    throttle.free().await;
    let chunk = reader.chunk().await;
    if let Some(Ok(bytes)) = &chunk {
        throttle.spend(bytes.len() as u64);
    }
    chunk
}

/// Resolves when the followed fill loses its lease. The response must end then, because that fill could start waiting
/// for the very node that is copying from it. Cancel safe.
async fn is_uprooted(rooted: &mut Option<watch::Receiver<Standing>>) {
    if let Some(standing) = rooted
        && standing.wait_for(|standing| *standing != Standing::Rooted).await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

/// Returns why each of `origins` failed in the fill. Returns `None` unless the fill ran out of sources and all of these
/// origins failed.
fn failures(fill: &Fill, origins: &[Origin]) -> Option<Vec<(Origin, Reason)>> {
    if !matches!(*fill.stage().borrow(), Stage::Failed(None)) {
        return None;
    }
    let reason = |origin: &Origin| Some((origin.clone(), Reason::of(&fill.failure_for(Some(origin))?)));
    origins.iter().map(reason).collect()
}

fn whole(reader: BlobReader, request: WantRequest) -> Opened {
    let range = ByteRange { start: request.from, end: reader.len().0 };
    let head = Head { len: reader.len(), sealed: reader.root().is_some(), delivered: Vec::new() };
    let throttle = match request.mode {
        WantMode::CopySlowly { bytes_per_second } => Some(Throttle::new(bytes_per_second)),
        _ => None,
    };
    let (reader, origins) = (reader.range(range), request.origins);
    Opened { reader, head, follow: None, rooted: None, until: None, throttle, origins }
}

async fn open(transfer: Arc<Transfer>, from: Peer, request: WantRequest) -> Result<Opened, End> {
    let found = transfer.core.blobs.find(&request.digest).await.map_err(|_| End::Moved)?;
    if let Found::Sealed(reader) = found {
        check_source(&transfer, &request).await?;
        return Ok(whole(reader, request));
    }
    match request.mode {
        WantMode::Lead | WantMode::LeadFromOrigin => lead(&transfer, from, request).await,
        WantMode::Copy | WantMode::CopySlowly { .. } => copy(&transfer, request).await,
        WantMode::Follow => follow(&transfer, request).await,
        WantMode::FromOrigin => from_origin(&transfer, request).await,
    }
}

/// Refuses a complete copy to a request that is bound to an origin, unless that origin has just sent the blob to this node.
async fn check_source(transfer: &Transfer, request: &WantRequest) -> Result<(), End> {
    let Some(origin) = bound_origin(request)? else { return Ok(()) };
    // A fill records its delivery a moment after the blob is complete.
    if let Some(fill) = transfer.core.fill_of(&request.digest).filter(|fill| fill.only.as_ref() == Some(origin)) {
        let mut stage = fill.stage();
        let _ = timeout(UNDECIDED, stage.wait_for(|stage| !matches!(stage, Stage::Flowing))).await;
    }
    transfer.core.delivered.get(&(request.digest, origin.clone())).ok_or(End::NotHere)
}

/// Returns the only origin whose bytes the requester may get, or `None` if any source is allowed.
fn bound_origin(request: &WantRequest) -> Result<Option<&Origin>, End> {
    match request.origins.as_slice() {
        _ if !request.mode.is_bound_to_origin() => Ok(None),
        [origin] => Ok(Some(origin)),
        _ => Err(End::NotHere),
    }
}

/// Sends only bytes that the request's single origin is sending, or has just sent, to this node.
async fn from_origin(transfer: &Transfer, request: WantRequest) -> Result<Opened, End> {
    let (core, only) = (&transfer.core, bound_origin(&request)?);
    if let Some(flight) = core.fills.follow(&request.digest)
        && let Some(fill) = core.fill_of(&request.digest).filter(|fill| fill.only.as_ref() == only)
        && let Some(opened) = follow_rooted(transfer, fill, flight, &request).await?
    {
        return Ok(opened);
    }
    check_source(transfer, &request).await?;
    match core.blobs.look(&request.digest).await {
        Ok(Found::Sealed(reader)) => Ok(whole(reader, request)),
        _ => Err(End::NotHere),
    }
}

/// Follows a fill for as long as it holds the lease. Returns `None` if the fill does not hold the lease or is ending.
async fn follow_rooted(
    transfer: &Transfer,
    fill: Arc<Fill>,
    flight: Flight,
    request: &WantRequest,
) -> Result<Option<Opened>, End> {
    let mut standing = fill.standing();
    let decided = timeout(UNDECIDED, standing.wait_for(|standing| *standing != Standing::Undecided)).await;
    let rooted = decided.is_ok_and(|decided| decided.is_ok_and(|standing| *standing == Standing::Rooted));
    if rooted && let Some(follow) = transfer.core.attach(fill, request) {
        let opened = flowing(transfer, follow, flight, request).await?.ok_or(End::NotHere)?;
        return Ok(Some(Opened { rooted: Some(standing), ..opened }));
    }
    Ok(None)
}

/// Fetches the blob on behalf of another node.
async fn lead(transfer: &Arc<Transfer>, from: Peer, request: WantRequest) -> Result<Opened, End> {
    let mut view = transfer.core.cluster.view.clone();
    let caught_up = timeout(CATCH_UP, view.wait_until(|view| view.applied >= request.seen)).await;
    caught_up.ok().flatten().ok_or(End::Moved)?;
    let only = bound_origin(&request)?;
    let is_of_other_source = |fill: &Fill| only.is_some() && fill.only.as_ref() != only;
    for _ in 0..ATTEMPTS {
        if transfer.core.fill_of(&request.digest).is_some_and(|fill| is_of_other_source(&fill)) {
            return Err(End::NotHere);
        }
        if let Found::Sealed(reader) = transfer.core.blobs.find(&request.digest).await.map_err(|_| End::Moved)? {
            check_source(transfer, &request).await?;
            return Ok(whole(reader, request));
        }
        let ask = Ask {
            digest: request.digest,
            len: request.len,
            origins: &request.origins,
            class: request.class,
            only,
            role: Role::Owner,
            slowly: None,
        };
        let joined = match transfer.join_as(&ask, None).await {
            Ok(Some(joined)) if is_of_other_source(joined.follow.fill()) => return Err(End::NotHere),
            Ok(Some(joined)) => joined,
            Ok(None) => continue,
            Err(TransferError::Busy) => {
                let busy = request.origins.into_iter().map(|origin| (origin, Reason::Busy));
                return Err(End::Failed(busy.collect()));
            }
            Err(_) => return Err(End::Moved),
        };
        joined.follow.fill().offer(from.node, request.from);
        if let Some(opened) = flowing(transfer, joined.follow, joined.flight, &request).await? {
            return Ok(opened);
        }
    }
    Err(End::Moved)
}

type Flight = watch::Receiver<Option<Arc<Fill>>>;

/// Waits for the fill's first result and opens its bytes. Returns `None` if the fill cannot serve this requester, in
/// which case the caller may retry.
async fn flowing(
    transfer: &Transfer,
    follow: Follow,
    flight: Flight,
    request: &WantRequest,
) -> Result<Option<Opened>, End> {
    let stage = follow.fill().decided(flight).await;
    match stage {
        Some(Stage::Flowing | Stage::Sealed) => {
            match transfer.core.blobs.find(&request.digest).await.map_err(|_| End::Moved)? {
                _ if follow.fill().is_abandoned_proof() => Ok(None),
                Found::Absent => Ok(None),
                Found::Sealed(reader) | Found::Partial(reader) => {
                    let delivered = (0..).zip(&request.origins);
                    let delivered = delivered.filter(|(_, origin)| follow.fill().is_delivered_by(origin));
                    let delivered = delivered.map(|(at, _)| at).collect();
                    let mut opened = whole(reader, request.clone());
                    opened.head.delivered = delivered;
                    opened.follow = Some(follow);
                    Ok(Some(opened))
                }
            }
        }
        Some(Stage::Failed(None)) => match failures(follow.fill(), &request.origins) {
            Some(reasons) => Err(End::Failed(reasons)),
            None => Ok(None),
        },
        Some(Stage::Failed(Some(_)) | Stage::Pass(_)) => Err(End::Moved),
        Some(Stage::Deciding | Stage::Paused) | None => Ok(None),
    }
}

/// Serves a copy request: follows the running fill if it holds the lease, and otherwise sends the bytes stored so far.
async fn copy(transfer: &Arc<Transfer>, request: WantRequest) -> Result<Opened, End> {
    let core = &transfer.core;
    if let Some(flight) = core.fills.follow(&request.digest)
        && let Some(fill) = core.fill_of(&request.digest)
    {
        if fill.only.as_ref().is_some_and(|only| request.origins != std::slice::from_ref(only)) {
            fill.give_way();
            return Err(End::NotHere);
        }
        if let Some(opened) = follow_rooted(transfer, fill, flight, &request).await? {
            return Ok(opened);
        }
    }
    match core.blobs.look(&request.digest).await.map_err(|_| End::NotHere)? {
        Found::Sealed(reader) => Ok(whole(reader, request)),
        Found::Partial(reader) if reader.readable().0 > request.from => {
            let until = reader.readable().0;
            let range = ByteRange { start: request.from, end: until };
            let mut opened = whole(reader, request);
            opened.reader = opened.reader.range(range);
            opened.until = Some(until);
            Ok(opened)
        }
        Found::Partial(_) | Found::Absent => Err(End::NotHere),
    }
}

async fn follow(transfer: &Arc<Transfer>, request: WantRequest) -> Result<Opened, End> {
    let core = &transfer.core;
    let flight = core.fills.follow(&request.digest).ok_or(End::NotHere)?;
    let fill = core.fill_of(&request.digest).filter(|fill| fill.only.is_none()).ok_or(End::NotHere)?;
    let follow = core.attach(fill, &request).ok_or(End::NotHere)?;
    flowing(transfer, follow, flight, &request).await?.ok_or(End::NotHere)
}
