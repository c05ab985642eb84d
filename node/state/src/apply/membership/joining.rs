//! Admits nodes to the cluster: certificate authorities, join tokens, join requests and joins
//! (`docs/protocols.md#joining`).

use std::time::Duration;

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::{Member, NodeRecord, NodeState, Refusal};

use super::nodes::{check_addresses, check_weight};
use crate::{
    Authority, Cluster, ClusterNode, Join, JoinRequest, JoinToken, Outcome,
    apply::{Applier, OpError},
    format::{AUTHORITIES, JOIN_REQUESTS, JOIN_TOKENS, MEMBERS, NODES, PROCESSES, node_key, number_key},
};

/// Maximum number of nodes, not counting removed and lost ones. It is well above the largest tested cluster.
const MAX_NODES: usize = 128;

/// Maximum number of removed or lost nodes that are remembered. Forgetting a node does not help it to get back in: like
/// any unknown node, it then needs a join token.
const MAX_GONE_NODES: usize = 1_024;

const MAX_JOIN_TOKENS: usize = 256;
const MAX_JOIN_REQUESTS: usize = 256;

/// Maximum size of a certificate request. A typical one is about 1 KiB.
const MAX_CERTIFICATE_REQUEST_BYTES: usize = 8 << 10;
const MAX_NAME_BYTES: usize = 64;

/// How long a token is kept after it expires, so that it can be reported as expired rather than unknown.
const TOKEN_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const REQUEST_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

impl Applier<'_, '_> {
    pub(in crate::apply) fn put_authority(&mut self, authority: &Authority) -> Result<Outcome, OpError> {
        let stored = self.tables().authorities()?;
        if stored.iter().any(|stored| stored.id == authority.id) {
            return Err(Refusal::AuthorityExists(authority.id).into());
        }
        let (retired, stored): (Vec<_>, Vec<_>) = stored.into_iter().partition(|stored| stored.retired);
        check_limit("authorities", stored.len(), Cluster::MAX_AUTHORITIES)?;
        // Make room for the new authority by deleting the oldest retired ones, if necessary. Also delete any retired
        // one that has expired. This is safe, because retired authorities are kept only for information.
        let room = Cluster::MAX_AUTHORITIES - stored.len() - 1;
        let surplus = retired.len().saturating_sub(room);
        for (at, retired) in retired.into_iter().enumerate() {
            if at < surplus || retired.not_after < self.meta.time {
                self.remove(AUTHORITIES, number_key(retired.id))?;
            }
        }
        self.put(AUTHORITIES, number_key(authority.id), authority)?;
        Ok(Outcome::Done)
    }

