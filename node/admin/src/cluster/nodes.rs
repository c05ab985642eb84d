//! The nodes of the cluster, and what an operator does to one of them.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, causes};
use flotilla_peer::PeerHealth;
use flotilla_registry::{Member, NodeRecord, NodeState};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{ClusterNode, Op, View};

use super::{Cluster, Exposed, KeyRotation, NodeReport, overview::Membership};

/// A node as lists show it.
#[derive(Clone, Debug)]
pub struct NodeView {
    pub record: NodeRecord,
    /// `None`: it was founded alone and has told nothing of itself yet.
    pub member: Option<Member>,
    pub role: NodeRole,
    /// Of its region's blobs, of 1.
    pub share: f64,
    /// What it owned has other owners, and it has no vote.
    pub drained: bool,
    pub suspect: bool,
    /// As it is heard from here; `None` for this node, and for one that was never heard.
    pub heard: Option<PeerHealth>,
    /// Entries that this node has applied and that one had not when it was last heard.
    pub applied_lag: Option<u64>,
    /// Its own word, or why there is none; `None` when it was not asked.
    pub report: Option<Result<NodeReport, String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    Leader,
    Voter,
    Learner,
    None,
}

/// What became of a node that somebody else may have.
pub struct Theft {
    pub node: NodeView,
    pub warnings: Vec<String>,
    /// It is out in any case.
    pub renewed: Result<(KeyRotation, Exposed), ServiceError>,
}

impl Cluster {
    /// In the order of their names, with what each says of itself.
    pub async fn list_nodes(&self, _: Permit<'_>, include_gone: bool) -> Vec<NodeView> {
        let mut nodes = self.all_nodes();
        nodes.retain(|node| include_gone || !node.record.state.is_gone());
        self.add_reports(&mut nodes).await;
        nodes
    }

    /// The node may be away until then, by the state's time; `None`: it is back.
    ///
    /// # Errors
    /// `NoNode`, `Refused(NodeGone)`.
    pub async fn set_maintenance(
        &self,
        permit: Permit<'_>,
        node: &str,
        span: Option<Duration>,
    ) -> Result<NodeView, ServiceError> {
        let node = self.find(node).await?.id();
        // The clock, not the state's time: that one stands still while nothing happens.
        let until = span.map(|span| self.host.clock.now().plus(span));
        self.proposer.propose(permit, Op::SetMaintenance { node, until }).await?;
        self.one(node)
    }

    /// # Errors
    /// `NoNode`, `Refused(NodeTransition | LastNode | RingBusy)`.
    pub async fn drain(&self, permit: Permit<'_>, node: &str) -> Result<(NodeView, Vec<String>), ServiceError> {
        let node = self.find(node).await?.id();
        self.proposer.propose(permit, Op::SetNodeState { node, state: NodeState::Draining }).await?;
        Ok((self.one(node)?, self.warnings_after(node)))
    }

    /// For good. A node that answers must have been drained, unless it is `compromised`: then every moment counts.
    ///
    /// # Errors
    /// `NoNode`, `NotNow`, `Refused(NodeTransition | LastNode)`.
    pub async fn remove(
        &self,
        permit: Permit<'_>,
        node: &str,
        compromised: bool,
    ) -> Result<(NodeView, Vec<String>), ServiceError> {
        let found = match self.find(node).await {
            Err(ServiceError::NoNode(name)) if compromised => self.find_gone(name)?,
            found => found?,
        };
        let (node, name) = (found.id(), &found.record.name);
        if node == self.node.node {
            return Err(ServiceError::NotNow(format!("'{name}' is the node that was asked: ask another one")));
        }
        let view = self.one(node)?;
        let first = match view.record.state {
            _ if compromised || view.suspect || view.drained => None,
            NodeState::Active => Some("it is in use: drain it first"),
            NodeState::Draining => Some("it is not drained yet: wait for it"),
            _ => None,
        };
        if let Some(first) = first {
            return Err(ServiceError::NotNow(format!("'{name}' answers, and {first}, or stop it")));
        }
        if !view.record.state.is_gone() {
            self.check_majority_without(&view)?;
        }
        self.proposer.propose(permit, Op::SetNodeState { node, state: NodeState::Removed }).await?;
        Ok((self.one(node)?, self.warnings_after(node)))
    }

    /// Removes a node that somebody else may have, and renews all that it had. Goes on when who asked for it goes away, and
    /// may be repeated with the same name: what was cut is then done again.
    ///
    /// # Errors
    /// As [`Cluster::remove`].
    pub async fn remove_stolen(self: &Arc<Self>, permit: Permit<'_>, node: &str) -> Result<Theft, ServiceError> {
        let (cluster, permit) = (self.clone(), permit.into_owned());
        let node = node.to_owned();
        self.to_the_end("removal", async move {
            let permit = permit.as_permit();
            let (node, warnings) = cluster.remove(permit, &node, true).await?;
            let renewed = cluster.renew_after_theft(permit).await;
            if let Err(error) = &renewed {
                let error = causes(error);
                tracing::error!(node = node.record.name, error, "the keys were not renewed after a node was removed");
            }
            Ok(Theft { node, warnings, renewed })
        })
        .await
    }

