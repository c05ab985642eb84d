//! The server side of enrolment: admits nodes that present a valid join token, and renews the credentials of members.
//! The transport authenticates members and rate-limits requests. See `docs/protocols.md#joining`.
//!
//! Invariants:
//! - The cluster's keys are sent only in an `Admitted` response, and only to a sender that holds the admitted node's
//!   key pair.
//! - A repeated request with the same key pair gets the same response, and does not use up the token again.
//! - A token is reported as unknown only after this node has caught up with the leader.

mod bootstrap;
mod introduction;
mod left_behind;
mod metrics;
mod resume;
mod rolled_back;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{NodeId, Timestamp, causes};
use flotilla_peer::{Enrol, Fault, FaultKind, IssuedCertificate, ProvenIdentity, request_pin};
use flotilla_registry::{Member, NodeRecord, NodeState, Refusal};
use flotilla_runtime::BoxFuture;
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{ClusterNode, Join, JoinRequest, JoinToken, Op, Outcome, View};
pub use introduction::IntroducedNodes;
use ipnet::IpNet;
use prometheus_client::registry::Registry;
use subtle::ConstantTimeEq;
pub use wire::{
    Admitted, EnrolAnswer, EnrolRequest, EnrolledMember, Introduction, JoinParams, Reapplication, RejoinParams,
    SeedStatus,
};

use crate::{
    Authorities, Joining, NodeCredentials,
    authorities::is_bad_request,
    enrol::metrics::{EnrolOutcome, Metrics},
    sha256::sha256,
};

/// The retry delay for a returning node if this node does not know yet that the cluster has declared it lost. Another
/// node may already know.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The lifetime of a token that is stored for one request. It matters only if this node stops before it has revoked the
/// token.
const TEMPORARY_TOKEN_LIFETIME: Duration = Duration::from_secs(300);

/// Answers the requests of nodes that join, rejoin or renew their certificates.
pub struct Enrolment {
    authorities: Authorities,
    /// `None` if only join tokens admit nodes.
    joining: Option<Arc<Joining>>,
    introduced: OnceLock<IntroducedNodes>,
    metrics: Metrics,
}

impl Enrol for Enrolment {
    fn enrol(&self, from: SocketAddr, proven: ProvenIdentity, request: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async move {
            let answered = match EnrolRequest::decode(&request) {
                Ok(request) => self.answer(from, proven, request).await,
                Err(error) => {
                    self.metrics.count(EnrolOutcome::Malformed);
                    return Err(Fault::new(FaultKind::Malformed, error.to_string()));
                }
            };
            let answer = match answered {
                Ok(answer) => answer,
                // Return a refusal as a normal response, so that the joining node can report why it was rejected.
                Err(ServiceError::Refused(refusal)) => EnrolAnswer::Refused(refusal),
                Err(error) if is_bad_request(&error) => {
                    self.metrics.count(EnrolOutcome::Malformed);
                    return Err(Fault::new(FaultKind::Malformed, causes(&error)));
                }
                Err(error @ (ServiceError::Unavailable { .. } | ServiceError::Apart(_))) => {
                    self.metrics.count(EnrolOutcome::Failed);
                    return Err(Fault::new(FaultKind::Busy, error.to_string()));
                }
                Err(error) => {
                    self.metrics.count(EnrolOutcome::Failed);
                    tracing::error!(%from, error = causes(&error), "enrolment failed");
                    // Do not reveal internal details to an unauthenticated peer.
                    return Err(Fault::new(FaultKind::Failed, "enrolment failed; see the node's log"));
                }
            };
            self.log_answer(from, &answer);
            answer.encode().map_err(|error| Fault::failed(&error))
        })
    }
}

/// Returns the id that the node with the key `spki` has now, unless that node was removed.
pub fn node_with_key(view: &View, spki: &[u8; 32]) -> Option<NodeId> {
    let with_key = view.cluster.nodes.values().filter(|node| node.member.as_ref().is_some_and(|it| it.spki == *spki));
    let is_removed = |node: &ClusterNode| node.record.state == NodeState::Removed;
    let newest = with_key.max_by_key(|node| (!node.record.state.is_gone(), node.record.joined_at, !is_removed(node)));
    newest.filter(|node| !is_removed(node)).map(ClusterNode::id)
}

