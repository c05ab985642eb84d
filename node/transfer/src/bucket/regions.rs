//! Takes the uploads, the reads and the sweep from a region that keeps failing while another has access. It remains a
//! user of the bucket, because its disks could not hold all blobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_state::View;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{Transfer, core::Core};

/// The time between two questions to the other regions. It outlasts their next probe after an outage.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

impl Transfer {
    /// Passes over the regions that have lacked access twice in a row. Runs until it is dropped.
    pub async fn watch_bucket_regions(&self) {
        let mut failed_before = BTreeSet::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let failing = self.regions_without_bucket_access().await;
            *self.core.bucket.passed_over.lock() = &failing & &failed_before;
            failed_before = failing;
        }
    }

    /// Returns the regions that cannot use the bucket, if another one can. One node speaks for each, because a node
    /// that fails alone leaves the bucket to its neighbours.
    async fn regions_without_bucket_access(&self) -> BTreeSet<String> {
        let (cluster, view) = (&self.core.cluster, self.core.cluster.view.load());
        let users = self.core.bucket_users(&view, &Digest::Sha256([0; 32])).into_iter().rev();
        let others = users.filter(|node| !cluster.is_in_region(*node));
        let speakers: BTreeMap<_, _> =
            others.filter_map(|node| Some((view.cluster.get(node)?.record.region.clone(), node))).collect();
        let own = (cluster.region(&view.cluster.map).to_owned(), self.bucket_standing());
        drop(view);
        let answers = join_all(speakers.values().map(|node| self.probe_report_of(*node))).await;
        let known = speakers.into_keys().zip(answers).filter_map(|(region, answer)| Some((region, answer?.standing)));
        let (working, failing): (Vec<_>, Vec<_>) = known.chain([own]).partition(|(_, standing)| standing.has_access());
        failing.into_iter().filter(|_| !working.is_empty()).map(|(region, _)| region).collect()
    }
}

impl Core {
    pub(super) fn is_passed_over(&self, view: &View, node: NodeId) -> bool {
        view.cluster.get(node).is_some_and(|known| self.bucket.passed_over.lock().contains(&known.record.region))
    }
}
