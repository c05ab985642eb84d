//! Finds out whether a node that has just caught up lacks a blob's second copy. Its disk may have been rolled back in a
//! way that no other node could notice, so the node judges by the copies alone.

use std::collections::BTreeSet;

use flotilla_base::{LogIndex, NodeId, causes};
use flotilla_oci::Digest;
use flotilla_peer::Health;
use flotilla_state::Placement;

use super::{
    copy_check::{answering, are_neighbours},
    walk::PAGE_SIZE,
};
use crate::{Replicas, run_error::RunError};

impl Replicas {
    /// Returns whether the entries after `since` have brought a durable blob that this node lacks, although it took the
    /// push, or although a neighbour has the only copy within reach. Cancel safe.
    pub async fn lacks_second_copy(&self, since: LogIndex, health: &Health) -> bool {
        self.check_changed_blobs(since, health).await.unwrap_or_else(|error| {
            tracing::warn!(error = causes(&error), "failed to check the blobs that this node has missed");
            true
        })
    }

    async fn check_changed_blobs(&self, since: LogIndex, health: &Health) -> Result<bool, RunError> {
        let view = self.view.load();
        let (changed, mut nodes) = (view.recent_blobs.after(since), answering(&view.cluster, health));
        drop(view);
        if let Some(changed) = changed {
            let changed = Vec::from_iter(BTreeSet::from_iter(changed));
            return self.lacks_second_copy_among(&changed, &mut nodes).await;
        }
        // The view has forgotten which blobs were changed, so all are checked.
        let mut after = None;
        loop {
            let page = self.view.load().tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let page = Vec::from_iter(page.into_iter().map(|(digest, _)| digest));
            let Some(last) = page.last() else { return Ok(false) };
            if self.lacks_second_copy_among(&page, &mut nodes).await? {
                return Ok(true);
            }
            after = Some(*last);
            tokio::task::yield_now().await;
        }
    }

    /// Judges `digests`, and removes those of `nodes` that do not answer.
    async fn lacks_second_copy_among(
        &self,
        digests: &[Digest],
        nodes: &mut BTreeSet<NodeId>,
    ) -> Result<bool, RunError> {
        let cluster = self.view.load().cluster.clone();
        let mut lacked = Vec::new();
        for digest in digests {
            let Some(record) = self.view.load().tables().blob(digest)? else { continue };
            let Some((blob, is_owner)) = self.describe(&cluster.map, *digest, &record) else { continue };
            let took_push = matches!(&record.placement, Placement::Copies(copies) if copies.contains(&self.node));
            let must_keep = took_push || is_owner && blob.is_durable;
            if must_keep && !blob.has_object && !self.transfer.holds(digest).await? {
                if took_push {
                    return Ok(true);
                }
                lacked.push((*digest, Some(blob.len)));
            }
        }
        // The neighbours are asked first, so that another region's outage rarely delays a start.
        let is_near = |node: &NodeId| are_neighbours(&cluster, self.node, *node);
        let (mut near, mut far): (BTreeSet<_>, BTreeSet<_>) = nodes.iter().copied().partition(is_near);
        let holders = self.transfer.census(&mut near, &lacked).await;
        let single: Vec<_> =
            lacked.into_iter().zip(holders).filter(|(_, holders)| holders.len() == 1).map(|it| it.0).collect();
        let elsewhere = self.transfer.census(&mut far, &single).await;
        nodes.retain(|node| near.contains(node) || far.contains(node));
        Ok(elsewhere.iter().any(Vec::is_empty))
    }
}
