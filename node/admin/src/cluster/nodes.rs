//! Lists the nodes of the cluster. Also lets an operator drain or remove a node, change its weight, or put it into
//! maintenance.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::{NodeId, count};
use flotilla_consensus::{CatchUpProgress, Consensus};
use flotilla_peer::{Health, PeerHealth};
use flotilla_registry::{Member, NodeRecord, NodeState, Refusal};
use flotilla_runtime::{Host, Published};
use flotilla_service::{Permit, Proposer, ServiceError};
use flotilla_state::{Cluster, ClusterNode, Op, View};
use flotilla_storage::DiskHealth;

use super::{
    NodeReport,
    fence::{danger_of_removal, is_waited_for},
};

/// How long a joining node waits for a member with its name to be suspected. A node that has lost its volume may be
/// back before the others have missed three pings.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(4);

/// A node as shown in listings.
#[derive(Clone, Debug)]
pub struct NodeView {
    pub record: NodeRecord,
    /// The node's addresses, certificate and weight. `None` if the node first ran alone and has not yet registered
    /// these details with the cluster.
    pub member: Option<Member>,
    pub role: NodeRole,
    /// The fraction of its region's blobs that the node owns, from 0 to 1.
    pub share: f64,
    /// Whether draining has finished: other nodes have taken over this node's blobs, and it is no longer a Raft voter.
    pub drained: bool,
    pub suspect: bool,
    /// The state of the node's blob disk. It counts as working if no report was requested.
    pub disk: DiskHealth,
    /// Whether the disk is full or does not work. For the local node, this needs a report.
    pub has_disk_trouble: bool,
    /// The node's health as seen by the local node. `None` for the local node itself, and for a node that never
    /// responded.
    pub health_seen: Option<PeerHealth>,
    /// How many log entries the node was behind the local node when it last responded.
    pub applied_lag: Option<u64>,
    /// `None` if the node is not catching up, or no report was requested.
    pub catching_up: Option<CatchUpProgress>,
    /// The reason why consensus has halted on the node. `None` if it runs, or no report was requested.
    pub halted: Option<String>,
    /// The node's own status report, or the reason why there is none. `None` if no report was requested.
    pub report: Option<Result<NodeReport, String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    Leader,
    Voter,
    Learner,
    None,
}

/// The members of the Raft group and their roles.
pub(super) struct Membership {
    pub(super) leader: Option<NodeId>,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) learners: BTreeSet<NodeId>,
    pub(super) is_isolated: bool,
}

/// The cluster's members: who they are, their weight and maintenance, their departure, and the levels they support.
pub struct Nodes {
    pub(crate) node: NodeId,
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) health: Published<Health>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) proposer: Proposer,
}

impl Nodes {
    /// Puts a node into maintenance, so that it may be offline for `span`. `None` ends the maintenance.
    ///
    /// # Errors
    /// `NoNode` if the node is unknown. `Refused(NodeGone)` if it was removed or declared lost.
    pub async fn set_maintenance(
        &self,
        permit: Permit<'_>,
        node: &str,
        span: Option<Duration>,
    ) -> Result<NodeView, ServiceError> {
        let node = self.find(node).await?.id();
        // Use the local clock, because the time recorded in the replicated state does not advance while the cluster is
        // idle.
        let until = span.map(|span| self.host.clock.now().plus(span));
        self.proposer.propose(permit, Op::SetMaintenance { node, until }).await?;
        self.node_view(node)
    }

    /// Starts draining a node, which hands its blobs over to other nodes. Returns the node and warnings about the
    /// remaining cluster.
    ///
    /// # Errors
    /// - `NoNode` if there is no such node.
    /// - `Refused(NodeTransition)` if the node is neither active nor already draining.
    /// - `Refused(LastNode)` if no other node would be left to store blobs.
    /// - `Refused(RingBusy)`, below level 17, if blobs are still being moved for too many earlier node changes.
    /// - `NotNow` if no other node would be left that is known to reach the bucket.
    pub async fn drain(&self, permit: Permit<'_>, node: &str) -> Result<(NodeView, Vec<String>), ServiceError> {
        let (node, view) = (self.find(node).await?.id(), self.view.load());
        let staying = || view.cluster.active(None).map(ClusterNode::id).filter(|other| *other != node);
        if view.talks_to_bucket(node) && staying().count() > 0 && !staying().any(|other| view.talks_to_bucket(other)) {
            let why = "no other active node uses the bucket: give bucket.url to another first, or turn the bucket off";
            return Err(ServiceError::NotNow(why.to_owned()));
        }
        self.proposer.propose(permit, Op::SetNodeState { node, state: NodeState::Draining }).await?;
        Ok((self.node_view(node)?, self.departure_warnings(node)))
    }

