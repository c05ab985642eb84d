//! Finds a neighbour that makes this node's download from another region needless. See `docs/protocols.md#neighbours`.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{ClusterHandle, have::Holder},
    fill::{Fill, source::Interruption},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The head start of the node that comes first on the ring. Without it, two downloads at the same offset would both
/// continue, because a node reports only the bytes that it has stored.
const HEAD_START: ByteLen = ByteLen::mib(4);

/// Resolves when a neighbour is ahead of `position`. Never resolves without a `position`.
pub(super) async fn overtaken(cluster: &ClusterHandle, fill: &Fill, position: Option<&AtomicU64>) -> Interruption {
    let Some(position) = position else { return std::future::pending().await };
    let (began, from) = (Instant::now(), position.load(Ordering::Relaxed));
    loop {
        sleep(CHECK_INTERVAL).await;
        let candidates = cluster.candidates(&fill.digest);
        let holders = cluster.holders_among(&candidates, &fill.digest).await;
        let offset = position.load(Ordering::Relaxed);
        let comes_first = |node: NodeId| candidates.iter().take_while(|it| **it != cluster.node).any(|it| *it == node);
        // A neighbour that copies from this node is level with it too, and the two would wait for each other.
        let is_copied = fill.copied_at.lock().is_some_and(|at| at.elapsed() < CHECK_INTERVAL);
        let is_ahead = |holder: &&Holder| match comes_first(holder.node) && !is_copied {
            true => holder.prefix_len().saturating_add(HEAD_START.0) > offset,
            false => holder.prefix_len() > offset.saturating_add(HEAD_START.0),
        };
        if let Some(holder) = holders.iter().filter(is_ahead).max_by_key(|holder| holder.prefix_len()) {
            let own_rate = offset.saturating_sub(from) / began.elapsed().as_secs().max(1);
            return Interruption::Overtaken { by: holder.node, own_rate };
        }
    }
}
