//! Tells lost nodes that the cluster has continued without them. That happens in a forced *promotion*, in which one
//! surviving node takes over the cluster (see `docs/protocols.md#losing-the-majority`).
//!
//! The lost nodes may still be running as a cluster of their own. The two sides then refuse each other's normal
//! connections, even after the network heals. So the notice is sent through the protocol for joining, which is open to
//! anyone. It is signed by the cluster's certificate authority.
//!
//! Both the current leader and the promoted node send the notice. A lost node may not know the leader, and accepts its
//! introduction only if both still have the same cluster key. A node that neither of them knows finds out by asking
//! (see `inquiring`).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_admin::{Authorities, EnrolAnswer, EnrolRequest};
use flotilla_base::NodeId;
use flotilla_consensus::Consensus;
use flotilla_peer::{EnrolError, FaultKind, Quic, enrol, fingerprint};
use flotilla_registry::{Member, NodeState};
use flotilla_runtime::Host;
use flotilla_state::{ClusterNode, View};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::MembershipUpkeep;
use crate::PeerPort;

/// How often to tell the lost nodes that the cluster has continued without them. They must learn this soon, because
/// until then they accept changes that the cluster will discard.
///
/// Do not make it much shorter. The receiver rate-limits these notices like join requests, to ten a minute per address.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(15);
/// How long to wait for each lost node. Most are gone permanently.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of lost nodes that are contacted at once, so that dead ones do not delay the notice to a running one.
const CONCURRENT_NOTICES: usize = 16;

impl MembershipUpkeep {
    /// Spawns a task that periodically contacts the nodes that were declared lost. It tells them that a disaster
    /// recovery has continued the cluster without them, so that they stop accepting changes.
    pub(crate) fn notify_lost_nodes(&self, port: &PeerPort, authorities: Authorities) {
        let (host, consensus, quic) = (self.host.clone(), self.consensus.clone(), port.quic().clone());
        let addresses = self.client.addresses.peer.clone();
        let notifier = PromotionNotifier { host, node: self.node, consensus, quic, authorities, addresses };
        let drain = self.host.tasks.drain();
        self.host.tasks.spawn("promotion notifier", async move {
            let notifying = async {
                loop {
                    sleep(NOTIFY_INTERVAL).await;
                    notifier.notify_all().await;
                }
            };
            tokio::select! {
                () = notifying => {}
                () = drain.begun() => {}
            }
        });
    }
}

struct PromotionNotifier {
    host: Host,
    node: NodeId,
    consensus: Arc<Consensus>,
    quic: Arc<Quic>,
    authorities: Authorities,
    addresses: Vec<String>,
}

impl PromotionNotifier {
    async fn notify_all(&self) {
        let view = self.consensus.view().load();
        let Ok(Some(promotion)) = view.tables().promotion() else { return };
        if promotion.node != self.node && !self.consensus.status().is_leader {
            return;
        }
        let own = self.authorities.introduction(self.node, self.quic.identity().key(), self.addresses.clone());
        let (Ok(own), promotion) = (own, Box::new(promotion)) else { return };
        let notices =
            [EnrolRequest::PromotedAndIntroduce(promotion.clone(), Box::new(own)), EnrolRequest::Promoted(promotion)];
        let [Ok(notice), Ok(older_notice)] = notices.map(|notice| notice.encode()) else { return };
        // A node that may resume was a member after the promotion.
        let is_behind =
            |node: &&ClusterNode| node.record.state == NodeState::Lost && !view.cluster.may_resume(node.id());
        let behind: Vec<&ClusterNode> = view.cluster.nodes.values().filter(is_behind).collect();
        for nodes in behind.chunks(CONCURRENT_NOTICES) {
            join_all(nodes.iter().map(|node| self.notify(&view, node, &notice, &older_notice))).await;
        }
    }

    /// Sends `notice`, or `older_notice` to a release that does not understand it.
    async fn notify(&self, view: &View, node: &ClusterNode, notice: &Bytes, older_notice: &Bytes) {
        let Some((member, authority)) = contact_details(view, node) else { return };
        let notification = async {
            match self.send(member, authority, notice).await {
                Err(EnrolError::Fault { source, .. }) if source.kind == FaultKind::Malformed => {
                    self.send(member, authority, older_notice).await
                }
                answered => answered,
            }
        };
        let Ok(Ok(answer)) = timeout(RESPONSE_TIMEOUT, notification).await else { return };
        if EnrolAnswer::decode(&answer).is_ok_and(|answer| answer == EnrolAnswer::LeftBehind) {
            tracing::info!(node = node.record.name, "notified a node that a promotion left it behind");
        }
    }

    async fn send(&self, to: &Member, authority: [u8; 32], request: &Bytes) -> Result<Bytes, EnrolError> {
        let identity = self.quic.identity();
        match enrol::join(&self.host, &to.peer_addresses, authority, identity.key(), request.clone()).await {
            answered @ (Ok(_) | Err(EnrolError::Fault { .. })) => answered,
            // A void rotation changes the authority of the node's certificate, but not its key.
            Err(_) => enrol::renew(&to.peer_addresses, &[to.spki], &identity, request.clone()).await,
        }
    }
}

/// Returns a node's membership, and the fingerprint of the authority that issued its certificate.
fn contact_details<'a>(view: &View, node: &'a ClusterNode) -> Option<(&'a Member, [u8; 32])> {
    let member = node.member.as_ref()?;
    let authority = view.cluster.authorities.iter().find(|authority| authority.id == member.authority)?;
    Some((member, fingerprint(&authority.certificate)))
}
