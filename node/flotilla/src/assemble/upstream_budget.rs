//! Shares upstream limits across the cluster. Each upstream's concurrency limit is divided among the live nodes, and
//! when an upstream tells one node to back off, all nodes do. The code is here because it needs both `peer` and
//! `upstream`, which cannot import each other.

use std::time::Duration;

use flotilla_base::{NodeId, UpstreamPause};
use flotilla_peer::{Health, MAX_PAUSES};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use flotilla_upstream::Upstreams;

/// Spawns a task that lets the nodes share the upstreams' limits. Whenever the nodes' health changes, it tells
/// `upstreams` how many nodes are alive, and which pauses an upstream has demanded of them. The task ends when this
/// node shuts down.
pub(crate) fn share(
    host: &Host,
    node: NodeId,
    upstreams: Upstreams,
    mut health: Published<Health>,
    view: Published<View>,
) {
    let (clock, drain) = (host.clock.clone(), host.tasks.drain());
    host.tasks.spawn("upstream budget", async move {
        loop {
            let now = health.load();
            for (_, peer) in now.iter().filter(|(_, peer)| !peer.suspect) {
                let age = clock.now().since(peer.last_heard);
                upstreams.add_peer_pauses(
                    peer.sample.pauses.iter().take(MAX_PAUSES).filter_map(|pause| remaining_after(*pause, age)),
                );
            }
            let nodes = view.load();
            let is_live = |other: NodeId| other == node || !now.is_suspect(other);
            upstreams.share_among(nodes.cluster.map.nodes().iter().filter(|other| is_live(other.id)).count().max(1));
            tokio::select! {
                () = drain.begun() => return,
                changed = health.changed() => if changed.is_none() { return },
            }
        }
    });
}

/// Shortens `pause` by `age`. Returns `None` if it has expired.
fn remaining_after(pause: UpstreamPause, age: Duration) -> Option<UpstreamPause> {
    let left_ms = pause.left_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    (left_ms > 0).then_some(UpstreamPause { left_ms, ..pause })
}