impl Enrolment {
    pub fn new(authorities: Authorities, registry: &mut Registry) -> Self {
        Self { authorities, joining: None, introduced: OnceLock::new(), metrics: Metrics::register(registry) }
    }

    /// Also admits nodes that have the bootstrap secret, once `joining` has been given one.
    pub(crate) fn with_joining(self, joining: Arc<Joining>) -> Self {
        Self { joining: Some(joining), ..self }
    }

    fn view(&self) -> Arc<View> {
        self.authorities.view.load()
    }

    async fn propose(&self, op: Op) -> Result<Outcome, ServiceError> {
        self.authorities.proposer.propose_as_node(op).await
    }

    async fn answer(
        &self,
        from: SocketAddr,
        proven: ProvenIdentity,
        request: EnrolRequest,
    ) -> Result<EnrolAnswer, ServiceError> {
        match (request, proven.node) {
            (EnrolRequest::Join(params), _) => self.join(from, proven.spki, *params).await,
            (EnrolRequest::Renew { certificate_request }, Some(node)) => {
                let credentials = self.authorities.certify(node, &certificate_request).await?;
                self.admitted(node, credentials).await
            }
            (EnrolRequest::Rejoin(params), Some(node)) => self.rejoin(node, proven.spki, *params).await,
            (EnrolRequest::Return(params), Some(node)) => {
                let cluster = self.view().cluster.clone();
                if cluster.get(node).is_none() || cluster.admits(node) {
                    return Err(ServiceError::Unavailable { retry_after: RETRY_AFTER });
                }
                self.rejoin(node, proven.spki, *params).await
            }
            (EnrolRequest::Resume(params), Some(node)) => self.resume(node, *params).await,
            (EnrolRequest::Introduce(sender), _) => self.introduce(proven.spki, &sender, &[]),
            (EnrolRequest::IntroduceMajority { promotion, sender, retired_keys }, _) => {
                self.introduce_majority(proven.spki, &sender, promotion.as_deref(), &retired_keys).await
            }
            (EnrolRequest::Promoted(promotion), _) => Ok(self.handle_promotion_notice(&proven.spki, &promotion).await),
            (EnrolRequest::PromotedAndIntroduce(promotion, sender), _) => {
                Ok(self.handle_introducing_notice(proven.spki, &sender, &promotion).await)
            }
            (EnrolRequest::Inquire { cluster, epoch }, _) => self.answer_inquiry(cluster, epoch),
            (EnrolRequest::Reapply(sender), _) => self.reapply(from, proven.spki, *sender).await,
            (EnrolRequest::Probe { nonce }, _) => Ok(self.answer_probe(&proven.spki, &nonce).await),
            (
                EnrolRequest::Renew { .. }
                | EnrolRequest::Rejoin(_)
                | EnrolRequest::Return(_)
                | EnrolRequest::Resume(_),
                None,
            ) => Ok(EnrolAnswer::Unproven),
        }
    }

    async fn join(&self, from: SocketAddr, proven: [u8; 32], params: JoinParams) -> Result<EnrolAnswer, ServiceError> {
        let spki = pin(&params.certificate_request)?;
        // The key in the certificate request must be the one that the sender proved to hold in the TLS handshake.
        // Otherwise the request may be a replay.
        if spki != proven {
            return Ok(EnrolAnswer::Unproven);
        }
        match self.is_bootstrap_join(&spki, &params.secret).await {
            true => self.join_with_bootstrap_secret(from, spki, params).await,
            false => self.join_with_token(from, spki, params).await,
        }
    }

