//! A task that checks every open connection once a second, even an idle one. The peer's key must still be the one
//! recorded for that node in the replicated state. Its certificate must not have expired. The task also closes unused
//! and stalled connections, and updates the metrics of the network paths.
//!
//! The certificate's issuer is not checked again, so retiring a certificate authority closes no connections. To expel a
//! peer, change its record in the state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quinn::Connection;
use tokio::time::{MissedTickBehavior, interval};

use super::{config::IDLE_TIMEOUT, serve::CLOSE_REDIAL, shared::QuicShared};
use crate::{Class, detector::FULL_MESH_MAX_NODES};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an outgoing connection may carry no exchange before it is closed. Without this limit, every pair of nodes
/// that ever exchanged a blob would send keep-alive packets forever. The limit does not apply in a small cluster, where
/// these packets are few and an open connection saves two round trips on the next request.
const MAX_UNUSED_TIME: Duration = Duration::from_secs(60);

pub(super) async fn run(shared: Arc<QuicShared>) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut lost = BTreeMap::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = shared.closing.cancelled() => return,
        }
        recheck(&shared);
        lost = publish_paths(&shared, &lost);
    }
}

fn recheck(shared: &QuicShared) {
    let nodes = shared.context.get().map_or(0, |context| context.view.load().cluster.present().count());
    for link in &shared.links() {
        if nodes > FULL_MESH_MAX_NODES || link.class == Class::ByKey {
            link.close_if_unused_for(MAX_UNUSED_TIME);
        }
        if let Some((connection, proof)) = link.open() {
            shared.recheck_admission(&connection, &proof);
            close_if_stalled(&connection);
        }
        let known = shared.context.get().and_then(|context| context.directory.lookup(link.node));
        if known.is_none_or(|known| known.gone.is_some()) && link.is_unused() {
            shared.drop_link(link);
        }
    }
    let incoming: Vec<_> = shared.incoming.lock().values().cloned().collect();
    for incoming in incoming {
        shared.recheck_admission(&incoming.connection, &incoming.proof);
        close_if_stalled(&incoming.connection);
    }
}

/// Closes a connection that has measured a pause of both machines as its round trip. It would send a few packets per
/// such round trip, too few to correct the estimate, while the peer's keep-alive packets would hold it open.
fn close_if_stalled(connection: &Connection) {
    let round_trip = connection.rtt();
    if round_trip > IDLE_TIMEOUT {
        tracing::info!(address = %connection.remote_address(), ?round_trip, "replacing a connection after a pause");
        connection.close(CLOSE_REDIAL, b"the round trip is too long");
    }
}

type LostPacketCounts = BTreeMap<(flotilla_base::NodeId, Class, usize), u64>;

fn publish_paths(shared: &QuicShared, before: &LostPacketCounts) -> LostPacketCounts {
    let mut now = LostPacketCounts::new();
    for link in shared.links() {
        if let Some((connection, _)) = link.open() {
            let key = (link.node, link.class, connection.stable_id());
            let lost = before.get(&key).copied().unwrap_or(0);
            let path = connection.stats().path;
            now.insert(key, shared.metrics.observe_path(link.node, link.class, &path, lost));
        }
    }
    now
}