    /// Removes a node permanently. A reachable node must be drained first. A `compromised` node is exempt, because it
    /// has to be locked out at once.
    ///
    /// # Errors
    /// - `NoNode` if the node is unknown.
    /// - `NotNow` if it is this node, if it must be drained first, if too few voters would remain reachable, or if
    ///   it would lift a fence in which silent nodes still believe.
    /// - `Refused(NodeTransition)` if its state does not allow removal.
    /// - `Refused(LastNode)` if no node would be left to store blobs.
    pub async fn remove(
        &self,
        permit: Permit<'_>,
        node: &str,
        compromised: bool,
    ) -> Result<(NodeView, Vec<String>), ServiceError> {
        let found = self.find_to_remove(node, compromised).await?;
        let (node, name) = (found.id(), &found.record.name);
        if node == self.node {
            return Err(ServiceError::NotNow(format!(
                "'{name}' cannot remove itself: send the request to another node"
            )));
        }
        let view = self.node_view(node)?;
        let obstacle = match view.record.state {
            _ if compromised || view.suspect || view.drained => None,
            NodeState::Active => Some("it is in use: drain it first"),
            NodeState::Draining => Some("it is not drained yet: wait for it"),
            _ => None,
        };
        if let Some(obstacle) = obstacle {
            return Err(ServiceError::NotNow(format!("'{name}' is running, and {obstacle}")));
        }
        if self.view.load().cluster.admits(node) {
            self.check_majority_without(&view)?;
        }
        let danger = danger_of_removal(&self.view.load(), &self.all(), &view);
        if let Some(danger) = danger.filter(|_| !compromised) {
            let remedy = "if they are shut down, first run `flotilla dr update --fence operator --force`";
            return Err(ServiceError::NotNow(format!("{danger}: {remedy}")));
        }
        let given_up = second_copies_warning(&self.view.load().cluster, node);
        self.proposer.propose(permit, Op::SetNodeState { node, state: NodeState::Removed }).await?;
        let mut warnings = self.departure_warnings(node);
        warnings.extend(given_up);
        warnings.extend(danger.map(|danger| format!("{danger}, which may no longer stop this side: shut them down")));
        Ok((self.node_view(node)?, warnings))
    }

    /// Frees the name of a joining node, so that one that has lost its volume can take its place. `spki` is the hash of
    /// the joining node's key.
    ///
    /// Returns the member that had the name. It is only declared lost, and so is still missed if the join fails.
    ///
    /// # Errors
    /// - `Refused(NodeNameTaken)` if that member answers, is in another region, where it may only be cut off, or is a
    ///   recovery node for which changes wait.
    /// - `Refused(BadSetting)` if only that member is a recovery node, because only an operator ends a recovery region.
    ///   Likewise if a recovery node would replace an ordinary voter, whose vote it cannot take.
    /// - `Unavailable` if too few voters would remain reachable.
    pub(crate) async fn free_name(
        &self,
        name: &str,
        region: &str,
        dr: bool,
        spki: &[u8; 32],
    ) -> Result<Option<NodeId>, ServiceError> {
        let view = self.view.load();
        let Some(old) = view.cluster.by_name(name).filter(|_| view.cluster.by_spki(spki).is_none()) else {
            return Ok(None);
        };
        let (node, mut health) = (old.id(), self.health.clone());
        let suspected = tokio::time::timeout(PREDECESSOR_TIMEOUT, health.wait_until(|health| health.is_suspect(node)));
        if old.record.region != region || !matches!(suspected.await, Ok(Some(_))) {
            return Err(Refusal::NodeNameTaken(name.to_owned()).into());
        }
        if !dr && old.member.as_ref().is_some_and(|member| member.dr) {
            return Err(Refusal::BadSetting("node.dr, which the node that has this name had set".into()).into());
        }
        if dr && !old.is_marked_for_recovery() && self.membership().voters.contains(&node) {
            return Err(Refusal::BadSetting("node.dr, which the voter that has this name had not set".into()).into());
        }
        let old = self.node_view(node)?;
        if is_waited_for(&self.view.load(), &self.all(), &old) {
            tracing::warn!(name, "an empty node cannot take this name, because changes wait for that recovery node");
            return Err(Refusal::NodeNameTaken(name.to_owned()).into());
        }
        let unavailable = |_| ServiceError::Unavailable { retry_after: PREDECESSOR_TIMEOUT };
        self.check_majority_without(&old).map_err(unavailable)?;
        self.proposer.propose_as_node(Op::SetNodeState { node, state: NodeState::Lost }).await?;
        tracing::warn!(name, %node, "gave up an unreachable node, because an empty node is joining under its name");
        Ok(Some(node))
    }

