//! A simulated client. It pulls a blob from one node, which may die meanwhile, and verifies every byte.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_transfer::{Blob, BlobRequest, RemovalBarrier, Transfer, TransferError};
use flotilla_upstream::{Priority, SharedPriority};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{flaw::Flaw, node::Process, trace::Trace};

/// The blob that a client requests, with the bytes that it expects.
#[derive(Clone)]
pub struct PullRequest {
    pub digest: Digest,
    pub expected: Bytes,
    /// Whether the node knows the blob's length in advance.
    pub is_len_known: bool,
    pub origin: Option<Origin>,
    pub link_state: LinkState,
}

/// The reason why a repository may serve a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// The blob is linked to the repository.
    Linked,
    /// There is no link, so the repository's own upstream must first prove that it has the blob.
    Unproven,
}

/// A running or finished pull. Clones share the result.
#[derive(Clone)]
pub struct Pull {
    pub node: NodeId,
    pub digest: Digest,
    pub origin: Option<Origin>,
    pub link_state: LinkState,
    pub began_at: Instant,
    end: Arc<Mutex<Option<(Instant, PullResult)>>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PullResult {
    /// All bytes arrived and are correct. `stored` is whether the node served them from its disk instead of passing
    /// them through.
    Complete {
        stored: bool,
    },
    /// The response was complete, but its bytes are wrong.
    WrongBytes,
    /// The response broke off after this many bytes.
    Truncated(u64),
    /// The node says that there is no such blob.
    NotFound,
    Refused(String),
    /// The node's process died during the pull.
    Died,
}

/// Records `Died` as the pull's result if its task is dropped because the node was killed.
struct DiedOnDrop(Pull, Trace);

impl Drop for DiedOnDrop {
    fn drop(&mut self) {
        self.0.finish(PullResult::Died, &self.1);
    }
}

impl Pull {
    /// Starts a pull. It runs as one of the node's tasks, like a real connection, so it freezes and dies with the node.
    pub fn start(node: NodeId, process: &Process, request: PullRequest, flaw: Option<Flaw>, trace: Trace) -> Self {
        let (digest, origin, link_state) = (request.digest, request.origin.clone(), request.link_state);
        let pull = Self { node, digest, origin, link_state, began_at: Instant::now(), end: Arc::default() };
        let by = pull.origin.as_ref().map_or("nobody", |origin| origin.rule.as_str());
        trace.note(format_args!("pull of {digest:.14} from {node} by {by}, {link_state:?}"));
        let ending = DiedOnDrop(pull.clone(), trace.clone());
        let task_process = process.clone();
        process.tasks.spawn("client", async move {
            let end = run(&task_process, &request, flaw).await;
            ending.0.finish(end, &trace);
        });
        pull
    }

    pub fn end(&self) -> Option<(Instant, PullResult)> {
        self.end.lock().clone()
    }

    fn finish(&self, end: PullResult, trace: &Trace) {
        let mut slot = self.end.lock();
        if slot.is_none() {
            trace.note(format_args!("pull of {:.14} from {} ends: {end:?}", self.digest, self.node));
            *slot = Some((Instant::now(), end));
        }
    }
}

async fn run(process: &Process, request: &PullRequest, flaw: Option<Flaw>) -> PullResult {
    if flaw == Some(Flaw::AsksBeforeServing) && !process.consensus.pass().await {
        return PullResult::Refused("no quorum".into());
    }
    let len = request.is_len_known.then_some(ByteLen(request.expected.len() as u64));
    let wanted = BlobRequest {
        digest: request.digest,
        len,
        origin: request.origin.clone(),
        priority: Priority::Authenticated,
        is_for_agent: false,
    };
    let opened = match (request.link_state, &request.origin) {
        (LinkState::Unproven, Some(origin)) => open_with_proof(&process.transfer, &wanted, origin, flaw).await,
        _ => process.transfer.open(&wanted).await,
    };
    let mut verifier = BodyVerifier { expected: &request.expected, at: 0, is_correct: true };
    match opened {
        Ok(Blob::Local(mut reader)) => {
            while let Some(chunk) = reader.chunk().await {
                let Ok(chunk) = chunk else { return PullResult::Truncated(verifier.at as u64) };
                verifier.check_chunk(&chunk);
            }
            verifier.finish(true)
        }
        Ok(Blob::PassThrough { mut body, .. }) => {
            while let Some(chunk) = body.chunk().await {
                let Ok(chunk) = chunk else { return PullResult::Truncated(verifier.at as u64) };
                verifier.check_chunk(&chunk);
            }
            verifier.finish(false)
        }
        Err(TransferError::NotFound(_)) => PullResult::NotFound,
        Err(error) => PullResult::Refused(error.to_string()),
    }
}

/// Opens a blob that is not linked to the repository, in the same way as the `service` crate.
async fn open_with_proof(
    transfer: &Arc<Transfer>,
    wanted: &BlobRequest,
    origin: &Origin,
    flaw: Option<Flaw>,
) -> Result<Blob, TransferError> {
    let turn = SharedPriority::from(wanted.priority);
    if let Some(blob) = transfer.open_unproven(wanted, &turn, &(Arc::new(|_| ()) as _)).await? {
        return Ok(blob);
    }
    if flaw != Some(Flaw::SkipsProof) {
        if !transfer.is_trusted(origin, &wanted.digest) {
            return transfer.stream_from_origin(wanted, &(Arc::new(|_| ()) as _)).await;
        }
        transfer.prove(&wanted.digest, origin, turn).await?;
    }
    transfer.open(wanted).await
}

/// Compares the received chunks with the expected bytes.
struct BodyVerifier<'a> {
    expected: &'a Bytes,
    at: usize,
    is_correct: bool,
}

impl BodyVerifier<'_> {
    fn check_chunk(&mut self, chunk: &Bytes) {
        let end = self.at + chunk.len();
        self.is_correct &= self.expected.get(self.at..end).is_some_and(|link_state| link_state == &chunk[..]);
        self.at = end;
    }

    fn finish(self, stored: bool) -> PullResult {
        match self.at >= self.expected.len() {
            true if self.is_correct => PullResult::Complete { stored },
            true => PullResult::WrongBytes,
            false => PullResult::Truncated(self.at as u64),
        }
    }
}
