use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::{NodeId, Timestamp, store::StoreError};
use flotilla_placement::{ClusterMap, RingNode};
use flotilla_registry::{Member, NodeRecord};

use super::Tables;
use crate::{
    Authority, Cluster, ClusterNode, DesiredVoters, JoinRequest, JoinToken, Promotion,
    format::{
        AUTHORITIES, JOIN_REQUESTS, JOIN_TOKENS, KEY_DEPARTURES, KEY_DRAINS, KEY_LACKING, KEY_PROMOTION, KEY_REJOINING,
        KEY_RESUMABLE, KEY_VOTERS, MEMBERS, META, NODES, RINGS, VOTERS, corrupt, decode_row, node_key, number_key,
    },
};

impl Tables<'_> {
    pub fn node(&self, id: NodeId) -> Result<Option<NodeRecord>, StoreError> {
        self.row(NODES, &node_key(id))
    }

    pub fn member(&self, id: NodeId) -> Result<Option<Member>, StoreError> {
        self.row(MEMBERS, &node_key(id))
    }

    pub fn authority(&self, id: u64) -> Result<Option<Authority>, StoreError> {
        self.row(AUTHORITIES, &number_key(id))
    }

    pub fn authorities(&self) -> Result<Vec<Authority>, StoreError> {
        self.all(AUTHORITIES)
    }

    /// Returns a join token by the SHA-256 of its secret, even if it is expired or used up.
    pub fn join_token(&self, hash: &[u8; 32]) -> Result<Option<JoinToken>, StoreError> {
        self.row(JOIN_TOKENS, hash)
    }

    pub fn join_tokens(&self) -> Result<Vec<JoinToken>, StoreError> {
        self.all(JOIN_TOKENS)
    }

    pub fn join_request(&self, spki: &[u8; 32]) -> Result<Option<JoinRequest>, StoreError> {
        self.row(JOIN_REQUESTS, spki)
    }

    pub fn join_requests(&self) -> Result<Vec<JoinRequest>, StoreError> {
        self.all(JOIN_REQUESTS)
    }

    /// Returns the latest promotion, in which one node continued without the others for disaster recovery. `None` if
    /// there never was one.
    pub fn promotion(&self) -> Result<Option<Promotion>, StoreError> {
        self.row(META, KEY_PROMOTION)
    }

    /// Returns the lost nodes that may resume.
    pub(crate) fn resumable(&self) -> Result<BTreeSet<NodeId>, StoreError> {
        Ok(self.row(META, KEY_RESUMABLE)?.unwrap_or_default())
    }

    /// Returns the nodes that an operator has told to drain, whatever their state is now.
    pub(crate) fn drains(&self) -> Result<BTreeSet<NodeId>, StoreError> {
        Ok(self.row(META, KEY_DRAINS)?.unwrap_or_default())
    }

    pub(crate) fn rejoining_for_recovery(&self) -> Result<BTreeSet<NodeId>, StoreError> {
        Ok(self.row(META, KEY_REJOINING)?.unwrap_or_default())
    }

    pub(crate) fn lacking_spare_copies(&self) -> Result<BTreeSet<NodeId>, StoreError> {
        Ok(self.row(META, KEY_LACKING)?.unwrap_or_default())
    }

    pub(crate) fn departures(&self) -> Result<BTreeMap<NodeId, Timestamp>, StoreError> {
        Ok(self.row(META, KEY_DEPARTURES)?.unwrap_or_default())
    }

    pub fn desired_voters(&self) -> Result<DesiredVoters, StoreError> {
        Ok(self.row(VOTERS, KEY_VOTERS)?.unwrap_or_default())
    }

    /// Reads the cluster's membership. `before` is the previous result. Its hash rings are reused if they have not
    /// changed, instead of being built again.
    pub fn cluster(&self, before: &Cluster) -> Result<Cluster, StoreError> {
        let nodes = self.cluster_nodes()?;
        let map = self.cluster_map(&before.map, &nodes)?;
        let (voters, resumable) = (self.desired_voters()?, self.resumable()?);
        let (rejoining_for_recovery, departures) = (self.rejoining_for_recovery()?, self.departures()?);
        Ok(Cluster {
            nodes,
            resumable,
            rejoining_for_recovery,
            lacking_spare_copies: self.lacking_spare_copies()?,
            departures,
            map,
            voters,
            authorities: self.authorities()?,
        })
    }

    pub(crate) fn cluster_nodes(&self) -> Result<BTreeMap<NodeId, ClusterNode>, StoreError> {
        let members = self.all::<Member>(MEMBERS)?.into_iter();
        let mut members: BTreeMap<NodeId, Member> = members.map(|member| (member.node, member)).collect();
        let nodes = self.nodes()?.into_iter().map(|record| {
            let member = members.remove(&record.id);
            (record.id, ClusterNode { record, member })
        });
        Ok(nodes.collect())
    }

    /// Returns the versions of the hash ring that are still in use, oldest first. Each comes with its version number
    /// (its epoch).
    ///
    /// The first is the last version for which rebalancing finished. Blobs are still being moved for all later ones.
    ///
    /// The result is empty if the ring has never changed.
    pub(crate) fn rings(&self) -> Result<Vec<(u64, Vec<RingNode>)>, StoreError> {
        let rows = self.scan_prefix(RINGS, &[], None, usize::MAX)?;
        let ring = |(key, row): &(bytes::Bytes, bytes::Bytes)| {
            let epoch = key.as_ref().try_into().map_err(|_| corrupt(RINGS, "key is not a ring epoch"))?;
            Ok((u64::from_be_bytes(epoch), decode_row(RINGS, row)?))
        };
        rows.iter().map(ring).collect()
    }

    fn cluster_map(
        &self,
        before: &ClusterMap,
        nodes: &BTreeMap<NodeId, ClusterNode>,
    ) -> Result<ClusterMap, StoreError> {
        let meta = self.meta()?;
        if meta.cluster.is_none() {
            return Ok(ClusterMap::default());
        }
        let present = || nodes.values().filter(|node| !node.record.state.is_gone()).map(ClusterNode::ring_node);
        let mut rings = self.rings()?;
        match rings.last_mut() {
            // Add the nodes that the stored ring omits because they own no blobs. The map is also used to look up a
            // node's region, so it must list every node. With weight 0, they still own no blobs.
            Some((_, ring)) => {
                let without = present().filter(|node| ring.iter().all(|sharing| sharing.id != node.id));
                let without: Vec<RingNode> = without.map(|node| RingNode { weight: 0, ..node }).collect();
                ring.extend(without);
            }
            None => rings.push((meta.ring_epoch, present().collect())),
        }
        Ok(before.rebuild(rings))
    }
}
