//! Changes to nodes after they have joined, and to the set of desired voters.
//!
//! A node goes from joining to active to draining to removed, and can become lost at any point before that. A node that
//! was lost for its silence may resume, and is then joining again. Any other lost or removed node never returns. A
//! drain that such a fault has interrupted goes on when the node is active again.

use std::collections::BTreeSet;

use flotilla_base::{NodeId, Timestamp, store::StoreError};
use flotilla_placement::MAX_WEIGHT;
use flotilla_registry::{Member, NodeRecord, NodeState, Refusal};

use crate::{
    ClusterNode, DesiredVoters, Outcome,
    apply::{Applier, OpError},
    format::{
        KEY_DEPARTURES, KEY_DRAINS, KEY_REJOINING, KEY_RESUMABLE, KEY_VOTERS, MEMBERS, META, NODES, VOTERS, node_key,
    },
};

/// Maximum number of Raft voters. A cluster normally has 1, 3 or 5. The limit is higher to leave room while voters are
/// being replaced.
const MAX_VOTERS: usize = 7;

/// Maximum number of peer addresses of a node, and of its HTTP addresses.
const MAX_ADDRESSES: usize = 16;
const MAX_ADDRESS_BYTES: usize = 256;

impl Applier<'_, '_> {
    pub(in crate::apply) fn set_node_state(&mut self, id: NodeId, to: NodeState) -> Result<Outcome, OpError> {
        use NodeState::{Active, Draining, Joining, Lost, Removed};
        let record = self.tables().node(id)?.ok_or(Refusal::NoNode(id))?;
        let from = record.state;
        match (from, to) {
            _ if from == to => return Ok(Outcome::Done),
            (Joining, Active) | (Active, Draining) | (Joining | Active | Draining, Lost) => {}
            (Joining | Active | Draining | Lost, Removed) => {}
            (Lost, Joining) if self.tables().resumable()?.contains(&id) => {
                self.check_supported_level(record.max_level)?;
            }
            _ => return Err(Refusal::NodeTransition { node: id, from, to }.into()),
        }
        if to == Draining && self.is_last_with_bucket(id)? {
            return Err(Refusal::LastNode(id).into());
        }
        let mut node = ClusterNode { record, member: self.tables().member(id)? };
        node.record.state = to;
        if to == Removed
            && let Some(member) = &mut node.member
        {
            member.weight = 0;
        }
        self.change_node(&node)?;
        if to == Removed {
            self.record_departure(id)?;
        }
        if to == Active && self.tables().drains()?.contains(&id) {
            // The ring thus changes twice, so the other nodes look again for the blobs that only this one has.
            node.record.state = Draining;
            self.change_node(&node)?;
        } else if from == Draining || to == Draining || to == Removed {
            self.record_drain(id, to != Removed)?;
        }
        if to == Lost && self.meta.resumes_lost_nodes() {
            let mut resumable = self.tables().resumable()?;
            resumable.insert(id);
            self.put(META, KEY_RESUMABLE.to_vec(), &resumable)?;
        }
        Ok(Outcome::Done)
    }

    /// Returns whether the node uses the bucket, and no other active node does. Its proposer cannot see a drain that
    /// begins at the same time.
    fn is_last_with_bucket(&self, id: NodeId) -> Result<bool, StoreError> {
        let Some(bucket) = self.wanted_bucket()?.filter(|it| self.meta.keeps_bucket_node() && it.nodes.contains(&id))
        else {
            return Ok(false);
        };
        let stays =
            |node: &NodeRecord| node.id != id && node.state == NodeState::Active && bucket.nodes.contains(&node.id);
        Ok(!self.tables().nodes()?.iter().any(stays))
    }

    pub(super) fn record_drain(&mut self, id: NodeId, is_wanted: bool) -> Result<(), StoreError> {
        let before = self.tables().drains()?;
        let known = self.tables().nodes()?.into_iter().map(|node| node.id);
        let after =
            BTreeSet::from_iter(known.filter(|node| if *node == id { is_wanted } else { before.contains(node) }));
        if after == before || !self.meta.remembers_drains() {
            return Ok(());
        }
        self.put(META, KEY_DRAINS.to_vec(), &after)
    }