    async fn join_with_token(
        &self,
        from: SocketAddr,
        spki: [u8; 32],
        params: JoinParams,
    ) -> Result<EnrolAnswer, ServiceError> {
        let token = self.find_token(params.secret.as_ref()).await?;
        if !is_allowed_source(&token, from) || token.name.as_ref().is_some_and(|name| *name != params.name) {
            return Err(Refusal::JoinTokenOfAnother.into());
        }
        // Reject an expired token here, using this node's clock. The later check in the state machine is not enough,
        // because it uses the time in the Raft log. That time stands still while the voters' clocks are unknown or
        // disagree.
        //
        // Skip this for a token that needs an operator's approval, because the approval may come after the token has
        // expired.
        if !token.approve && token.expires_at <= self.authorities.host.clock.now().max(self.view().meta.time) {
            return Err(Refusal::JoinTokenExpired.into());
        }
        // If the node is already a member, only give it its credentials. This happens if the response to its earlier
        // request was lost, or if an operator has approved that request since. It may have been declared lost meanwhile.
        let cluster = self.view().cluster.clone();
        let resuming =
            node_with_key(&self.view(), &spki).filter(|node| *node == params.node && cluster.may_resume(*node));
        if let Some(node) = cluster.by_spki(&spki).map(ClusterNode::id).or(resuming) {
            let credentials = self.authorities.certify(node, &params.certificate_request).await?;
            return self.admitted(node, credentials).await;
        }
        if token.approve {
            // A waiting request has no place for the mark, so the node would silently be an ordinary one.
            if params.dr {
                return Err(Refusal::BadSetting("node.dr, with a token that needs approval".into()).into());
            }
            let request = pending_request(from, &token, spki, params);
            let certificate_request = request.certificate_request.clone();
            return match self.propose(Op::RequestJoin(Box::new(request))).await? {
                Outcome::Joined(node) => {
                    let credentials = self.authorities.certify(node.id(), &certificate_request).await?;
                    self.admitted(node.id(), credentials).await
                }
                _ => Ok(EnrolAnswer::Waiting { fingerprint: spki }),
            };
        }
        let (authority, issued) = self.authorities.issue(params.node, &params.certificate_request)?;
        let record = NodeRecord {
            id: params.node,
            name: params.name,
            region: params.region,
            zone: params.zone,
            max_level: params.max_level,
            state: NodeState::Joining,
            // The state machine sets this when it applies the change.
            joined_at: Timestamp::default(),
        };
        let member = member(params.node, params.peer_addresses, params.http_addresses, authority, &issued);
        let member = Member { weight: params.weight, dr: params.dr, ..member };
        let join = Join { token: Some(token.hash), record, member };
        let node = match self.propose(Op::Join(Box::new(join))).await? {
            Outcome::Joined(node) => node,
            _ => return Err(ServiceError::Unexpected("Join")),
        };
        let is_recorded = node.member.as_ref().is_some_and(|member| member.serial == issued.serial);
        let credentials = match is_recorded {
            true => self.authorities.credentials(issued.certificate),
            false => self.authorities.certify(node.id(), &params.certificate_request).await?,
        };
        self.admitted(node.id(), credentials).await
    }

    /// Admits a node that has proved its right in another way. A token with its secret is stored just long enough for
    /// that, so the state machine applies the same rules as for any other join.
    async fn join_with_temporary_token(
        &self,
        from: SocketAddr,
        spki: [u8; 32],
        params: JoinParams,
    ) -> Result<EnrolAnswer, ServiceError> {
        let hash = sha256(&params.secret);
        let id = format!("bootstrap-{}", hex::encode(&spki[..8]));
        if self.view().tables().join_tokens()?.iter().any(|token| token.id == id) {
            self.propose(Op::RevokeJoinToken { id: id.clone() }).await?;
        }
        let now = self.authorities.host.clock.now();
        let token = JoinToken {
            id: id.clone(),
            hash,
            created_at: now,
            expires_at: now.plus(TEMPORARY_TOKEN_LIFETIME),
            uses_left: 1,
            name: Some(params.name.clone()),
            network: None,
            approve: false,
        };
        self.propose(Op::PutJoinToken(Box::new(token))).await?;
        let answer = self.join_with_token(from, spki, params).await;
        if let Err(error) = self.propose(Op::RevokeJoinToken { id }).await {
            tracing::debug!(%error, "failed to revoke a temporary join token, which expires by itself");
        }
        answer
    }

