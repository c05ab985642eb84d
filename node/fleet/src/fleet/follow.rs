//! Sends a growing blob's piece hashes in one response. Like a download, that needs no further request or token.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_runtime::ByteStream;
use flotilla_storage::PIECE_BYTES;
use flotilla_transfer::Reader;
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{MAX_WAIT, Reply};
use crate::{Key, messages::MAX_HASHES};

/// The longest pause between two batches. It shows the agent, and any proxy, that the node is alive.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The pause after a batch, for each earlier follower. A large crowd then gets larger batches instead of more packets.
const PAUSE_PER_FOLLOWER: Duration = Duration::from_micros(40);
/// The same for each known piece, because every batch copies the list of them.
const PAUSE_PER_PIECE: Duration = Duration::from_micros(2);

/// Answers [`Ask::Follow`](crate::Ask::Follow). The stream ends early if the blob fails or starts over.
pub(super) async fn hashes(reader: Reader, from: usize, earlier: Key, follower: Arc<()>) -> Reply {
    let known = timeout(MAX_WAIT, reader.piece_hashes(from)).await.unwrap_or_default();
    if known.get(..from).is_none_or(|known| Key::of_all(known) != earlier) {
        return Reply::Empty;
    }
    let pieces = reader.len().0.div_ceil(PIECE_BYTES) as usize;
    let pause = PAUSE_PER_FOLLOWER * Arc::strong_count(&follower) as u32;
    let batches = stream::unfold((from, earlier, Duration::ZERO), move |(from, earlier, wait)| {
        let (_follower, next) = (&follower, (from < pieces).then(|| reader.piece_hashes(from + 1)));
        async move {
            let next = next?;
            sleep(wait).await;
            let Ok(all) = timeout(HEARTBEAT, next).await else { return Some((batch(&[]), (from, earlier, wait))) };
            let end = all.len().min(from + MAX_HASHES);
            let wait = if end < all.len() { Duration::ZERO } else { pause + PAUSE_PER_PIECE * end as u32 };
            (end > from && Key::of_all(&all[..from]) == earlier)
                .then(|| (batch(&all[from..end]), (end, Key::of_all(&all[..end]), wait)))
        }
    });
    Reply::Stream(ByteStream::new(stream::iter([batch(&[])]).chain(batches).map(Ok)))
}

fn batch(hashes: &[[u8; 32]]) -> Bytes {
    [&(hashes.len() as u16).to_be_bytes(), hashes.as_flattened()].concat().into()
}
