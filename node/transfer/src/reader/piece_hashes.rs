//! Gets a growing blob's piece hashes for agents. They come from the region head if that is ahead, so that a node whose
//! own copy is slow does not hold back agents that get the bytes elsewhere.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteRange;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream};
use flotilla_storage::{BlobLookup, BlobReader, PIECE_BYTES};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Reader;
use crate::{
    Transfer,
    core::Core,
    fill::{Fill, urgency::Urgency},
};

type Hash = [u8; 32];

/// How long the head waits for its next piece before it answers.
const HEAD_WAIT: Duration = Duration::from_secs(2);
/// The pause after a request that brought nothing.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of hashes in one response.
const MAX_HASHES: usize = 4_096;

/// Asks a node for the piece hashes from one piece on. It answers `None` if it lacks the blob, or has it from a source
/// that the requester's fill does not accept.
pub(crate) struct ReadPieceHashes;

impl Protocol for ReadPieceHashes {
    const KIND: Kind = Kind(0x0211);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(4);
    const AFTER_SEEN: bool = false;
    type Request = HashRequest;
    type Response = Option<MoreHashes>;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HashRequest {
    digest: Digest,
    proof_origin: Option<Origin>,
    from: usize,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MoreHashes {
    /// The hash of all earlier hashes. It reveals a download that has started over.
    earlier: Hash,
    later: Vec<Hash>,
}

/// The piece hashes that one fill has received from the region head.
#[derive(Default)]
pub(crate) struct HeadHashes {
    known: Mutex<Vec<Hash>>,
    /// Lets one request run at a time, however many agents wait.
    asking: tokio::sync::Mutex<()>,
}

fn hash_of_all(hashes: &[Hash]) -> Hash {
    blake3::hash(hashes.as_flattened()).into()
}

/// Waits until `reader` has `count` pieces, or has failed.
async fn wait_for_pieces(reader: BlobReader, count: usize) {
    let end = reader.len().0.min((count as u64).saturating_mul(PIECE_BYTES));
    reader.range(ByteRange { start: end.saturating_sub(1), end }).chunk().await;
}

impl Reader {
    /// Returns the hashes of the blob's first pieces, once there are `count` of them. It returns fewer if the blob
    /// fails. The last piece's hash is included only after the digest has matched. Cancel safe.
    pub fn piece_hashes(&self, count: usize) -> BoxFuture<'static, Vec<Hash>> {
        let (reader, core) = (self.stored(), self.fallback.core.clone());
        let fill = self.follow.as_ref().map(|follow| follow.fill().clone());
        Box::pin(async move {
            let Some(reader) = reader else { return Vec::new() };
            let from_head = async {
                let fill = fill.as_deref()?;
                let known = ask_head(&core, fill, count).await;
                if known.is_none() {
                    fill.raise_urgency(Urgency::Client);
                }
                known
            };
            tokio::select! {
                biased;
                () = wait_for_pieces(reader.reopen(), count) => {}
                Some(()) = from_head => {}
            }
            let own = reader.readable_pieces();
            let known = fill.as_ref().map(|fill| fill.head_hashes.known.lock());
            known.filter(|known| known.len() > own.len() && known.starts_with(&own)).map_or(own, |known| known.clone())
        })
    }
}

/// Asks the region head until `count` hashes are known. Returns `None` if there is no head that could be asked.
async fn ask_head(core: &Core, fill: &Fill, count: usize) -> Option<()> {
    let HeadHashes { known, asking } = &fill.head_hashes;
    while known.lock().len() < count {
        let _turn = asking.lock().await;
        let from = known.lock().len();
        if from >= count {
            break;
        }
        let request = HashRequest { digest: fill.digest, proof_origin: fill.proof_origin.clone(), from };
        let head = core.cluster.region_head(&fill.digest, &[])?;
        let more = core.cluster.peers.call::<ReadPieceHashes>(head, &request).await.ok()?.head?;
        if more.earlier != hash_of_all(&known.lock()) {
            known.lock().clear();
        } else if !more.later.is_empty() {
            known.lock().extend(more.later);
            continue;
        }
        sleep(RETRY_PAUSE).await;
    }
    Some(())
}

impl Serve<ReadPieceHashes> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        HashRequest { digest, proof_origin, from }: HashRequest,
        _: ByteStream,
    ) -> Result<Answer<Option<MoreHashes>>, Fault> {
        let Some(reader) = open_for_agents(&self.core, digest, proof_origin).await else {
            return Ok(Answer::head(None));
        };
        let _ = timeout(HEAD_WAIT, wait_for_pieces(reader.reopen(), from.saturating_add(1))).await;
        let all = reader.readable_pieces();
        let (earlier, later) = all.split_at(from.min(all.len()));
        let later = later.iter().take(MAX_HASHES).copied().collect();
        Ok(Answer::head(Some(MoreHashes { earlier: hash_of_all(earlier), later })))
    }
}

/// Opens this node's copy, unless it has a source that a fill with `proof_origin` does not accept.
pub(super) async fn open_for_agents(core: &Core, digest: Digest, proof_origin: Option<Origin>) -> Option<BlobReader> {
    let fill = core.fill_of(&digest).filter(|fill| fill.proof_origin == proof_origin);
    let was_delivered = |origin| core.delivered.get(&(digest, origin)).is_some();
    match core.blobs.peek(&digest).await {
        Ok(BlobLookup::Complete(reader)) if proof_origin.is_none_or(was_delivered) => Some(reader),
        // If the fill has ended, the partial blob belongs to a later one, whose source is unknown.
        Ok(BlobLookup::Partial(reader)) if fill.is_some_and(|fill| fill.is_streaming()) => Some(reader),
        _ => None,
    }
}