    pub(super) fn record_rejoining(&mut self, id: NodeId, is_for_recovery: bool) -> Result<(), StoreError> {
        let mut nodes = self.tables().rejoining_for_recovery()?;
        let is_changed = if is_for_recovery { nodes.insert(id) } else { nodes.remove(&id) };
        if is_changed { self.put(META, KEY_REJOINING.to_vec(), &nodes) } else { Ok(()) }
    }

    /// Records that a node has left with its files, unless that is already known.
    pub(super) fn record_departure(&mut self, id: NodeId) -> Result<(), StoreError> {
        if !self.meta.remembers_removals() {
            return Ok(());
        }
        let known: BTreeSet<NodeId> = self.tables().nodes()?.iter().map(|node| node.id).collect();
        let mut departures = self.tables().departures()?;
        departures.retain(|id, _| known.contains(id));
        departures.entry(id).or_insert(self.meta.time);
        self.put(META, KEY_DEPARTURES.to_vec(), &departures)
    }

    /// Takes the right to resume from the nodes that `is_ended` selects.
    pub(in crate::apply) fn end_resumable(&mut self, is_ended: impl Fn(NodeId) -> bool) -> Result<(), StoreError> {
        let (ended, kept): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            self.tables().resumable()?.into_iter().partition(|id| is_ended(*id));
        if ended.is_empty() { Ok(()) } else { self.put(META, KEY_RESUMABLE.to_vec(), &kept) }
    }

    /// Writes a node's records, and updates the ring accordingly.
    pub(in crate::apply) fn change_node(&mut self, node: &ClusterNode) -> Result<(), OpError> {
        let ring = self.plan_ring_change(node)?;
        self.put(NODES, node_key(node.id()), &node.record)?;
        if let Some(member) = &node.member {
            self.put(MEMBERS, node_key(node.id()), member)?;
        }
        self.change_ring(ring)?;
        if node.record.state.is_gone() {
            self.forget_replies(node.id())?;
        }
        if node.record.state != NodeState::Joining {
            self.record_rejoining(node.id(), false)?;
        }
        if node.record.state != NodeState::Lost {
            self.end_resumable(|id| id == node.id())?;
        }
        Ok(())
    }

    pub(in crate::apply) fn set_maintenance(
        &mut self,
        id: NodeId,
        until: Option<Timestamp>,
    ) -> Result<Outcome, OpError> {
        self.change_member(self.present_node(id)?, |member| member.maintenance_until = until)
    }

    pub(in crate::apply) fn set_weight(&mut self, id: NodeId, weight: u32) -> Result<Outcome, OpError> {
        check_weight(weight)?;
        self.change_member(self.present_node(id)?, |member| member.weight = weight)
    }

    pub(in crate::apply) fn put_certificate(
        &mut self,
        id: NodeId,
        certificate: ([u8; 32], u64, u64, Timestamp),
    ) -> Result<Outcome, OpError> {
        let (spki, authority, serial, not_after) = certificate;
        self.check_authority(authority)?;
        let record = self.admitted_node(id)?;
        let nodes = self.tables().cluster_nodes()?;
        let has_pin = |node: &&ClusterNode| node.member.as_ref().is_some_and(|member| member.spki == spki);
        let other = nodes.values().filter(|node| !node.record.state.is_gone() && node.id() != id).find(has_pin);
        if let Some(other) = other {
            return Err(Refusal::NodeExists(other.id()).into());
        }
        self.change_member(record, |member| {
            *member = Member { spki, authority, serial, certificate_not_after: not_after, ..member.clone() };
        })
    }

