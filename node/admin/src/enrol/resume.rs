//! Brings a member back into contact under its own id (see `docs/protocols.md#lost-nodes`).

use flotilla_base::NodeId;
use flotilla_registry::{NodeState, Refusal};
use flotilla_service::ServiceError;
use flotilla_state::Op;

use super::{EnrolAnswer, Enrolment, RejoinParams};

impl Enrolment {
    /// Gives `node` a new certificate and the current members, records where it is now, and ends its being lost.
    ///
    /// A lost node stays lost until it answers on its peer port. It may need this request's certificate for that, and
    /// then has to ask again.
    pub(super) async fn resume(&self, node: NodeId, params: RejoinParams) -> Result<EnrolAnswer, ServiceError> {
        let RejoinParams { certificate_request, peer_addresses, http_addresses, max_level, .. } = params;
        let credentials = self.authorities.certify(node, &certificate_request).await?;
        let known = self.view().cluster.get(node).cloned().ok_or(Refusal::NoNode(node))?;
        let is_answering = self.authorities.consensus.is_answering(node).await;
        // If the node answers at its recorded address, a request with another one comes from a copy of its folder.
        let has_moved = !is_answering && known.member.is_none_or(|member| member.peer_addresses != peer_addresses);
        if has_moved || known.record.max_level != max_level {
            self.propose(Op::Announce { node, peer_addresses, http_addresses, max_level }).await?;
        }
        if is_answering && known.record.state == NodeState::Lost {
            match self.propose(Op::SetNodeState { node, state: NodeState::Joining }).await {
                Ok(_) => tracing::info!(%node, name = known.record.name, "a lost node has resumed"),
                // Another node has answered the same request, and the leader has already made the node active.
                Err(ServiceError::Refused(Refusal::NodeTransition {
                    from: NodeState::Active | NodeState::Draining,
                    ..
                })) => {}
                Err(error) => return Err(error),
            }
        }
        self.admitted(node, credentials).await
    }
}
