//! Brings a node that hears no leader, or is lost, back into its cluster under its own id (see
//! `docs/protocols.md#lost-nodes`). The node neither stops nor restarts for that.
//!
//! It asks through the enrolment protocol, which identifies nodes by their public keys. That works even if this node's
//! certificate has expired, the cluster has another authority, or the leader is a node that this one has never seen.

use std::time::Duration;

use bytes::Bytes;
use flotilla_admin::{EnrolRequest, JoinParams, RejoinParams};
use flotilla_base::causes;
use flotilla_consensus::ConsensusHealth;
use flotilla_peer::{EnrolError, FaultKind, PeerRefusal};
use flotilla_registry::{NodeState, Refusal};
use flotilla_runtime::Backoff;
use tokio::time::{Instant, sleep};

use super::{EnrolmentClient, MemberError, upkeep::CredentialRenewer};
use crate::assemble::peer_port::Refusals;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pauses between requests. Each request that a cluster answers adds an entry to its log.
const RETRY: Backoff = Backoff { first: Duration::from_secs(2), max: Duration::from_secs(20) };
/// How long this node may hear no leader while another node does. An election takes less time.
const PASSED_OVER_AFTER: Duration = Duration::from_secs(4);
/// How recently another node must have heard its leader, for that leader to count as working.
const LEADER_HEARD_WITHIN_MS: u64 = 1_000;

/// Runs until it is dropped.
pub(super) async fn run(renewer: &CredentialRenewer, refusals: &Refusals) {
    let client = &renewer.client;
    let (mut pause, mut next_request, mut saw_leader) = (RETRY.first, Instant::now(), false);
    loop {
        sleep(CHECK_INTERVAL).await;
        let sees_leader = does_a_peer_hear_a_leader(client);
        let is_link_back = !std::mem::replace(&mut saw_leader, sees_leader) && sees_leader;
        let is_in_contact = !needs_contact(renewer, sees_leader);
        if is_in_contact || is_link_back {
            (pause, next_request) = (RETRY.first, Instant::now());
        }
        if is_in_contact || Instant::now() < next_request {
            continue;
        }
        match ask_to_resume(renewer).await {
            Ok(()) => {}
            Err(MemberError::Refused(Refusal::NodeGone(_))) => refusals.report(renewer.node, PeerRefusal::Lost),
            Err(MemberError::Enrol(EnrolError::Refused { refusal: PeerRefusal::Removed, .. })) => {
                refusals.report(renewer.node, PeerRefusal::Removed);
            }
            Err(error @ MemberError::Enrol(_)) => {
                tracing::debug!(error = causes(&error), "no node with a leader has answered this isolated node");
            }
            Err(error) => tracing::warn!(error = causes(&error), "this node cannot resume its place in the cluster"),
        }
        (next_request, pause) = (Instant::now() + pause, RETRY.next(pause));
    }
}

fn does_a_peer_hear_a_leader(client: &EnrolmentClient) -> bool {
    client.health.load().iter().any(|(_, peer)| {
        !peer.suspect && peer.sample.leader.is_some() && peer.sample.leader_heard_ms < LEADER_HEARD_WITHIN_MS
    })
}

fn needs_contact(renewer: &CredentialRenewer, sees_leader: bool) -> bool {
    let consensus = &renewer.client.consensus;
    let status = consensus.status();
    // A lost node that still has a vote receives the log.
    let is_lost =
        consensus.view().load().cluster.get(renewer.node).is_some_and(|own| own.record.state == NodeState::Lost);
    let is_passed_over = sees_leader && status.leader_heard >= PASSED_OVER_AFTER;
    // An old connection can bring entries, while a new one needs the authority that a rotation has made.
    let is_stuck = is_passed_over || consensus.is_waiting_for_keys();
    // A node whose consensus has stopped could not catch up, and would only be lost again.
    status.health == ConsensusHealth::Healthy && (status.is_isolated || is_lost || is_stuck)
}

async fn ask_to_resume(renewer: &CredentialRenewer) -> Result<(), MemberError> {
    let params = renewer.client.describe(renewer.node)?;
    let answered = match renewer.client.consensus.view().load().is_founded() {
        true => renewer.enrol(&EnrolRequest::Resume(params)).await,
        false => resume_without_state(renewer, *params).await,
    };
    match answered {
        // In a cluster with an older release, no lost node may resume.
        Err(MemberError::Enrol(EnrolError::Fault { source, .. })) if source.kind == FaultKind::Malformed => {
            renewer.request_certificate().await
        }
        answered => answered,
    }
}

/// Asks to resume, and applies again to a promoted node that has missed this node's admission. The id can stay, because
/// this node has applied nothing under it.
async fn resume_without_state(renewer: &CredentialRenewer, place: RejoinParams) -> Result<(), MemberError> {
    let (client, settings, request) =
        (&renewer.client, &renewer.settings, EnrolRequest::Resume(Box::new(place.clone())));
    let params = JoinParams {
        secret: Bytes::new(),
        node: place.node,
        name: settings.name.clone(),
        region: settings.region.clone(),
        zone: settings.zone.clone(),
        certificate_request: place.certificate_request,
        peer_addresses: place.peer_addresses,
        http_addresses: place.http_addresses,
        max_level: place.max_level,
        weight: 1,
        dr: settings.dr,
    };
    let reapplication = renewer.authorities.reapplication_with(client.quic.identity().key(), params);
    let if_unknown = EnrolRequest::Reapply(Box::new(reapplication));
    renewer.adopt(client.ask_even_if_unknown(&request, &if_unknown, &client.members()).await?).await
}
