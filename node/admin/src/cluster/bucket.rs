//! Collects what the nodes know about the bucket. Any node can count its blobs, but each has its own failures.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_transfer::BucketReport;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{NodeView, Reports};

#[derive(Clone, Debug)]
pub struct BucketOverview {
    /// This node's report, with the keep lists that the first working node found.
    pub report: BucketReport,
    /// The names of the nodes whose last request to the bucket failed, each with the reason.
    pub failures: Vec<(String, String)>,
    /// The nodes that talk to the bucket, have answered, and know of no failure.
    pub(super) working: Vec<NodeId>,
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
        Ok(Answer::head(self.own_bucket_notes()))
    }
}

impl Reports {
    /// Returns the overview of the bucket, if the cluster has one. Asks the other nodes, which takes at most a second.
    pub(super) async fn bucket(&self) -> Option<BucketOverview> {
        let report = self.transfer.bucket_report()?;
        let ask = async |node: NodeView| {
            let notes = match node.record.id {
                id if id == self.node => self.own_bucket_notes(),
                _ if node.suspect => None,
                id => self.peers.call::<GetBucketNotes>(id, &()).await.ok().and_then(|answer| answer.head),
            };
            Some((node.record, notes?))
        };
        let view = self.view.load();
        let talks = |node: &NodeView| view.bucket().is_none() || view.talks_to_bucket(node.record.id);
        let nodes = self.nodes.all().into_iter().filter(|node| !node.record.state.is_gone()).filter(talks);
        let answers = join_all(nodes.map(ask)).await;
        let mut overview = BucketOverview { report, failures: Vec::new(), working: Vec::new() };
        for (node, notes) in answers.into_iter().flatten() {
            if overview.working.is_empty() && notes.error.is_none() {
                overview.report.other_clusters = notes.other_clusters;
            }
            match notes.error {
                Some(error) => overview.failures.push((node.name, error)),
                None => overview.working.push(node.id),
            }
        }
        Some(overview)
    }

    fn own_bucket_notes(&self) -> Option<BucketNotes> {
        let BucketReport { error, other_clusters, .. } = self.transfer.bucket_report()?;
        Some(BucketNotes { error, other_clusters })
    }
}

impl BucketOverview {
    pub(super) fn warnings(&self) -> Vec<String> {
        let failure = |(name, error): &(String, String)| format!("node '{name}' cannot use the bucket: {error}");
        let damaged = self.report.damaged;
        let damage = (damaged > 0).then(|| {
            format!("the bucket's objects of {damaged} blobs are damaged or missing, and have not been replaced yet")
        });
        self.failures.iter().map(failure).chain(damage).collect()
    }
}
