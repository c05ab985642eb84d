//! Collects what the nodes know about the bucket. Any node can count its blobs, but each has its own failures.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::{NodeId, count};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::NodeState;
use flotilla_runtime::ByteStream;
use flotilla_transfer::{BucketReport, BucketStanding, HeldBack};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{NodeView, Reports};

#[derive(Clone, Debug)]
pub struct BucketOverview {
    /// This node's report, with the keep lists that the first working node found, and the newest sweep's result.
    pub report: BucketReport,
    /// The names of the nodes whose last request to the bucket failed, each with the reason.
    pub failures: Vec<(String, String)>,
    /// The nodes that talk to the bucket, have answered, and know of no failure.
    pub(super) working: Vec<NodeId>,
    /// The names of the nodes that are their region's only way to the bucket, although they have neighbours.
    sole_users: Vec<String>,
}

/// The parts of a [`BucketReport`] that differ between nodes.
#[derive(Serialize, Deserialize)]
pub(super) struct BucketNotes {
    error: Option<String>,
    other_clusters: Vec<String>,
}

/// Asks another node for its notes. A release without buckets refuses it, and counts as silent.
pub(super) struct GetBucketNotes;

impl Protocol for GetBucketNotes {
    const KIND: Kind = Kind(0x0335);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Option<BucketNotes>;
}

impl Serve<GetBucketNotes> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Option<BucketNotes>>, Fault> {
        Ok(Answer::head(self.own_bucket_notes().await))
    }
}

/// Asks another node for the result of its last sweep.
pub(super) struct GetHeldBack;

impl Protocol for GetHeldBack {
    const KIND: Kind = Kind(0x0336);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Option<HeldBack>;
}

impl Serve<GetHeldBack> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Option<HeldBack>>, Fault> {
        Ok(Answer::head(self.transfer.bucket_report().and_then(|report| report.held)))
    }
}

impl Reports {
    /// Returns the overview of the bucket, if the cluster has one. Asks the other nodes, which takes at most a second.
    pub(super) async fn bucket(&self) -> Option<BucketOverview> {
        let report = self.transfer.bucket_report()?;
        let ask = async |node: NodeView| {
            let (notes, held) = match node.record.id {
                id if id == self.node => (self.own_bucket_notes().await, None),
                _ if node.suspect => return None,
                id => {
                    let (notes, held) = tokio::join!(
                        self.peers.call::<GetBucketNotes>(id, &()),
                        self.peers.call::<GetHeldBack>(id, &())
                    );
                    (notes.ok()?.head, held.ok().and_then(|answer| answer.head))
                }
            };
            Some((node.record, notes?, held))
        };
        let view = self.view.load();
        let answers = join_all(self.nodes.all().into_iter().filter(|node| !node.record.state.is_gone()).map(ask)).await;
        let mut overview = BucketOverview { report, failures: Vec::new(), working: Vec::new(), sole_users: Vec::new() };
        let mut regions_without_url = BTreeSet::new();
        for (node, notes, held) in answers.into_iter().flatten() {
            overview.report.held = overview.report.held.take().into_iter().chain(held).max_by_key(|held| held.swept_at);
            if let Some(error) = notes.error {
                overview.failures.push((node.name, error));
            } else if view.talks_to_bucket(node.id) {
                if overview.working.is_empty() {
                    overview.report.other_clusters = notes.other_clusters;
                }
                overview.working.push(node.id);
            } else if node.state == NodeState::Active {
                regions_without_url.insert(node.region);
            }
        }
        for region in regions_without_url {
            let users = view.cluster.present().filter(|it| it.record.region == region && view.talks_to_bucket(it.id()));
            if let [only] = Vec::from_iter(users)[..] {
                overview.sole_users.push(only.record.name.clone());
            }
        }
        Some(overview)
    }

    /// Returns `None` before the first probe, so that the node does not count as working.
    async fn own_bucket_notes(&self) -> Option<BucketNotes> {
        let _may_be_slow = timeout(GetBucketNotes::DEADLINE / 3, self.transfer.refresh_bucket_standing()).await;
        let BucketReport { error, other_clusters, .. } = self.transfer.bucket_report()?;
        let is_probed = error.is_some() || self.transfer.bucket_standing() == BucketStanding::Trusted;
        is_probed.then_some(BucketNotes { error, other_clusters })
    }
}

impl BucketOverview {
    pub(super) fn warnings(&self) -> Vec<String> {
        let failure = |(name, error): &(String, String)| format!("node '{name}' cannot use the bucket: {error}");
        let damaged = self.report.damaged;
        let damage = (damaged > 0).then(|| {
            format!(
                "the bucket's objects of {} are damaged or missing, and have not been replaced yet",
                count(damaged, "blob")
            )
        });
        let sole_user = |name| {
            format!(
                "only node '{name}' has bucket.url in its region, so pulls may fail while it is down: set it on all"
            )
        };
        self.failures.iter().map(failure).chain(damage).chain(self.sole_users.iter().map(sole_user)).collect()
    }
}