    pub(in crate::apply) fn announce(
        &mut self,
        id: NodeId,
        peer_addresses: Vec<String>,
        http_addresses: Vec<String>,
        max_level: u16,
    ) -> Result<Outcome, OpError> {
        check_addresses(&peer_addresses)?;
        check_addresses(&http_addresses)?;
        self.check_supported_level(max_level)?;
        let record = NodeRecord { max_level, ..self.admitted_node(id)? };
        let member = Member { peer_addresses, http_addresses, ..self.member_or_new(id)? };
        self.put(NODES, node_key(id), &record)?;
        self.put(MEMBERS, node_key(id), &member)?;
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn set_desired_voters(
        &mut self,
        set: BTreeSet<NodeId>,
        base_version: u64,
    ) -> Result<Outcome, OpError> {
        let stored = self.tables().desired_voters()?;
        if stored.version != base_version {
            return Err(Refusal::Moved.into());
        }
        if set.is_empty() || set.len() > MAX_VOTERS {
            return Err(Refusal::BadSetting("voters".into()).into());
        }
        for id in &set {
            match self.tables().node(*id)?.map(|record| record.state) {
                // A lost node may stay a voter until another node can replace it.
                Some(NodeState::Active | NodeState::Draining | NodeState::Lost) => {}
                Some(NodeState::Removed) => return Err(Refusal::NodeGone(*id).into()),
                Some(NodeState::Joining) | None => return Err(Refusal::NoNode(*id).into()),
            }
        }
        let next = DesiredVoters { version: stored.version.saturating_add(1), set };
        self.put(VOTERS, KEY_VOTERS.to_vec(), &next)?;
        Ok(Outcome::Done)
    }

    fn change_member(&mut self, record: NodeRecord, change: impl FnOnce(&mut Member)) -> Result<Outcome, OpError> {
        let mut member = self.member_or_new(record.id)?;
        change(&mut member);
        self.change_node(&ClusterNode { record, member: Some(member) })?;
        Ok(Outcome::Done)
    }

    /// Returns the node's record. Refused if the node is unknown, removed or lost.
    pub(in crate::apply) fn present_node(&self, id: NodeId) -> Result<NodeRecord, OpError> {
        let record = self.tables().node(id)?.ok_or(Refusal::NoNode(id))?;
        if record.state.is_gone() {
            return Err(Refusal::NodeGone(id).into());
        }
        Ok(record)
    }

    /// Like [`Self::present_node`], but also accepts a node that may resume. Such a node may need a new certificate or
    /// address before the others can reach it.
    fn admitted_node(&self, id: NodeId) -> Result<NodeRecord, OpError> {
        match self.tables().node(id)? {
            Some(record) if self.tables().resumable()?.contains(&id) => Ok(record),
            _ => self.present_node(id),
        }
    }

    /// Returns the node's member record. The node that founded the cluster has none at first, so defaults are returned
    /// for it.
    pub(in crate::apply) fn member_or_new(&self, node: NodeId) -> Result<Member, OpError> {
        let stored = self.tables().member(node)?;
        Ok(stored.unwrap_or_else(|| Member {
            node,
            peer_addresses: Vec::new(),
            http_addresses: Vec::new(),
            spki: [0; 32],
            authority: 0,
            serial: 0,
            certificate_not_after: Timestamp(0),
            weight: 1,
            dr: false,
            maintenance_until: None,
            placed: 0,
        }))
    }

    /// Checks that a node supports the cluster's level, so that it can apply the log.
    pub(in crate::apply) fn check_supported_level(&self, max_level: u16) -> Result<(), Refusal> {
        if max_level < self.meta.level {
            return Err(Refusal::BadSetting("cluster_version".into()));
        }
        Ok(())
    }
}

pub(in crate::apply) fn check_weight(weight: u32) -> Result<(), Refusal> {
    if weight > MAX_WEIGHT {
        return Err(Refusal::BadSetting("weight".into()));
    }
    Ok(())
}

pub(in crate::apply) fn check_addresses(addresses: &[String]) -> Result<(), Refusal> {
    let is_valid = |address: &String| !address.is_empty() && address.len() <= MAX_ADDRESS_BYTES;
    if addresses.len() > MAX_ADDRESSES || !addresses.iter().all(is_valid) {
        return Err(Refusal::BadSetting("addresses".into()));
    }
    Ok(())
}
