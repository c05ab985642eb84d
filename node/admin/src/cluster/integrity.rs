//! Collects each node's report on its damaged blobs, and on its *scrub*, which verifies all stored blobs.
//!
//! The reports come from background jobs, in a crate that this one cannot depend on. So the node passes in an
//! [`Integrity`] at startup, which gives access to those jobs.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Timestamp, causes, count};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_registry::event::CopyState;
use flotilla_runtime::ByteStream;
use flotilla_service::Permit;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{NodeView, Reports};

/// Access to this node's scrub and repair jobs. Neither method blocks.
pub trait Integrity: Send + Sync {
    fn report(&self) -> IntegrityReport;

    /// Starts verifying all stored blobs at full speed, unless a scrub that an operator requested is already running.
    fn start_scrub(&self);
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntegrityReport {
    pub scrub: Option<ScrubProgress>,
    /// When the last complete scrub began. Every copy on the node has been verified or newly written since then.
    pub verified_at: Option<Timestamp>,
    /// Number of blobs that the last scrub could not open, for a reason other than damage.
    pub skipped: u64,
    /// Copies that were found damaged or missing since the node started.
    pub damaged: u64,
    /// Damaged or missing copies that were replaced.
    pub repaired: u64,
    /// Damaged or missing copies that are still to be replaced.
    pub unrepaired: u64,
    /// Number of blobs that must be kept permanently, but of which no node has a good copy.
    pub unrecoverable: u64,
    /// Whether a repair is in progress and has not yet failed several times. While this is true, `unrepaired` copies
    /// cause no warning.
    pub is_repairing: bool,
    /// A sample of the damaged blobs, the unrecoverable ones first.
    pub blobs: Vec<DamagedBlob>,
    /// The node's progress in fetching the blobs that the newest hash ring assigns to it. The text is worded to follow
    /// the node's name, such as "is copying 3 blobs".
    pub ring_work: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// Whether an operator requested this scrub.
    pub is_requested: bool,
    pub bytes_read: u64,
    pub bytes_total: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedBlob {
    pub digest: Digest,
    pub state: CopyState,
    /// Some of the images that contain the blob.
    pub images: Vec<String>,
}

/// A node with its report, or the reason why there is none.
#[derive(Clone, Debug)]
pub struct NodeIntegrity {
    pub id: NodeId,
    pub name: String,
    pub report: Result<IntegrityReport, String>,
}

/// Asks another node for its report on damaged blobs. Only releases that support level 7 understand this request.
pub struct GetIntegrityReport;

impl Protocol for GetIntegrityReport {
    const KIND: Kind = Kind(0x0332);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    /// Whether the node should start verifying all its blobs (a scrub) before it answers.
    type Request = bool;
    type Response = IntegrityReport;
}

impl Serve<GetIntegrityReport> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, scrub: bool, _: ByteStream) -> Result<Answer<IntegrityReport>, Fault> {
        Ok(Answer::head(self.own_integrity(scrub)))
    }
}

impl Reports {
    /// Registers the source of this node's integrity reports. Later calls are ignored.
    pub fn set_integrity_source(&self, integrity: Arc<dyn Integrity>) {
        let _ = self.integrity.set(integrity);
    }

    /// Starts a scrub on every node that answers.
    pub async fn start_scrub(&self, _: Permit<'_>) -> Vec<NodeIntegrity> {
        self.collect_integrity_reports(true).await
    }

    /// Returns the integrity reports of all nodes, ordered by name. With `scrub`, each node also starts to verify its
    /// blobs. The nodes are asked in parallel, which takes at most a second.
    pub(super) async fn collect_integrity_reports(&self, scrub: bool) -> Vec<NodeIntegrity> {
        let ask = async |node: NodeView| {
            let id = node.record.id;
            let report = if id == self.node {
                Ok(self.own_integrity(scrub))
            } else if node.suspect {
                Err("it is unreachable".to_owned())
            } else {
                match self.peers.call::<GetIntegrityReport>(id, &scrub).await {
                    Ok(answer) => Ok(answer.head),
                    Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => {
                        Err("it runs an earlier release".to_owned())
                    }
                    Err(error) => Err(causes(&error)),
                }
            };
            NodeIntegrity { id, name: node.record.name, report }
        };
        join_all(self.nodes.all().into_iter().filter(|node| !node.record.state.is_gone()).map(ask)).await
    }

    fn own_integrity(&self, scrub: bool) -> IntegrityReport {
        let Some(integrity) = self.integrity.get() else { return IntegrityReport::default() };
        if scrub {
            integrity.start_scrub();
        }
        integrity.report()
    }

    /// Describes the nodes that a change of the hash ring is still waiting for. These nodes have not yet confirmed that
    /// they have all their blobs. Returns one sentence per node, which says what the node is doing.
    pub(super) fn ring_waits_for(&self, nodes: &[NodeIntegrity]) -> Vec<String> {
        let cluster = &self.view.load().cluster;
        let is_draining = cluster.present().any(|node| node.is_draining() && !cluster.has_handed_over(node));
        let is_awaited = |node: &&NodeIntegrity| {
            let Some(node) = cluster.get(node.id).filter(|node| node.weight() > 0) else { return false };
            let is_behind = node.placed() < cluster.map.epoch();
            if is_draining {
                is_behind || cluster.lacking_spare_copies.contains(&node.id())
            } else {
                is_behind && !cluster.map.is_region_settled(&node.record.region)
            }
        };
        let sentence = |node: &NodeIntegrity| match &node.report {
            Ok(report) => format!("{} {}", node.name, report.ring_work),
            Err(reason) => format!("{} has not confirmed its copies, and {reason}", node.name),
        };
        nodes.iter().filter(is_awaited).map(sentence).collect()
    }
}

/// Returns warnings about damage that is not repaired.
pub(super) fn warnings(nodes: &[NodeIntegrity], has_lost_nodes: bool) -> Vec<String> {
    let first_remedy = if has_lost_nodes { "bring the lost nodes back, " } else { "" };
    let mut warnings = Vec::new();
    for NodeIntegrity { name, report, .. } in nodes {
        let Ok(IntegrityReport { unrecoverable, unrepaired, skipped, is_repairing, .. }) = report else { continue };
        if *unrecoverable > 0 {
            warnings.push(format!(
                "node '{name}' finds no good copy of {}: {first_remedy}push the images again, or restore a backup",
                count(*unrecoverable, "blob")
            ));
        }
        if *unrepaired > 0 && !is_repairing {
            warnings.push(format!(
                "node '{name}' could not repair {} yet, and keeps trying",
                count(*unrepaired, "damaged blob")
            ));
        }
        if *skipped > 0 {
            warnings.push(format!(
                "the scrub of node '{name}' could not open {}: its log says why",
                count(*skipped, "blob")
            ));
        }
    }
    warnings
}
