//! Sends a blob to another node, as the frames of a response to `Want` or `Relay`.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteRange;
use flotilla_peer::Answer;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream, StreamError, Throttle};
use flotilla_storage::{BlobReader, StorageError};
use tokio::{
    sync::watch,
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};

use super::{
    ShutdownGuard,
    failure_reason::FailureReason,
    frames,
    frames::{BlobHead, End},
    protocol::{WantMode, WantRequest},
    relay::{Place, children::Slot},
};
use crate::{
    fill::{Fill, FillLeaseStatus, FillStage, Follower},
    reader::feeding::Trickle,
};

/// The interval between keep-alive frames.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(100);

/// A blob that this node is sending to another node.
pub(super) struct OpenedBlob {
    pub reader: BlobReader,
    pub head: BlobHead,
    /// The fill whose bytes this response forwards, if the blob is not complete yet.
    pub follow: Option<Follower>,
    /// Set if the response must end when the forwarded fill loses its lease.
    pub lease_watch: Option<watch::Receiver<FillLeaseStatus>>,
    /// The offset at which the response stops, if that is before the end of the blob.
    pub until: Option<u64>,
    /// The rate limit, if the requester asked for one.
    pub throttle: Option<Throttle>,
    /// Set for a background copy.
    pub trickle: Option<Trickle>,
    pub origins: Vec<Origin>,
    /// The requester's place in the blob's rollout, if it has asked for one. If it gets no `slot` with it, the response
    /// redirects it to its best parent instead of sending the blob.
    pub place: Option<Place>,
    /// Set if the requester is a child of this node.
    pub slot: Option<Slot>,
}

/// Returns a response that sends keep-alives until `opening` has opened the blob, and then the blob.
pub(super) fn respond(
    opening: BoxFuture<'static, Result<OpenedBlob, End>>,
    shutdown_guard: Option<ShutdownGuard>,
) -> Answer<()> {
    let mut keep_alives = interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
    keep_alives.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (state, ready) = (ResponseState::Opening(opening), VecDeque::new());
    let response = Response { state, ready, keep_alives, slot: None, _shutdown_guard: shutdown_guard };
    Answer { head: (), body: ByteStream::new(futures_util::stream::unfold(response, Response::next)) }
}

struct Response {
    state: ResponseState,
    ready: VecDeque<Bytes>,
    keep_alives: Interval,
    slot: Option<Slot>,
    _shutdown_guard: Option<ShutdownGuard>,
}

