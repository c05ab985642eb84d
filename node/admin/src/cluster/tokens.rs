//! Manages join tokens, and the approval of nodes that are waiting to join. A token's secret is returned once; the
//! state stores only its hash.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use flotilla_base::{Secret, Timestamp};
use flotilla_registry::Refusal;
use flotilla_runtime::{Host, Published};
use flotilla_service::{Permit, Proposer, ServiceError};
use flotilla_state::{ClusterNode, JoinRequest, JoinToken, Op, View};
use ipnet::IpNet;

use super::Nodes;
use crate::{Authorities, enrol, sha256::sha256};

pub(crate) const SECRET_BYTES: usize = 16;

/// The options of a new join token.
#[derive(Clone, Debug)]
pub struct JoinTokenOptions {
    pub name: Option<String>,
    pub network: Option<IpNet>,
    pub expires_in: Duration,
    pub uses: u32,
    pub approve: bool,
}

/// A new join token with its secret, which cannot be retrieved later.
pub struct NewJoinToken {
    pub token: JoinToken,
    pub secret: Secret,
    /// The SHA-256 of the cluster's CA certificate. A joining node uses it to check that it has reached the right
    /// cluster.
    pub authority: [u8; 32],
    /// The peer addresses that a joining node can contact.
    pub peer_addresses: Vec<String>,
}

/// The operator's side of joining: tokens, approvals and the bootstrap secret. [`crate::Enrolment`] answers the nodes.
pub struct Joining {
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) authorities: Authorities,
    pub(crate) proposer: Proposer,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) bootstrap_secret_file: OnceLock<PathBuf>,
}

impl Joining {
    /// Lets nodes join with the bootstrap secret in `file` instead of a token. Call this once, at startup.
    pub fn set_bootstrap_secret_file(&self, file: PathBuf) {
        let _ = self.bootstrap_secret_file.set(file);
    }

    pub(crate) fn bootstrap_secret_file(&self) -> Option<&Path> {
        self.bootstrap_secret_file.get().map(PathBuf::as_path)
    }

    /// Creates a join token.
    ///
    /// # Errors
    /// - `NotNow` if the cluster has no certificate authority, which means that this node has no peer port.
    /// - `Unavailable` if this node's clock is wrong.
    /// - `Refused(Limit)` if there are too many tokens.
    pub async fn create_join_token(
        &self,
        permit: Permit<'_>,
        options: JoinTokenOptions,
    ) -> Result<NewJoinToken, ServiceError> {
        self.proposer.check_clock()?;
        let view = self.view.load();
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let Some(authority) = newest.map(|authority| sha256(&authority.certificate)) else {
            let text = "this node has no peer port, so no other node can join it: give it a [peer] section";
            return Err(ServiceError::NotNow(text.to_owned()));
        };
        let secret: [u8; SECRET_BYTES] = self.host.entropy.bytes();
        let now = self.host.clock.now();
        let token = JoinToken {
            id: hex::encode(self.host.entropy.bytes::<4>()),
            hash: sha256(&secret),
            // The state machine overwrites this when it applies the change.
            created_at: now,
            expires_at: now.plus(options.expires_in),
            uses_left: options.uses,
            name: options.name,
            network: options.network.map(|network| network.trunc().to_string()),
            approve: options.approve,
        };
        self.proposer.propose_without_key(permit, Op::PutJoinToken(Box::new(token.clone()))).await?;
        let present = self.nodes.all().into_iter().filter(|node| !node.record.state.is_gone() && !node.suspect);
        let addresses =
            present.filter_map(|node| node.member).filter_map(|member| member.peer_addresses.into_iter().next());
        Ok(NewJoinToken { token, secret: Secret::new(secret), authority, peer_addresses: addresses.collect() })
    }

    /// Lists the join tokens in order of expiry, each with a flag that says whether it has expired.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn join_tokens(&self, _: Permit<'_>) -> Result<Vec<(JoinToken, bool)>, ServiceError> {
        let view = self.view.load();
        let now = self.now(view.meta.time);
        let mut tokens = view.tables().join_tokens()?;
        tokens.sort_by(|a, b| (a.expires_at, &a.id).cmp(&(b.expires_at, &b.id)));
        Ok(tokens
            .into_iter()
            .map(|token| (token.expires_at <= now, token))
            .map(|(is_expired, token)| (token, is_expired))
            .collect())
    }

    /// # Errors
    /// `Refused(NoJoinToken)` if no token has this id.
    pub async fn revoke_join_token(&self, permit: Permit<'_>, id: &str) -> Result<(), ServiceError> {
        self.proposer.propose(permit, Op::RevokeJoinToken { id: id.to_owned() }).await?;
        Ok(())
    }

    /// Lists the pending join requests, oldest first.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn join_requests(&self, _: Permit<'_>) -> Result<Vec<JoinRequest>, ServiceError> {
        let mut requests = self.view.load().tables().join_requests()?;
        requests.sort_by_key(|request| (request.at, request.spki));
        Ok(requests)
    }

    /// Approves a pending join request. The waiting node gets its credentials when it next tries to join.
    ///
    /// # Errors
    /// Fails unless exactly one request matches `fingerprint`. Also fails if the node's name is taken, or if the
    /// cluster already has the maximum number of nodes.
    pub async fn approve_join(&self, permit: Permit<'_>, fingerprint: &str) -> Result<ClusterNode, ServiceError> {
        let request = self.find_request(fingerprint).await?;
        enrol::approve(&self.authorities, permit, request).await
    }

    /// Rejects the pending join request whose fingerprint starts with `fingerprint`.
    ///
    /// # Errors
    /// Fails like [`Joining::find_request`].
    pub async fn refuse_join(&self, permit: Permit<'_>, fingerprint: &str) -> Result<JoinRequest, ServiceError> {
        let request = self.find_request(fingerprint).await?;
        self.proposer.propose(permit, Op::RefuseJoin { spki: request.spki }).await?;
        Ok(request)
    }

    /// Finds the join request whose fingerprint starts with `fingerprint`. If there is none, catches up with the leader
    /// and looks again.
    ///
    /// # Errors
    /// `Refused(NoJoinRequest)` if no request matches, and `Invalid` if several do.
    async fn find_request(&self, fingerprint: &str) -> Result<JoinRequest, ServiceError> {
        let look_up = || -> Result<Option<JoinRequest>, ServiceError> {
            let requests = self.view.load().tables().join_requests()?;
            let mut found = requests.into_iter().filter(|request| hex::encode(request.spki).starts_with(fingerprint));
            match (found.next(), found.next()) {
                (Some(_), Some(_)) => {
                    let why = "matches more than one waiting node: give more digits".to_owned();
                    Err(ServiceError::Invalid { member: "fingerprint", why })
                }
                (found, _) => Ok(found),
            }
        };
        if let Some(found) = look_up()? {
            return Ok(found);
        }
        self.proposer.barrier().await?;
        look_up()?.ok_or_else(|| Refusal::NoJoinRequest.into())
    }

    /// Returns the current time for expiry checks: the later of the local clock and `state_time`.
    ///
    /// `state_time` is the leader's clock as recorded in the Raft log. The local clock is needed too, because
    /// `state_time` may advance only once a minute.
    fn now(&self, state_time: Timestamp) -> Timestamp {
        self.host.clock.now().max(state_time)
    }
}