    /// Checks that a majority of the current voters is reachable without `node`.
    ///
    /// Removing a node disconnects it at once. Raft still counts it as a voter until the voters are changed, and that
    /// change needs a majority from the remaining nodes.
    pub(super) fn check_majority_without(&self, node: &NodeView) -> Result<(), ServiceError> {
        let voters = self.membership().voters;
        let id = node.record.id;
        if !voters.contains(&id) {
            return Ok(());
        }
        let is_reachable = |other: &NodeView| !other.suspect && !other.record.state.is_gone();
        let has_other_vote = |other: &NodeView| other.record.id != id && voters.contains(&other.record.id);
        let reachable = self.all().into_iter().filter(has_other_vote).filter(is_reachable).count();
        if reachable * 2 > voters.len() {
            return Ok(());
        }
        let name = &node.record.name;
        Err(ServiceError::NotNow(format!(
            "without '{name}' there are {reachable} of {}, too few to change anything: drain it first, so \
             that its vote moves to another node",
            count(voters.len() as u64, "vote")
        )))
    }

    /// Sets a node's weight on the hash ring, which determines its share of the region's blobs.
    ///
    /// # Errors
    /// - `NoNode` if the node is unknown.
    /// - `Refused(BadSetting)` if the weight is out of range.
    /// - `Refused(LastNode)` if no node would be left to store blobs.
    /// - `Refused(RingBusy)`, below level 17, if too many earlier changes are still moving blobs.
    pub async fn reweight(&self, permit: Permit<'_>, node: &str, weight: u32) -> Result<NodeView, ServiceError> {
        let node = self.find(node).await?.id();
        self.proposer.propose(permit, Op::SetWeight { node, weight }).await?;
        self.node_view(node)
    }

    /// Finds a node by name or id, or fails with `NotNow` if the name is that of a lost node.
    pub(super) async fn find(&self, node: &str) -> Result<ClusterNode, ServiceError> {
        let found = self.find_to_remove(node, false).await?;
        if found.record.state == NodeState::Lost && found.record.name == node {
            return Err(ServiceError::NotNow(format!("'{node}' is lost: bring it back, replace it, or delete it")));
        }
        Ok(found)
    }

    /// Finds a node by name or id, or else the most recent node that had this name, if that is lost. A `compromised`
    /// one may also be removed already.
    pub(super) async fn find_to_remove(&self, node: &str, compromised: bool) -> Result<ClusterNode, ServiceError> {
        if look_up(&self.view.load(), node).is_none() {
            // The node may have just joined.
            self.proposer.barrier().await?;
        }
        let view = self.view.load();
        let namesakes = view.cluster.nodes.values().filter(|it| it.record.name == node);
        let last = namesakes.max_by_key(|it| it.record.joined_at);
        let gone = last.filter(|it| compromised || it.record.state == NodeState::Lost).cloned();
        look_up(&view, node).or(gone).ok_or_else(|| ServiceError::NoNode(node.to_owned()))
    }

    /// Returns the lost nodes that an operator has neither removed nor replaced, ordered by name.
    pub(super) fn unreplaced(&self) -> Vec<NodeView> {
        let lost: BTreeSet<NodeId> = self.view.load().cluster.unreplaced().map(ClusterNode::id).collect();
        self.all().into_iter().filter(|node| lost.contains(&node.record.id)).collect()
    }

    pub(super) fn node_view(&self, id: NodeId) -> Result<NodeView, ServiceError> {
        let node = self.all().into_iter().find(|node| node.record.id == id);
        node.ok_or_else(|| ServiceError::NoNode(id.to_string()))
    }

    /// Returns all nodes, ordered by name, without their status reports.
    pub(super) fn all(&self) -> Vec<NodeView> {
        let view = self.view.load();
        let health = self.health.load();
        let membership = self.membership();
        let mut nodes: Vec<_> =
            view.cluster.nodes.values().map(|node| self.build_node_view(node, &view, &health, &membership)).collect();
        nodes.sort_by(|a, b| (&a.record.name, a.record.id).cmp(&(&b.record.name, b.record.id)));
        nodes
    }

    pub(super) fn membership(&self) -> Membership {
        let status = self.consensus.status();
        let of = |is_voter| {
            let members = status.members.iter().filter(move |member| member.is_voter == is_voter);
            members.map(|member| member.node).collect()
        };
        Membership { leader: status.leader, voters: of(true), learners: of(false), is_isolated: status.is_isolated }
    }

