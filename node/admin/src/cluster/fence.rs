//! Changes the disaster recovery settings. They decide whether the cluster needs an answer from its disaster recovery
//! regions before it acknowledges a write. See `docs/protocols.md#losing-the-majority`.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use flotilla_base::count;
use flotilla_consensus::Consensus;
use flotilla_registry::{
    Refusal,
    document::{DocumentId, Recovery},
};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{Cluster, ClusterNode, Op, Outcome, View};

use super::{DisasterRecovery, NodeView};

/// The allowed durations of the recovery lease. If a node has not heard from the disaster recovery regions for this
/// long, it stops acknowledging changes.
///
/// A shorter lease would expire during an ordinary node restart. A longer one would delay disaster recovery, which has
/// to wait until the lease has expired.
const LEASE_RANGE: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(600);
/// Number of nodes in a disaster recovery region that must have a change before it is acknowledged.
const SYNC_COPIES: usize = 2;

/// How a disaster recovery makes sure that the lost nodes have stopped accepting changes. They may only be cut off and
/// still running, and any change that they accept would be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// The operator confirms that the lost nodes are shut down.
    Operator,
    /// The lost nodes stop by themselves. A node acknowledges no more changes once it has been out of contact with the
    /// disaster recovery regions for this long.
    Lease(Duration),
}

/// A change to the disaster recovery settings. `None` leaves a setting unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecoveryUpdate {
    pub fence: Option<Fence>,
    /// Whether a change must reach the disaster recovery regions before it is acknowledged.
    pub sync: Option<bool>,
    /// Whether to change the settings even if the disaster recovery nodes are unreachable.
    ///
    /// A node that misses the change must not take over the cluster afterwards. Before a takeover, a node waits until
    /// the other nodes' leases have expired, so that they accept no more changes. With outdated settings, it might not
    /// wait long enough.
    pub by_force: bool,
}

impl DisasterRecovery {
    /// Changes the disaster recovery settings. They are in effect on all nodes when this returns. An interrupted call
    /// can be repeated.
    ///
    /// # Errors
    /// - `Invalid` if the lease is too short or too long.
    /// - `NotNow` if the settings need a disaster recovery region and there is none, or if too few disaster recovery
    ///   nodes respond.
    pub async fn put_recovery(&self, permit: Permit<'_>, update: RecoveryUpdate) -> Result<Recovery, ServiceError> {
        self.proposer.barrier().await?;
        let view = self.view.load();
        let current = view.recovery();
        let lease = match update.fence {
            None => current.lease,
            Some(Fence::Operator) => None,
            Some(Fence::Lease(lease)) if LEASE_RANGE.contains(&lease) => Some(lease),
            Some(Fence::Lease(_)) => {
                let (min, max) = (LEASE_RANGE.start().as_secs(), LEASE_RANGE.end().as_secs());
                let why = format!("must be between {min} and {max}");
                return Err(ServiceError::Invalid { member: "leaseSeconds", why });
            }
        };
        let wanted = Recovery { lease, is_ending: false, sync: update.sync.unwrap_or(current.sync) };
        let is_stricter =
            wanted.sync && !current.sync || lease.is_some_and(|lease| current.lease.is_none_or(|was| lease < was));
        if let Some(name) = lost_node_that_counts(&view.cluster).filter(|_| is_stricter && !update.by_force) {
            return Err(ServiceError::NotNow(format!(
                "the disaster recovery node '{name}' is lost, and changes would not wait for it: bring it back, \
                 remove it with `flotilla node delete`, or use --force"
            )));
        }
        if wanted.requires_dr_regions() && view.cluster.for_recovery().next().is_none() {
            let text = "there is no disaster recovery region: set `node.dr` on all nodes of a region before they join";
            return Err(ServiceError::NotNow(text.to_owned()));
        }
        if wanted == current {
            return Ok(current);
        }
        let record = view.documents.record(&DocumentId::of::<Recovery>(""));
        let mut revision = record.map_or(0, |record| record.revision);
        let extends_lease = current.lease.is_some_and(|current| lease.is_none_or(|lease| lease > current));
        if extends_lease && !update.by_force {
            // The lease is being lengthened or removed. Keep the old lease in force until the disaster recovery nodes
            // know this. Otherwise one of them could take over the cluster as soon as the old lease has run out, while
            // the other nodes are still acknowledging changes.
            revision = self.record_recovery(permit, revision, Recovery { is_ending: true, ..current }).await?;
        }
        let needs_confirmation = (wanted.sync && !current.sync) || lease != current.lease;
        if needs_confirmation && !update.by_force && !self.consensus.wait_for_recovery_majority().await {
            if extends_lease {
                // Roll back: the old lease remains in force.
                self.record_recovery(permit, revision, Recovery { is_ending: false, ..current }).await?;
            }
            return Err(ServiceError::NotNow(
                "too few disaster recovery nodes respond: more than half must learn of the change. If they \
                 are shut down, or none of them will be promoted, use --force"
                    .to_owned(),
            ));
        }
        self.record_recovery(permit, revision, wanted).await?;
        Ok(wanted)
    }

