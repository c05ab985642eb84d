//! Encodes a *feed*: the blocks that a node sends to an agent. For each piece that has any of them, a feed has the list
//! of that piece's unit hashes, and then those blocks.
//!
//! A node whose own copy is a background copy passes on the region head's feed. Hurrying that copy instead would make
//! the head send the whole blob for an agent that wants only some stripes.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteRange;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_storage::{BlobReader, StorageError};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{Reader, piece_hashes::open_for_agents, resume::take_part};
use crate::{Blocks, Selection, Transfer, core::Core, fill::urgency::Urgency};

/// Asks a node for a feed. It answers `false` if it lacks the blob, or has it from a source that the requester's fill
/// does not accept.
pub(crate) struct ReadFeed;

impl Protocol for ReadFeed {
    const KIND: Kind = Kind(0x0217);
    const CLASS: Class = Class::Bulk;
    const DEADLINE: Duration = Duration::from_secs(2);
    const AFTER_SEEN: bool = false;
    type Request = (Digest, Option<Origin>, Selection, u64);
    type Response = bool;
}

impl Reader {
    /// Returns the feed of `selection` without the bytes before the offset `from`, or `None` if this node cannot store
    /// the blob. Cancel safe.
    pub async fn feed(self, selection: Selection, from: u64) -> Option<ByteStream> {
        let (stored, core) = (self.stored()?, self.fallback.core.clone());
        let (fill, mut relayed) = (self.follow.as_ref().map(|follow| follow.fill().clone()), None);
        if let Some(fill) = fill.filter(|fill| fill.urgency() == Urgency::Nobody)
            && let Some(head) = core.cluster.region_head(&fill.digest, &[])
        {
            let request = (fill.digest, fill.proof_origin.clone(), selection.clone(), from);
            relayed = core.cluster.peers.call::<ReadFeed>(head, &request).await.ok().filter(|answer| answer.head);
        }
        let mut body = relayed.map_or_else(|| encode(&core, stored, selection, from), |answer| answer.body);
        Some(ByteStream::new(stream::poll_fn(move |cx| {
            let _follower = &self;
            body.poll_chunk(cx)
        })))
    }
}

impl Serve<ReadFeed> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        (digest, proof_origin, selection, from): <ReadFeed as Protocol>::Request,
        _: ByteStream,
    ) -> Result<Answer<bool>, Fault> {
        Ok(match open_for_agents(&self.core, digest, proof_origin).await {
            Some(stored) => Answer { head: true, body: encode(&self.core, stored, selection, from) },
            None => Answer::head(false),
        })
    }
}

fn encode(core: &Core, stored: BlobReader, mut selection: Selection, from: u64) -> ByteStream {
    core.fill_of(stored.digest()).inspect(|fill| fill.raise_urgency(Urgency::Client));
    let (blocks, blocking, feeding) = (Blocks::of(stored.len()), core.host.blocking, core.feeds.add());
    selection.span.end = selection.span.end.min(blocks.count());
    let mut selected = selection.into_blocks().peekable();
    let pieces = std::iter::from_fn(move || {
        let (_feeding, piece) = (&feeding, blocks.piece(*selected.peek()?));
        let wanted = Vec::from_iter(std::iter::from_fn(|| selected.next_if(|block| blocks.piece(*block) == piece)));
        let mut reader = stored.reopen().range(piece.range);
        Some(async move {
            let content: Vec<Bytes> = stream::poll_fn(|cx| reader.poll_chunk(cx)).try_collect().await?;
            let (mut parts, content) = blocking.run(move || (vec![piece.hash_units(&content)], content)).await;
            for range in wanted.into_iter().map(|block| blocks.range(block)) {
                let (mut passed, mut rest) = (piece.range.start, ByteRange { start: range.start.max(from), ..range });
                parts.extend(content.iter().filter_map(|chunk| take_part(chunk.clone(), &mut passed, &mut rest)));
            }
            Ok::<_, StorageError>(stream::iter(parts).map(Ok::<_, StorageError>))
        })
    });
    // The next piece is read while this one is sent.
    ByteStream::new(stream::iter(pieces).buffered(2).try_flatten().map_err(|error| StreamError(Box::new(error))))
}