    /// Returns warnings about the cluster that remains once `node` has left.
    fn departure_warnings(&self, node: NodeId) -> Vec<String> {
        let staying: Vec<NodeView> =
            self.all().into_iter().filter(|view| is_staying(view) && view.record.id != node).collect();
        let may_vote = |view: &&NodeView| {
            matches!(view.role, NodeRole::Leader | NodeRole::Voter) || !view.member.as_ref().is_some_and(|it| it.dr)
        };
        match staying.as_slice() {
            [] => vec!["no other node is active: there is nowhere for its data to go".to_owned()],
            [one] => vec![format!(
                "'{}' will be alone: nothing is served while it is down, and there is only one copy of its data",
                one.record.name
            )],
            [_, _] => vec![
                "two nodes are left: one of them has the only vote, and while it is down nothing can be changed"
                    .to_owned(),
            ],
            _ if matches!(staying.iter().filter(may_vote).count(), 1 | 2) => vec![
                "fewer than three nodes are left outside recovery regions: one of them has the only vote, and while \
                 it is down nothing can be changed"
                    .to_owned(),
            ],
            _ => Vec::new(),
        }
    }

    /// Returns the names of the current members whose certificates were issued by a different authority.
    pub(super) fn certified_by_others(&self, authority: u64) -> Vec<String> {
        let nodes = self.all().into_iter();
        let others = nodes.filter(|node| {
            let by = node.member.as_ref().map(|member| member.authority);
            !node.record.state.is_gone() && by.is_some_and(|by| by != authority)
        });
        others.map(|node| node.record.name).collect()
    }

    pub(super) fn others(&self) -> Vec<NodeId> {
        let view = self.view.load();
        let own = self.node;
        view.cluster.present().map(|node| node.id()).filter(|node| *node != own).collect()
    }

    fn build_node_view(&self, node: &ClusterNode, view: &View, health: &Health, membership: &Membership) -> NodeView {
        let id = node.id();
        let is_self = id == self.node;
        let health_seen = health.get(id).filter(|_| !is_self).cloned();
        let applied_lag = if is_self { Some(0) } else { health_seen.as_ref().and_then(|peer| applied_lag(view, peer)) };
        let role = match id {
            id if membership.leader == Some(id) => NodeRole::Leader,
            id if membership.voters.contains(&id) => NodeRole::Voter,
            id if membership.learners.contains(&id) => NodeRole::Learner,
            _ => NodeRole::None,
        };
        let has_vote = matches!(role, NodeRole::Leader | NodeRole::Voter);
        NodeView {
            disk: DiskHealth::Working,
            has_disk_trouble: health_seen.as_ref().is_some_and(|peer| peer.sample.disk_full),
            role,
            share: view.cluster.map.share(id),
            drained: !has_vote && view.cluster.has_handed_over(node),
            suspect: !is_self && !node.record.state.is_gone() && health.is_suspect(id),
            health_seen,
            applied_lag,
            catching_up: None,
            halted: None,
            report: None,
            record: node.record.clone(),
            member: node.member.clone(),
        }
    }
}

fn is_staying(node: &NodeView) -> bool {
    matches!(node.record.state, NodeState::Active | NodeState::Joining)
}

/// Returns how many log entries `peer` was behind this node, or `None` if it is in another cluster epoch.
pub(super) fn applied_lag(view: &View, peer: &PeerHealth) -> Option<u64> {
    let seen = peer.sample.seen;
    (seen.epoch == view.meta.cluster_epoch).then(|| view.applied.0.saturating_sub(seen.index.0))
}

/// Finds a current member by name, or any node by id. Former members are not found by name, because their names can be
/// reused.
pub(super) fn look_up(view: &View, node: &str) -> Option<ClusterNode> {
    let by_id = || {
        let id = u64::from_str_radix(node, 16).ok().filter(|_| node.len() == 16)?;
        view.cluster.get(NodeId(id))
    };
    view.cluster.by_name(node).or_else(by_id).cloned()
}

/// Returns a warning if the node is drained although its region has found no room for some of its copies.
pub(super) fn second_copies_warning(cluster: &Cluster, node: NodeId) -> Option<String> {
    let NodeRecord { name, region, .. } = &cluster.get(node).filter(|node| cluster.has_handed_over(node))?.record;
    (cluster.lacks_spare_copies(Some(region)) && cluster.missing().any(|lost| lost.record.region != *region)).then(
        || {
            format!(
                "without node '{name}', more blobs of a region with a lost node may have one copy, because '{region}' \
             has no room for them"
            )
        },
    )
}