    /// Stores the settings if the document is still at `expect_revision`. Returns the new revision.
    async fn record_recovery(
        &self,
        permit: Permit<'_>,
        expect_revision: u64,
        recovery: Recovery,
    ) -> Result<u64, ServiceError> {
        let op = Op::PutDocument { expect_revision, document: Box::new(recovery.into()) };
        // Use no idempotency key. One API call may store the settings several times. With a key, the later writes would
        // look like retries of the first.
        match self.proposer.propose_without_key(permit, op).await {
            Ok(Outcome::Document(record)) => Ok(record.revision),
            Ok(_) => Err(ServiceError::Unexpected("PutDocument")),
            Err(ServiceError::Refused(Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {
                Err(Refusal::Moved.into())
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the name of a lost recovery node whose region has too few others for a majority and for [`SYNC_COPIES`].
fn lost_node_that_counts(cluster: &Cluster) -> Option<&str> {
    let lost = || cluster.unreplaced().filter(|node| node.is_marked_for_recovery());
    let counts = |node: &&ClusterNode| {
        let is_near = |other: &&ClusterNode| other.record.region == node.record.region;
        let left = cluster.for_recovery().filter(is_near).count();
        left < SYNC_COPIES || left <= lost().filter(is_near).count()
    };
    lost().find(counts).map(|node| node.record.name.as_str())
}

/// Describes the danger of removing a recovery node that the silent ones do not hear of. They could agree on a
/// promotion, and would trust that the fence has stopped this side.
pub(super) fn danger_of_removal(view: &View, nodes: &[NodeView], node: &NodeView) -> Option<&'static str> {
    if view.recovery().lease.is_none() || !view.cluster.is_for_recovery(node.record.id) {
        return None;
    }
    let counted = Vec::from_iter(nodes.iter().filter(|node| view.cluster.is_for_recovery(node.record.id)));
    let silent = Vec::from_iter(counted.iter().filter(|node| node.suspect));
    // Such a node counts with an earlier set, whose majority need not overlap with the next one.
    let is_behind = |node: &NodeView| {
        node.health_seen.as_ref().map(|peer| peer.sample.seen.index).unwrap_or_default() < view.recovery_nodes_since
    };
    if silent.len() * 2 > counted.len() {
        Some("most disaster recovery nodes are silent, and may be promoted on the strength of the fence")
    } else if silent.iter().filter(|node| is_behind(node)).count() * 2 >= counted.len() {
        Some(
            "the silent disaster recovery nodes may have missed a change of their set, and may be promoted on the \
             strength of the fence",
        )
    } else {
        None
    }
}

/// Returns whether `--fence` or `--sync` would protect less without the silent `node`, because too few recovery nodes
/// answer in its place.
pub(super) fn is_waited_for(view: &View, nodes: &[NodeView], node: &NodeView) -> bool {
    let is_for_recovery = view.cluster.is_for_recovery(node.record.id);
    danger_of_removal(view, nodes, node).is_some()
        || is_for_recovery && short_regions(view, nodes).contains_key(node.record.region.as_str())
}

/// Returns the recovery regions that `--sync` waits for in vain, each with its numbers of all and of reachable nodes.
fn short_regions<'a>(view: &View, nodes: &'a [NodeView]) -> BTreeMap<&'a str, (usize, usize)> {
    let mut regions: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for node in nodes.iter().filter(|node| view.cluster.is_for_recovery(node.record.id)) {
        let (all, reachable) = regions.entry(&node.record.region).or_default();
        *all += 1;
        *reachable += usize::from(!node.suspect);
    }
    regions.retain(|_, (all, reachable)| view.recovery().sync && *reachable < (*all).min(SYNC_COPIES));
    regions
}

/// Returns warnings that explain why this node cannot acknowledge changes although there is a leader, or why the
/// settings protect nothing.
pub(super) fn warnings(view: &View, consensus: &Consensus, nodes: &[NodeView]) -> Vec<String> {
    let recovery = view.recovery();
    let mut warnings = Vec::new();
    if consensus.lease_left() == Some(Duration::ZERO) {
        warnings.push(
            "the disaster recovery regions are unreachable and may be promoted: this node acknowledges \
             no changes (`flotilla dr update --fence`)"
                .to_owned(),
        );
    }
    if recovery.requires_dr_regions() && view.cluster.for_recovery().next().is_none() {
        warnings.push(
            "no disaster recovery node is left, so `--fence` and `--sync` have no effect: add one, or turn them off \
             with `flotilla dr update`"
                .to_owned(),
        );
    }
    let mut stores_blobs: BTreeMap<&str, bool> = BTreeMap::new();
    for node in view.cluster.for_recovery().filter(|_| recovery.sync) {
        // Pushes wait for a rejoining node.
        *stores_blobs.entry(&node.record.region).or_default() |= node.weight() > 0 || !node.takes_part();
    }
    warnings.extend(stores_blobs.into_iter().filter(|(_, stores_blobs)| !stores_blobs).map(|(region, _)| {
        format!(
            "no disaster recovery node in '{region}' stores blobs any more, so `--sync` does not protect them there: \
             add one, or turn it off with `flotilla dr update`"
        )
    }));
    warnings.extend(short_regions(view, nodes).into_iter().map(|(region, (all, reachable))| {
        format!(
            "{reachable} of {} in '{region}' are reachable, and all changes wait for that \
             region (`flotilla dr update --sync`)",
            count(all as u64, "node")
        )
    }));
    warnings
}
