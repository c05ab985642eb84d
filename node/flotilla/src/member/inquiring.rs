//! Asks silent nodes whether a promotion has left this node behind (see `docs/protocols.md#losing-the-majority`).
//!
//! The promoted node notifies the nodes that it knows. It does not know those that joined or moved while it was away.
//!
//! A silent node that answers may know none of the present members, and so has nobody to ask for its return. This node
//! therefore introduces itself to it, which also stops it if it leads a second cluster from an old snapshot.

use std::time::Duration;

use flotilla_admin::{EnrolAnswer, EnrolRequest};
use flotilla_base::causes;
use flotilla_peer::enrol;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{EnrolmentClient, MemberError, SeedPeer, introducing, upkeep::CredentialRenewer};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two rounds. A node answers ten requests a minute from one sender.
const PAUSE: Duration = Duration::from_secs(15);
/// How long to wait for each node, most of which are down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_INQUIRIES: usize = 16;

/// Runs until it is dropped.
pub(super) async fn run(renewer: &CredentialRenewer) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let receivers = receivers(renewer);
        if receivers.is_empty() {
            continue;
        }
        for batch in receivers.chunks(CONCURRENT_INQUIRIES) {
            let round = batch.iter().map(|receiver| async move {
                if let Err(error) = inquire(renewer, receiver).await {
                    tracing::debug!(node = %receiver.node, error = causes(&error), "a silent node has not answered");
                }
            });
            join_all(round).await;
        }
        sleep(PAUSE).await;
    }
}

/// Returns the silent and the lost nodes, if this node has to ask them. Without the voters, the others become isolated.
fn receivers(renewer: &CredentialRenewer) -> Vec<SeedPeer> {
    let (consensus, health) = (&renewer.client.consensus, renewer.client.health.load());
    let status = consensus.status();
    let has_vote = status.members.iter().any(|member| member.node == renewer.node && member.is_voter);
    if consensus.restart_reason().is_some() || !(has_vote || status.is_isolated) {
        return Vec::new();
    }
    let cluster = consensus.view().load().cluster.clone();
    let silent = cluster.present().filter(|node| health.is_suspect(node.id()));
    silent.chain(cluster.missing()).filter(|node| node.id() != renewer.node).filter_map(SeedPeer::of).collect()
}

async fn inquire(renewer: &CredentialRenewer, receiver: &SeedPeer) -> Result<(), MemberError> {
    let consensus = &renewer.client.consensus;
    match ask(&renewer.client, receiver).await? {
        None => {}
        Some(EnrolAnswer::Promotion(Some(promotion)))
            if renewer.authorities.obey_promotion(&receiver.spki, &promotion).await =>
        {
            tracing::warn!(by = %receiver.node, "another node was promoted; this node was left behind");
        }
        // An isolated node introduces itself anyway.
        Some(_) if consensus.is_isolated() => {}
        Some(_) => {
            let Ok(promotion) = consensus.view().load().tables().promotion() else { return Ok(()) };
            let (promotion, retired_keys) = (promotion.map(Box::new), renewer.authorities.retired_key_proofs());
            let wrap = |sender| EnrolRequest::IntroduceMajority { promotion, sender, retired_keys };
            introducing::send(renewer, receiver, wrap).await?;
        }
    }
    Ok(())
}

/// Asks `receiver` for a promotion that has ended this node's epoch. Returns the answer if one comes in time.
pub(super) async fn ask(client: &EnrolmentClient, receiver: &SeedPeer) -> Result<Option<EnrolAnswer>, MemberError> {
    let (identity, epoch) = (client.quic.identity(), client.consensus.view().load().meta.cluster_epoch);
    let request = EnrolRequest::Inquire { cluster: identity.cluster, epoch }.encode().map_err(MemberError::Answer)?;
    let pins = [receiver.spki];
    let sent = enrol::renew_or_introduce(&receiver.addresses, &pins, &identity, [request.clone(), request]);
    let Ok(answer) = timeout(RESPONSE_TIMEOUT, sent).await else { return Ok(None) };
    EnrolAnswer::decode(&answer.map_err(MemberError::Enrol)?).map(Some).map_err(MemberError::Answer)
}
