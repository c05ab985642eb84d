//! Admits nodes that have the bootstrap secret instead of a join token (see `docs/protocols.md#bootstrap`).
//!
//! Such a node presents a token secret that it has derived from the bootstrap secret.

use std::net::SocketAddr;

use flotilla_peer::BootstrapSecret;
use flotilla_registry::NodeState;
use flotilla_service::ServiceError;
use flotilla_state::Op;
use subtle::ConstantTimeEq;

use super::{EnrolAnswer, Enrolment, JoinParams, SeedStatus};
use crate::sha256::sha256;

impl EnrolAnswer {
    /// Returns the answer to a `Probe` request from the client whose key has the hash `client`.
    pub fn to_probe(secret: &BootstrapSecret, client: &[u8; 32], nonce: &[u8; 16], status: SeedStatus) -> Self {
        match secret.client_key() {
            Ok(key) if key.pin() == *client => Self::Seed { proof: secret.server_proof(nonce), status },
            _ => Self::Unproven,
        }
    }
}

impl Enrolment {
    pub(super) async fn answer_probe(&self, client: &[u8; 32], nonce: &[u8; 16]) -> EnrolAnswer {
        let view = self.view();
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let (Some(secret), Some(newest)) = (self.bootstrap_secret().await, newest) else {
            return EnrolAnswer::Unproven;
        };
        EnrolAnswer::to_probe(&secret, client, nonce, SeedStatus::Member { authority: sha256(&newest.certificate) })
    }

    /// Returns whether `presented` is the token secret that the bootstrap secret yields for the key `spki`.
    pub(super) async fn is_bootstrap_join(&self, spki: &[u8; 32], presented: &[u8]) -> bool {
        self.bootstrap_secret().await.is_some_and(|secret| secret.join_secret(spki).ct_eq(presented).into())
    }

    pub(super) async fn join_with_bootstrap_secret(
        &self,
        from: SocketAddr,
        spki: [u8; 32],
        mut params: JoinParams,
    ) -> Result<EnrolAnswer, ServiceError> {
        self.authorities.proposer.check_clock()?;
        self.authorities.proposer.barrier().await?;
        let predecessor = match &self.joining {
            Some(joining) => joining.nodes.free_name(&params.name, &params.region, params.dr, &spki).await?,
            None => None,
        };
        let cluster = self.view().cluster.clone();
        let replaced = cluster.missing().find(|it| it.record.name == params.name && it.record.region == params.region);
        params.weight = replaced.and_then(|node| node.member.as_ref()).map_or(params.weight, |member| member.weight);
        let answer = self.join_with_temporary_token(from, spki, params).await?;
        if let Some(node) = predecessor
            && let Err(error) = self.propose(Op::SetNodeState { node, state: NodeState::Removed }).await
        {
            tracing::debug!(%node, %error, "failed to remove a replaced node, which stays lost");
        }
        Ok(answer)
    }

    async fn bootstrap_secret(&self) -> Option<BootstrapSecret> {
        let file = self.joining.as_ref()?.bootstrap_secret_file()?;
        let read = BootstrapSecret::read(&self.authorities.host, file).await;
        read.inspect_err(|error| tracing::warn!(error = flotilla_base::causes(error), "no bootstrap secret to check"))
            .ok()
    }
}
