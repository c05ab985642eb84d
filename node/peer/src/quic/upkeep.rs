//! A task that runs once a second. It checks every open connection, even an idle one, against the current node records
//! and the certificate's expiry, and updates the path metrics.
//!
//! A connection stays open when the authority that issued the peer's certificate is retired, because the peer's key is
//! still the recorded one. To expel a peer, its node record must change.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{MissedTickBehavior, interval};

use super::shared::{QuicShared, lock};
use crate::Class;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
    for link in &shared.links() {
        if let Some((connection, proof)) = link.open() {
            shared.recheck_admission(&connection, &proof);
        }
        let known = shared.context.get().and_then(|context| context.directory.lookup(link.node));
        if known.is_none_or(|known| known.gone.is_some()) && link.is_unused() {
            shared.drop_link(link);
        }
    }
    let incoming: Vec<_> = lock(&shared.incoming).values().cloned().collect();
    for incoming in incoming {
        shared.recheck_admission(&incoming.connection, &incoming.proof);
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