enum ResponseState {
    Opening(BoxFuture<'static, Result<OpenedBlob, End>>),
    Open(Box<OpenedBlob>),
    /// The blob can no longer be read, and the response waits for the reason.
    Failing(BoxFuture<'static, End>),
    /// The last frame has been handed to the transport, which may still have megabytes to send. The response stays open
    /// until the requester drops it. So a child keeps its slot, and the transport discards the bytes if the requester
    /// leaves early, which it would not do for a finished stream.
    Lingering,
    Ended,
}

/// The error that resets the stream of a dismissed child. An end frame would first have to wait for the many megabytes
/// that the transport may have buffered.
#[derive(Debug, thiserror::Error)]
#[error("another node has taken the requester's place")]
struct Dismissed;

impl Response {
    async fn next(mut self) -> Option<(Result<Bytes, StreamError>, Self)> {
        loop {
            if let Some(bytes) = self.ready.pop_front() {
                self.keep_alives.reset();
                return Some((Ok(bytes), self));
            }
            match &mut self.state {
                ResponseState::Ended => return None,
                ResponseState::Lingering => tokio::select! {
                    biased;
                    () = dismissed(&mut self.slot) => break,
                    _ = self.keep_alives.tick() => self.ready.push_back(frames::wait()),
                },
                ResponseState::Opening(opening) => tokio::select! {
                    biased;
                    opened = opening => match opened {
                        Ok(opened) => self.begin(opened),
                        Err(end) => self.end(&end),
                    },
                    _ = self.keep_alives.tick() => self.ready.push_back(frames::wait()),
                },
                ResponseState::Failing(reason) => tokio::select! {
                    biased;
                    end = reason => self.end(&end),
                    _ = self.keep_alives.tick() => self.ready.push_back(frames::wait()),
                },
                ResponseState::Open(opened) => tokio::select! {
                    biased;
                    () = dismissed(&mut self.slot) => break,
                    chunk = next_chunk(&mut opened.reader, opened.throttle.as_ref(), &mut opened.trickle) => match chunk {
                        Some(Ok(bytes)) => frames::data(bytes, &mut self.ready),
                        Some(Err(_)) => self.state = ResponseState::Failing(opened.end_after_error()),
                        None => {
                            let end = opened.end_after_success();
                            self.end(&end);
                        }
                    },
                    () = lease_lost(&mut opened.lease_watch) => self.end(&End::Incomplete),
                    _ = self.keep_alives.tick() => self.ready.push_back(frames::wait()),
                },
            }
        }
        (self.state, self.slot) = (ResponseState::Ended, None);
        Some((Err(StreamError(Box::new(Dismissed))), self))
    }

    fn begin(&mut self, mut opened: OpenedBlob) {
        self.slot = opened.slot.take();
        self.ready.extend(opened.place.as_ref().map(frames::place));
        let parent = opened.place.as_ref().and_then(|place| place.parents.first());
        if let Some(parent) = parent.filter(|_| self.slot.is_none()) {
            self.ready.push_back(frames::head(&opened.head));
            return self.end(&End::Redirect(*parent));
        }
        // Only a complete blob has piece hashes. The requester verifies a growing one by its digest at the end.
        self.ready.extend(opened.reader.pieces().and_then(frames::pieces));
        self.ready.push_back(frames::head(&opened.head));
        self.state = ResponseState::Open(Box::new(opened));
    }

    fn end(&mut self, end: &End) {
        self.ready.push_back(frames::end(end));
        let has_data = matches!(self.state, ResponseState::Open(_) | ResponseState::Failing(_));
        self.state = if has_data { ResponseState::Lingering } else { ResponseState::Ended };
    }
}

impl OpenedBlob {
    /// Prepares to send the blob from the offset that `request` names.
    pub(super) fn new(reader: BlobReader, request: WantRequest) -> Self {
        let range = ByteRange { start: request.from, end: reader.len().0 };
        let head = BlobHead { len: reader.len(), complete: reader.root().is_some(), confirmed_origins: Vec::new() };
        let throttle = match request.mode {
            WantMode::CopySlowly { bytes_per_second } => Some(Throttle::new(bytes_per_second)),
            _ => None,
        };
        let (reader, origins) = (reader.range(range), request.origins);
        Self {
            reader,
            head,
            follow: None,
            lease_watch: None,
            until: None,
            throttle,
            trickle: None,
            origins,
            place: None,
            slot: None,
        }
    }

    /// Returns the end frame for a response whose bytes have all been read.
    fn end_after_success(&self) -> End {
        match (self.until, self.reader.root()) {
            (Some(_), _) => End::Incomplete,
            // `root`, the blob's BLAKE3 hash, may not be known yet. Send zeros in that case, since receivers ignore the
            // field.
            (None, root) => End::Complete { root: root.unwrap_or_default() },
        }
    }

    /// Returns the end frame for a response whose blob has failed. It names the upstreams' failures if there are any,
    /// because otherwise the requester turns to another node, which asks those upstreams again.
    fn end_after_error(&self) -> BoxFuture<'static, End> {
        let (fill, origins) = (self.follow.as_ref().map(|follow| follow.fill().clone()), self.origins.clone());
        Box::pin(async move {
            let Some(fill) = fill else { return End::Declined };
            fill.wait_for_outcome().await;
            failures(&fill, &origins).map_or(End::Declined, End::Failed)
        })
    }
}

/// Waits until the child that holds `slot` is dismissed, or forever if there is no slot. Cancel safe.
async fn dismissed(slot: &mut Option<Slot>) {
    match slot {
        Some(slot) => slot.dismissed().await,
        None => std::future::pending().await,
    }
}

/// Waits for the rate limit, and then returns the next chunk. Cancel safe, so the caller can interrupt the wait to send
/// a keep-alive message.
async fn next_chunk(
    reader: &mut BlobReader,
    throttle: Option<&Throttle>,
    trickle: &mut Option<Trickle>,
) -> Option<Result<Bytes, StorageError>> {
    if let Some(throttle) = throttle {
        throttle.wait_until_free().await;
    }
    if let Some(trickle) = trickle {
        trickle.wait().await;
    }
    let chunk = reader.chunk().await;
    if let Some(Ok(bytes)) = &chunk {
        throttle.inspect(|throttle| throttle.spend(bytes.len() as u64));
        trickle.iter_mut().for_each(|trickle| trickle.record(bytes.len()));
    }
    chunk
}

/// Waits until the fill loses its lease. Cancel safe.
///
/// The caller must then stop forwarding it. The fill may now copy from the requester, and the two would wait for each
/// other forever.
async fn lease_lost(leased: &mut Option<watch::Receiver<FillLeaseStatus>>) {
    if let Some(lease_status) = leased
        && lease_status.wait_for(|lease_status| *lease_status != FillLeaseStatus::Holder).await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

/// Returns why each of `origins` failed, or `None` unless the fill has given up and all of them have failed.
pub(super) fn failures(fill: &Fill, origins: &[Origin]) -> Option<Vec<(Origin, FailureReason)>> {
    if !matches!(*fill.stage().borrow(), FillStage::Failed(None)) {
        return None;
    }
    let reason = |origin: &Origin| Some((origin.clone(), FailureReason::from_error(&fill.failure_for(Some(origin))?)));
    origins.iter().map(reason).collect()
}