    /// Readmits a member that lost its log. It gets a new id, and keeps its name, location and key pair.
    async fn rejoin(&self, old: NodeId, proven: [u8; 32], params: RejoinParams) -> Result<EnrolAnswer, ServiceError> {
        if pin(&params.certificate_request)? != proven {
            return Err(Refusal::OtherKeyPair(old).into());
        }
        // An outdated state would name an id of an earlier attempt, whose refusal ends the node.
        self.authorities.proposer.barrier().await?;
        let view = self.view();
        // A copy of the node's folder may have rejoined meanwhile, and its id is then the one to replace.
        let old = node_with_key(&view, &proven).filter(|node| *node != params.node).unwrap_or(old);
        // A node that rejoins has given up its id, so an answer comes from another process with the same key.
        if self.authorities.consensus.is_answering(old).await {
            tracing::warn!(node = %old, "a copy of a running node's folder asks to replace it; refusing while it runs");
            return Err(ServiceError::Unavailable { retry_after: RETRY_AFTER });
        }
        let existing = view.cluster.get(old).ok_or(Refusal::NoNode(old))?;
        let (authority, issued) = self.authorities.issue(params.node, &params.certificate_request)?;
        let record = NodeRecord {
            id: params.node,
            max_level: params.max_level,
            state: NodeState::Joining,
            ..existing.record.clone()
        };
        let previous = existing.member.as_ref();
        let member = member(params.node, params.peer_addresses, params.http_addresses, authority, &issued);
        let member = Member {
            weight: previous.map_or(1, |previous| previous.weight),
            dr: previous.is_some_and(|previous| previous.dr),
            ..member
        };
        let op = Op::Rejoin { old, record: Box::new(record), member: Box::new(member) };
        match self.propose(op).await? {
            Outcome::Joined(node) if node.id() == params.node => {
                self.admitted(node.id(), self.authorities.credentials(issued.certificate)).await
            }
            Outcome::Joined(node) => {
                let credentials = self.authorities.certify(node.id(), &params.certificate_request).await?;
                self.admitted(node.id(), credentials).await
            }
            _ => Err(ServiceError::Unexpected("Rejoin")),
        }
    }

    /// Finds a join token by the hash of its secret. If it is not found, catches up with the leader and looks again,
    /// because another node may have just created it.
    async fn find_token(&self, secret: &[u8]) -> Result<JoinToken, ServiceError> {
        let hash = sha256(secret);
        let look_up = || self.view().tables().join_token(&hash);
        let mut found = look_up()?;
        if found.is_none() {
            self.authorities.proposer.barrier().await?;
            found = look_up()?;
        }
        // Compare the hashes in constant time. The lookup above is not constant-time, which is safe: its timing could
        // only leak information about the hash, not about the secret.
        let found = found.filter(|token| bool::from(token.hash.ct_eq(&hash)));
        Ok(found.ok_or(Refusal::NoJoinToken)?)
    }

    async fn admitted(&self, node: NodeId, credentials: NodeCredentials) -> Result<EnrolAnswer, ServiceError> {
        let keys = self.authorities.keys_for(node).await?;
        let view = self.view();
        let mut members: Vec<_> = view.cluster.present().filter_map(EnrolledMember::of).collect();
        // The new node accepts the state only from a listed node, and any voter may be the leader.
        let group = self.authorities.consensus.status().members;
        members.sort_by_key(|listed| !group.iter().any(|member| member.node == listed.node && member.is_voter));
        members.truncate(EnrolledMember::MAX);
        Ok(EnrolAnswer::Admitted(Box::new(Admitted {
            cluster: view
                .meta
                .cluster
                .ok_or(ServiceError::Unexpected("enrolling a node before the cluster was founded"))?,
            node,
            level: view.meta.level,
            account_id: view.settings.account_id.clone(),
            home_region: view.settings.home_region.clone(),
            certificate: credentials.certificate,
            authorities: credentials.authorities,
            members,
            keys,
        })))
    }