    /// Retires an authority. Refused for the last active one, because no node would be trusted any more.
    pub(in crate::apply) fn retire_authority(&mut self, id: u64) -> Result<Outcome, OpError> {
        let authority = self.tables().authority(id)?.ok_or(Refusal::NoAuthority(id))?;
        let others = self.tables().authorities()?;
        if !others.iter().any(|other| other.id != id && !other.retired) {
            return Err(Refusal::BadSetting("authority".into()).into());
        }
        self.put(AUTHORITIES, number_key(id), &Authority { retired: true, ..authority })?;
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn check_authority(&self, id: u64) -> Result<(), OpError> {
        match self.tables().authority(id)? {
            Some(authority) if !authority.retired => Ok(()),
            _ => Err(Refusal::NoAuthority(id).into()),
        }
    }

    pub(in crate::apply) fn put_join_token(&mut self, token: JoinToken) -> Result<Outcome, OpError> {
        let stored = self.tables().join_tokens()?;
        let is_new = stored.iter().all(|stored| stored.id != token.id && stored.hash != token.hash);
        let is_usable = token.uses_left > 0 && token.expires_at > self.meta.time;
        if !is_new || !is_usable || token.id.is_empty() || token.id.len() > MAX_NAME_BYTES {
            return Err(Refusal::BadSetting("token".into()).into());
        }
        check_limit("join tokens", stored.len(), MAX_JOIN_TOKENS)?;
        let token = JoinToken { created_at: self.meta.time, ..token };
        self.put(JOIN_TOKENS, token.hash.to_vec(), &token)?;
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn revoke_join_token(&mut self, id: &str) -> Result<Outcome, OpError> {
        let stored = self.tables().join_tokens()?;
        let token = stored.into_iter().find(|token| token.id == id).ok_or(Refusal::NoJoinToken)?;
        self.remove(JOIN_TOKENS, token.hash.to_vec())?;
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn request_join(&mut self, request: JoinRequest) -> Result<Outcome, OpError> {
        if let Some(node) = self.find_by_key_pair(&request.spki)? {
            return Ok(Outcome::Joined(Box::new(node)));
        }
        if self.tables().join_request(&request.spki)?.is_some() {
            return Ok(Outcome::Done);
        }
        check_names([&request.name, &request.region, &request.zone])?;
        check_addresses(&request.peer_addresses)?;
        check_addresses(&request.http_addresses)?;
        if request.certificate_request.len() > MAX_CERTIFICATE_REQUEST_BYTES || request.source.len() > MAX_NAME_BYTES {
            return Err(Refusal::BadSetting("request".into()).into());
        }
        let token = self.usable_token(&request.token, &request.name)?;
        check_limit("join requests", self.tables().join_requests()?.len(), MAX_JOIN_REQUESTS)?;
        self.consume_token(token)?;
        let request = JoinRequest { at: self.meta.time, ..request };
        self.put(JOIN_REQUESTS, request.spki.to_vec(), &request)?;
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn refuse_join(&mut self, spki: &[u8; 32]) -> Result<Outcome, OpError> {
        self.tables().join_request(spki)?.ok_or(Refusal::NoJoinRequest)?;
        self.remove(JOIN_REQUESTS, spki.to_vec())?;
        Ok(Outcome::Done)
    }

    /// Admits a new node. A repeated join with the same key pair gets the same reply and uses no token, because the
    /// first reply may have been lost.
    pub(in crate::apply) fn join(&mut self, join: Join) -> Result<Outcome, OpError> {
        let Join { token, record, member } = join;
        if let Some(node) = self.find_by_key_pair(&member.spki)? {
            return Ok(Outcome::Joined(Box::new(node)));
        }
        self.check_new_node(&record, &member, None)?;
        let token = match token {
            Some(hash) => {
                let token = self.usable_token(&hash, &record.name)?;
                if token.approve {
                    return Err(Refusal::ApprovalNeeded.into());
                }
                Some(token)
            }
            None => {
                self.tables().join_request(&member.spki)?.ok_or(Refusal::NoJoinRequest)?;
                None
            }
        };
        if let Some(token) = token {
            self.consume_token(token)?;
        }
        self.remove(JOIN_REQUESTS, member.spki.to_vec())?;
        self.admit(record, member)
    }

    /// Lets node `old` rejoin the cluster under a new id. It must have the same key pair as before, and keeps its
    /// weight and its disaster recovery flag.
    ///
    /// This is allowed for a node that was declared lost, but refused for one that was removed.
    pub(in crate::apply) fn rejoin(
        &mut self,
        old: NodeId,
        record: NodeRecord,
        member: Member,
    ) -> Result<Outcome, OpError> {
        let stored = self.tables().node(old)?.ok_or(Refusal::NoNode(old))?;
        let pin = self.tables().member(old)?.map(|member| member.spki);
        if pin != Some(member.spki) {
            return Err(Refusal::OtherKeyPair(old).into());
        }
        // If this key pair already has a new node id, the request is a retry of a rejoin that succeeded. Repeat the
        // answer, because the first one may have been lost.
        if let Some(node) = self.find_by_key_pair(&member.spki)?.filter(|node| node.id() != old) {
            return Ok(Outcome::Joined(Box::new(node)));
        }
        if stored.state == NodeState::Removed {
            return Err(Refusal::NodeGone(old).into());
        }
        if record.name != stored.name {
            return Err(Refusal::BadSetting("name".into()).into());
        }
        self.check_new_node(&record, &member, Some(old))?;
        let mut replaced = ClusterNode { record: stored, member: self.tables().member(old)? };
        let was_for_recovery = replaced.takes_part() && replaced.is_marked_for_recovery()
            || self.tables().rejoining_for_recovery()?.contains(&old);
        replaced.record.state = NodeState::Removed;
        let (weight, dr) =
            replaced.member.as_ref().map_or((member.weight, member.dr), |stored| (stored.weight, stored.dr));
        if let Some(member) = &mut replaced.member {
            member.weight = 0;
        }
        self.change_node(&replaced)?;
        let (new, was_draining) = (record.id, self.tables().drains()?.contains(&old));
        self.record_drain(old, false)?;
        let joined = self.admit(record, Member { weight, dr, ..member })?;
        self.record_drain(new, was_draining)?;
        self.record_rejoining(new, was_for_recovery && self.meta.keeps_rejoining_recovery_nodes())?;
        Ok(joined)
    }

    /// Checks that a node may join, replacing `old` if given.
    fn check_new_node(&self, record: &NodeRecord, member: &Member, old: Option<NodeId>) -> Result<(), OpError> {
        check_names([&record.name, &record.region, &record.zone])?;
        check_addresses(&member.peer_addresses)?;
        check_addresses(&member.http_addresses)?;
        check_weight(member.weight)?;
        self.check_supported_level(record.max_level)?;
        self.check_authority(member.authority)?;
        if member.node != record.id {
            return Err(Refusal::BadSetting("node".into()).into());
        }
        let nodes = self.tables().cluster_nodes()?;
        match nodes.get(&record.id) {
            Some(stored) if stored.record.state.is_gone() => return Err(Refusal::NodeGone(record.id).into()),
            Some(_) => return Err(Refusal::NodeExists(record.id).into()),
            None => {}
        }
        let others = nodes.values().filter(|node| !node.record.state.is_gone() && Some(node.id()) != old);
        let names: Vec<&str> = others.map(|node| node.record.name.as_str()).collect();
        if names.contains(&record.name.as_str()) {
            return Err(Refusal::NodeNameTaken(record.name.clone()).into());
        }
        check_limit("nodes", names.len(), MAX_NODES)?;
        Ok(())
    }

    /// Records a node as joining. It gets no share of the hash ring, and so owns no blobs, until it is active.
    fn admit(&mut self, record: NodeRecord, member: Member) -> Result<Outcome, OpError> {
        let record = NodeRecord { state: NodeState::Joining, joined_at: self.meta.time, ..record };
        let member = Member { placed: 0, maintenance_until: None, ..member };
        let known = self.tables().nodes()?;
        self.end_resumable(|id| known.iter().any(|lost| lost.id == id && lost.name == record.name))?;
        let departures = self.tables().departures()?;
        for lost in known.iter().filter(|node| node.state == NodeState::Lost && !departures.contains_key(&node.id)) {
            if lost.name == record.name && lost.region == record.region {
                self.record_departure(lost.id)?;
            }
        }
        self.put(NODES, node_key(record.id), &record)?;
        self.put(MEMBERS, node_key(record.id), &member)?;
        self.forget_gone()?;
        Ok(Outcome::Joined(Box::new(ClusterNode { record, member: Some(member) })))
    }

    fn forget_gone(&mut self) -> Result<(), OpError> {
        let nodes = self.tables().nodes()?.into_iter();
        let mut gone: Vec<(Timestamp, NodeId)> =
            nodes.filter(|node| node.state.is_gone()).map(|node| (node.joined_at, node.id)).collect();
        gone.sort_unstable();
        let surplus = gone.len().saturating_sub(MAX_GONE_NODES);
        for (_, node) in gone.into_iter().take(surplus) {
            for table in [NODES, MEMBERS, PROCESSES] {
                self.remove(table, node_key(node))?;
            }
            self.end_resumable(|id| id == node)?;
        }
        Ok(())
    }

    fn find_by_key_pair(&self, spki: &[u8; 32]) -> Result<Option<ClusterNode>, OpError> {
        let present = self.tables().cluster_nodes()?.into_values().filter(|node| !node.record.state.is_gone());
        let mut stored = present.filter(|node| node.member.as_ref().is_some_and(|member| member.spki == *spki));
        Ok(stored.next())
    }

    fn usable_token(&self, hash: &[u8; 32], name: &str) -> Result<JoinToken, OpError> {
        let token = self.tables().join_token(hash)?.ok_or(Refusal::NoJoinToken)?;
        if token.expires_at <= self.meta.time {
            return Err(Refusal::JoinTokenExpired.into());
        }
        if token.uses_left == 0 {
            return Err(Refusal::JoinTokenUsedUp.into());
        }
        if token.name.as_ref().is_some_and(|expected| expected != name) {
            return Err(Refusal::JoinTokenOfAnother.into());
        }
        Ok(token)
    }

    fn consume_token(&mut self, token: JoinToken) -> Result<(), OpError> {
        let token = JoinToken { uses_left: token.uses_left.saturating_sub(1), ..token };
        self.put(JOIN_TOKENS, token.hash.to_vec(), &token)?;
        Ok(())
    }

    pub(in crate::apply) fn expire_joins(&mut self) -> Result<(), OpError> {
        let now = self.meta.time;
        for token in self.tables().join_tokens()? {
            if now.since(token.expires_at) >= TOKEN_RETENTION {
                self.remove(JOIN_TOKENS, token.hash.to_vec())?;
            }
        }
        for request in self.tables().join_requests()? {
            if now.since(request.at) >= REQUEST_RETENTION {
                self.remove(JOIN_REQUESTS, request.spki.to_vec())?;
            }
        }
        Ok(())
    }
}

fn check_limit(what: &str, stored: usize, limit: usize) -> Result<(), Refusal> {
    if stored >= limit {
        return Err(Refusal::Limit { what: what.into(), limit: limit as u64 });
    }
    Ok(())
}

fn check_names(names: [&String; 3]) -> Result<(), Refusal> {
    let is_valid = |name: &str| {
        !name.is_empty() && name.len() <= MAX_NAME_BYTES && !name.chars().any(|c| c.is_control() || c.is_whitespace())
    };
    if !names.into_iter().all(|name| is_valid(name)) {
        return Err(Refusal::BadSetting("name".into()));
    }
    Ok(())
}
