//! Introduces a node without a leader to the members that it cannot connect to (see `docs/protocols.md#introductions`).
//!
//! Resuming needs a majority. This is for the case in which there is none without the node that was away.

use std::time::Duration;

use flotilla_admin::{EnrolAnswer, EnrolRequest, IntroducedNodes, Introduction};
use flotilla_base::causes;
use flotilla_consensus::ConsensusHealth;
use flotilla_peer::enrol;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{MemberError, SeedPeer, upkeep::CredentialRenewer};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between two rounds. A node answers ten requests a minute from one address.
const PAUSE: Duration = Duration::from_secs(7);
/// How long a round waits for members, most of which are probably down.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until it is dropped.
pub(super) async fn run(renewer: &CredentialRenewer, introduced: &IntroducedNodes) {
    let consensus = &renewer.client.consensus;
    loop {
        sleep(CHECK_INTERVAL).await;
        if !consensus.is_isolated() {
            // A current state says who is a member, and where.
            if !introduced.list().is_empty() && consensus.read_barrier().await.is_ok() {
                introduced.clear();
            }
            continue;
        }
        let receivers = receivers(renewer, introduced);
        if receivers.is_empty() || consensus.status().health != ConsensusHealth::Healthy {
            continue;
        }
        let round = receivers.iter().map(|receiver| async move {
            if let Err(error) = introduce(renewer, receiver).await {
                tracing::debug!(node = %receiver.node, error = causes(&error), "a member has taken no introduction");
            }
        });
        join_all(round).await;
        sleep(PAUSE).await;
    }
}

/// Returns the members that are silent or cannot find this node, and the nodes that have joined in its absence. Those
/// may know a newer authority. A member without a vote may be promoted, and must then know of this node's log.
fn receivers(renewer: &CredentialRenewer, introduced: &IntroducedNodes) -> Vec<SeedPeer> {
    let client = &renewer.client;
    let (cluster, health) = (client.consensus.view().load().cluster.clone(), client.health.load());
    let Some(own) = cluster.get(renewer.node).and_then(SeedPeer::of) else { return Vec::new() };
    let has_moved = own.addresses != client.addresses.peer;
    let members = client.consensus.status().members.into_iter().filter(|it| it.node != renewer.node);
    let apart = members.filter(|member| has_moved || health.is_suspect(member.node));
    let mut receivers: Vec<SeedPeer> = apart.filter_map(|member| SeedPeer::of(cluster.get(member.node)?)).collect();
    for node in introduced.list() {
        let is_apart = cluster.get(node.node).is_none() || health.is_suspect(node.node);
        let peer = SeedPeer { node: node.node, addresses: node.peer_addresses, spki: node.spki };
        if is_apart && !receivers.contains(&peer) {
            receivers.push(peer);
        }
    }
    receivers
}

/// Sends this node's introduction in the request that `wrap` makes. Returns the answer if one comes in time.
pub(super) async fn send(
    renewer: &CredentialRenewer,
    receiver: &SeedPeer,
    wrap: impl FnOnce(Box<Introduction>) -> EnrolRequest,
) -> Result<Option<EnrolAnswer>, MemberError> {
    let (identity, addresses) = (renewer.client.quic.identity(), renewer.client.addresses.peer.clone());
    let own =
        renewer.authorities.introduction(renewer.node, identity.key(), addresses).map_err(MemberError::Certify)?;
    let request = wrap(Box::new(own)).encode().map_err(MemberError::Answer)?;
    let sent = enrol::introduce(&receiver.addresses, receiver.spki, identity.key(), request);
    let Ok(answer) = timeout(ROUND_TIMEOUT, sent).await else { return Ok(None) };
    EnrolAnswer::decode(&answer.map_err(MemberError::Enrol)?).map(Some).map_err(MemberError::Answer)
}

async fn introduce(renewer: &CredentialRenewer, receiver: &SeedPeer) -> Result<(), MemberError> {
    match send(renewer, receiver, EnrolRequest::Introduce).await? {
        None | Some(EnrolAnswer::Introduced(None)) => Ok(()),
        Some(EnrolAnswer::Introduced(Some(issued))) => {
            let identity = renewer.client.quic.identity();
            let renewed = identity.renewed(&issued.certificate, &issued.authorities)?;
            if renewed.cluster != identity.cluster {
                return Err(MemberError::OtherCluster);
            }
            renewer.install(renewed).await
        }
        _ => Err(MemberError::Unproven),
    }
}