    /// From the moment at which it is removed the others refuse it: its vote is lost before it can be given to another.
    pub(super) fn check_majority_without(&self, node: &NodeView) -> Result<(), ServiceError> {
        let voters = self.membership().voters;
        let id = node.record.id;
        if !voters.contains(&id) {
            return Ok(());
        }
        let health = self.health.load();
        let heard = voters.iter().filter(|voter| **voter != id && !health.is_suspect(**voter)).count();
        if heard * 2 > voters.len() {
            return Ok(());
        }
        let name = &node.record.name;
        Err(ServiceError::NotNow(format!(
            "without '{name}' there are {heard} of {} votes, too few to change anything: drain it first, so that its vote \
             goes to another node",
            voters.len()
        )))
    }

    /// # Errors
    /// `NoNode`, `Refused(BadSetting | LastNode | RingBusy)`.
    pub async fn reweight(&self, permit: Permit<'_>, node: &str, weight: u32) -> Result<NodeView, ServiceError> {
        let node = self.find(node).await?.id();
        self.proposer.propose(permit, Op::SetWeight { node, weight }).await?;
        self.one(node)
    }

    /// By name or id; "no" only after a barrier.
    pub(super) async fn find(&self, node: &str) -> Result<ClusterNode, ServiceError> {
        if let Some(found) = look_up(&self.view.load(), node) {
            return Ok(found);
        }
        self.proposer.barrier().await?;
        look_up(&self.view.load(), node).ok_or_else(|| ServiceError::NoNode(node.to_owned()))
    }

    /// The last one that had this name.
    fn find_gone(&self, name: String) -> Result<ClusterNode, ServiceError> {
        let view = self.view.load();
        let gone = view.cluster.nodes.values().filter(|node| node.record.name == name);
        gone.max_by_key(|node| node.record.joined_at).cloned().ok_or(ServiceError::NoNode(name))
    }

    fn one(&self, id: NodeId) -> Result<NodeView, ServiceError> {
        let node = self.all_nodes().into_iter().find(|node| node.record.id == id);
        node.ok_or_else(|| ServiceError::NoNode(id.to_string()))
    }

    /// Without their own word.
    pub(super) fn all_nodes(&self) -> Vec<NodeView> {
        let view = self.view.load();
        let health = self.health.load();
        let membership = self.membership();
        let mut nodes: Vec<_> =
            view.cluster.nodes.values().map(|node| self.seen(node, &view, &health, &membership)).collect();
        nodes.sort_by(|a, b| (&a.record.name, a.record.id).cmp(&(&b.record.name, b.record.id)));
        nodes
    }

    fn seen(
        &self,
        node: &ClusterNode,
        view: &View,
        health: &flotilla_peer::Health,
        membership: &Membership,
    ) -> NodeView {
        let id = node.id();
        let is_self = id == self.node.node;
        let heard = health.get(id).filter(|_| !is_self).cloned();
        let applied_lag = match (&heard, is_self) {
            (_, true) => Some(0),
            (Some(heard), _) if heard.sample.seen.epoch == view.meta.cluster_epoch => {
                Some(view.applied.0.saturating_sub(heard.sample.seen.index.0))
            }
            _ => None,
        };
        let role = match id {
            id if membership.leader == Some(id) => NodeRole::Leader,
            id if membership.voters.contains(&id) => NodeRole::Voter,
            id if membership.learners.contains(&id) => NodeRole::Learner,
            _ => NodeRole::None,
        };
        let has_vote = matches!(role, NodeRole::Leader | NodeRole::Voter);
        NodeView {
            role,
            share: view.cluster.map.share(id),
            drained: node.is_draining() && !has_vote && view.cluster.map.is_settled(),
            suspect: !is_self && !node.record.state.is_gone() && health.is_suspect(id),
            heard,
            applied_lag,
            report: None,
            record: node.record.clone(),
            member: node.member.clone(),
        }
    }
}

/// A present one by its name, or any by its id: names of those that are gone are used again.
pub(super) fn look_up(view: &View, node: &str) -> Option<ClusterNode> {
    let by_id = || {
        let id = u64::from_str_radix(node, 16).ok().filter(|_| node.len() == 16)?;
        view.cluster.get(NodeId(id))
    };
    view.cluster.by_name(node).or_else(by_id).cloned()
}
