//! Shares upstream limits across the cluster:
//! - Each upstream's limit on concurrent requests is divided among the live nodes.
//! - When an upstream tells one node to back off, all nodes do.
//!
//! The code is here because it needs both the `peer` and `upstream` crates, which cannot import each other.

use std::time::Duration;

use flotilla_base::{NodeId, UpstreamPause};
use flotilla_peer::{Health, MAX_PAUSES};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use flotilla_upstream::Upstreams;

/// Spawns a task that shares each upstream's limits among the nodes, so that the cluster as a whole stays within them.
/// The task runs until this node shuts down.
///
/// Whenever the other nodes report their health, the task tells `upstreams` two things:
/// - How many nodes are alive, so that this node uses only its share of each limit.
/// - Which upstreams have told another node to back off, so that this node backs off too.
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
