//! Handles linked blobs that no node can currently deliver.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::{
    NodeState,
    cache_rule::{Origin, Target},
};
use flotilla_state::ClusterNode;
use tokio::time::{Instant, sleep};

use super::Servable;
use crate::settings::rules::content::allows_push;

/// How long missing nodes are expected to come back after a disaster recovery.
///
/// In a recovery, one surviving node takes over the cluster. The other nodes of its region must then restart and rejoin
/// under new ids, which usually takes about ten seconds.
const REJOIN_WITHIN: Duration = Duration::from_secs(60);
/// Maximum time that a pull waits for nodes to rejoin after a disaster recovery. It must stay below 30 s, after which
/// containerd stops waiting for response headers.
const MAX_WAIT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Servable {
    /// Returns whether a blob is lost for good: it had to be kept permanently, but no node has a copy.
    ///
    /// Every client is told that such a blob is missing, in case it is about to push without being recognised.
    ///
    /// Returns `false` for a repository that only caches an upstream, because the upstream can send the blob again.
    pub(crate) async fn is_unrecoverable(&self, target: &Target, digest: &Digest) -> Result<bool, StoreError> {
        let takes_pushes = |origin: &Origin| allows_push(&self.view.load(), &origin.rule);
        if !self.is_durable(digest)? || !target.origin.as_ref().map_or(Ok(true), takes_pushes)? {
            return Ok(false);
        }
        Ok(Box::pin(self.transfer.is_missing_everywhere(digest)).await && !self.expects_nodes_back()?)
    }

    /// Returns whether all layers of `manifest` are lost, and no lost node could bring them back.
    pub(crate) async fn has_lost_all_layers(&self, target: &Target, manifest: &Manifest) -> Result<bool, StoreError> {
        let layers = manifest.blobs.get(1..).unwrap_or_default();
        if layers.is_empty() || self.view.load().cluster.missing().next().is_some() {
            return Ok(false);
        }
        for layer in layers {
            if !self.is_unrecoverable(target, &layer.digest).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Waits for a node that has the blob to rejoin the cluster, and returns whether the blob became available.
    ///
    /// This only makes sense soon after a disaster recovery, while nodes of the surviving region are still rejoining.
    /// At any other time, returns `false` at once.
    pub(crate) async fn wait_for_holder(&self, digest: &Digest) -> Result<bool, StoreError> {
        let is_back = || async {
            let surveyed = self.transfer.survey_all_nodes(&[*digest]).await;
            let is_elsewhere = surveyed.iter().any(|found| !found.holders.is_empty());
            Ok(is_elsewhere || self.transfer.holds(digest).await.unwrap_or(false))
        };
        self.wait_for_rejoin(is_back).await
    }

    /// Like [`Self::wait_for_holder`], for all blobs of an image.
    pub(crate) async fn wait_for_holders(&self, repository: &Name, image: &Digest) -> Result<bool, StoreError> {
        self.wait_for_rejoin(|| self.is_readable(repository, image)).await
    }

    async fn wait_for_rejoin<F>(&self, is_back: impl Fn() -> F) -> Result<bool, StoreError>
    where
        F: Future<Output = Result<bool, StoreError>>,
    {
        let deadline = Instant::now() + MAX_WAIT;
        let mut is_expected = self.expects_nodes_back()?;
        while is_expected && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            is_expected = self.expects_nodes_back()?;
            if is_back().await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn expects_nodes_back(&self) -> Result<bool, StoreError> {
        let (view, health) = (self.view.load(), self.health.load());
        let is_recent = |at| self.clock.now().since(at) < REJOIN_WITHIN;
        let promotion = view.tables().promotion()?.filter(|promotion| is_recent(promotion.at));
        let Some(promoted) = promotion.and_then(|promotion| view.cluster.get(promotion.node)) else { return Ok(false) };
        let is_back = |former: &ClusterNode| {
            let now = view.cluster.by_name(&former.record.name);
            now.is_some_and(|now| now.record.state != NodeState::Joining && !health.is_suspect(now.id()))
        };
        let mut known = view.cluster.nodes.values().filter(|node| node.record.state != NodeState::Removed);
        Ok(known.any(|node| node.record.region == promoted.record.region && !is_back(node)))
    }
}