    fn log_answer(&self, from: SocketAddr, answer: &EnrolAnswer) {
        match answer {
            EnrolAnswer::Admitted(admitted) => {
                tracing::info!(%from, node = %admitted.node, "admitted a node or renewed its credentials");
                self.metrics.count(EnrolOutcome::Admitted);
            }
            EnrolAnswer::Waiting { fingerprint } => {
                tracing::info!(%from, fingerprint = hex::encode(fingerprint), "a node is waiting for approval to join");
                self.metrics.count(EnrolOutcome::Waiting);
            }
            EnrolAnswer::Refused(refusal) => {
                tracing::info!(%from, %refusal, "refused an enrolment request");
                self.metrics.count(if *refusal == Refusal::NoJoinToken {
                    EnrolOutcome::UnknownToken
                } else {
                    EnrolOutcome::Refused
                });
            }
            EnrolAnswer::Unproven => self.metrics.count(EnrolOutcome::Unproven),
            EnrolAnswer::Seed { .. } | EnrolAnswer::Promotion(_) => {}
            EnrolAnswer::Introduced(_) => tracing::info!(%from, "a member without a leader has introduced itself"),
            EnrolAnswer::LeftBehind => tracing::warn!(%from, "another node was promoted; this node was left behind"),
        }
    }
}

/// Approves a pending join request. The node gets its credentials the next time it tries to join.
///
/// # Errors
/// `Refused` if the request no longer exists, the node's name is taken, or the cluster has the maximum number of nodes.
pub(crate) async fn approve(
    authorities: &Authorities,
    permit: Permit<'_>,
    request: JoinRequest,
) -> Result<ClusterNode, ServiceError> {
    let node = NodeId(authorities.host.entropy.u64());
    // Issue a throwaway certificate. This validates the request, and yields the details that the cluster stores about
    // the new member. The joining node gets its real certificate later, when it asks again and proves that it holds the
    // private key.
    let (authority, issued) = authorities.issue(node, &request.certificate_request)?;
    let record = NodeRecord {
        id: node,
        name: request.name,
        region: request.region,
        zone: request.zone,
        max_level: request.max_level,
        state: NodeState::Joining,
        // The state machine sets this when it applies the change.
        joined_at: Timestamp::default(),
    };
    let member = member(node, request.peer_addresses, request.http_addresses, authority, &issued);
    let join = Join { token: None, record, member };
    match authorities.proposer.propose(permit, Op::Join(Box::new(join))).await? {
        Outcome::Joined(node) => Ok(*node),
        _ => Err(ServiceError::Unexpected("Join")),
    }
}

fn pin(certificate_request: &[u8]) -> Result<[u8; 32], ServiceError> {
    request_pin(certificate_request).map_err(ServiceError::Authority)
}

fn is_allowed_source(token: &JoinToken, from: SocketAddr) -> bool {
    let network = token.network.as_ref().map(|network| network.parse::<IpNet>());
    match network {
        None => true,
        Some(Ok(network)) => network.contains(&from.ip().to_canonical()),
        Some(Err(_)) => false,
    }
}

fn pending_request(from: SocketAddr, token: &JoinToken, spki: [u8; 32], params: JoinParams) -> JoinRequest {
    JoinRequest {
        token: token.hash,
        spki,
        certificate_request: params.certificate_request,
        name: params.name,
        region: params.region,
        zone: params.zone,
        peer_addresses: params.peer_addresses,
        http_addresses: params.http_addresses,
        max_level: params.max_level,
        source: from.ip().to_canonical().to_string(),
        // The state machine sets this when it applies the change.
        at: Timestamp::default(),
    }
}

/// Builds a node's member record with the default settings: weight 1, and not a disaster recovery node.
fn member(
    node: NodeId,
    peer_addresses: Vec<String>,
    http_addresses: Vec<String>,
    authority: u64,
    issued: &IssuedCertificate,
) -> Member {
    Member {
        node,
        peer_addresses,
        http_addresses,
        spki: issued.spki,
        authority,
        serial: issued.serial,
        certificate_not_after: issued.not_after,
        weight: 1,
        dr: false,
        maintenance_until: None,
        placed: 0,
    }
}
