//! Ends a guest's wait for another region. See the `cluster::relay` module.
//!
//! The lease orders the regions: the holder's comes first, and the others follow in the order of their guests. Once the
//! lease has moved, the former holder's region may wait for the guest's, so the guest must stop waiting for it.
//!
//! Ranks across regions would exclude that cycle, but a whole region would need new ranks whenever its head got one. A
//! complete copy has no lease, and therefore no guests.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use tokio::time::sleep;

use crate::cluster::ClusterHandle;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of checks in a row that may find no new bytes. Without a majority, two regions can each have a lease
/// holder, so a guest does not rely on its host's word for long.
const MAX_IDLE_CHECKS: u32 = 5;

/// Resolves when `position` stands still, and either `host` has lost the lease or the wait has become too long. Never
/// resolves without a `host`.
pub(super) async fn stalled(cluster: &ClusterHandle, digest: &Digest, host: Option<NodeId>, position: &AtomicU64) {
    let Some(host) = host else { return std::future::pending().await };
    let mut idle_checks = 0;
    loop {
        let before = position.load(Ordering::Relaxed);
        sleep(CHECK_INTERVAL).await;
        idle_checks = if position.load(Ordering::Relaxed) == before { idle_checks + 1 } else { 0 };
        if idle_checks >= MAX_IDLE_CHECKS || (idle_checks > 0 && !cluster.has_blob_or_lease(host, digest).await) {
            return;
        }
    }
}
