//! After a promotion: those that were left behind may still agree with each other, and count this part of the cluster as lost
//! as it counts them. Then nobody dials anybody, also when the network between them is back. So they are told at their join
//! ports, by the word of the cluster's authority (`protocols.md` §2.6). They believe it from whom they know: from the node that
//! went on, and from the leader, unless that one has joined since.

use std::{sync::Arc, time::Duration};

use flotilla_admin::{EnrolAnswer, EnrolRequest};
use flotilla_base::NodeId;
use flotilla_consensus::Consensus;
use flotilla_peer::{Quic, enrol, fingerprint};
use flotilla_registry::NodeState;
use flotilla_runtime::Host;
use flotilla_state::{ClusterNode, View};
use tokio::time::{sleep, timeout};

use super::Life;
use crate::PeerPort;

/// Until they hear they take changes that are void. A join port answers ten strangers of one address in a minute.
const EVERY: Duration = Duration::from_secs(15);
/// Most of them are gone for good, and are waited for one after the other.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);

impl Life {
    /// For as long as there are any.
    pub(crate) fn tell_lost(&self, port: &PeerPort) {
        let (host, consensus, quic) = (self.host.clone(), self.consensus.clone(), port.quic().clone());
        let teller = Teller { host, node: self.node, consensus, quic };
        let drain = self.host.tasks.drain();
        self.host.tasks.spawn("tell the lost", async move {
            let telling = async {
                loop {
                    sleep(EVERY).await;
                    teller.tell_all().await;
                }
            };
            tokio::select! {
                () = telling => {}
                () = drain.begun() => {}
            }
        });
    }
}

struct Teller {
    host: Host,
    node: NodeId,
    consensus: Arc<Consensus>,
    quic: Arc<Quic>,
}

impl Teller {
    async fn tell_all(&self) {
        let view = self.consensus.view().load();
        let Ok(Some(promotion)) = view.tables().promotion() else { return };
        if promotion.node != self.node && !self.consensus.status().is_leader {
            return;
        }
        let Ok(request) = EnrolRequest::Promoted(Box::new(promotion)).encode() else { return };
        let key = self.quic.identity().key().clone();
        for node in view.cluster.nodes.values().filter(|node| node.record.state == NodeState::Lost) {
            let Some((addresses, authority)) = way_to(&view, node) else { continue };
            let told = enrol::join(&self.host, addresses, authority, &key, request.clone());
            let Ok(Ok(answer)) = timeout(ANSWERED_WITHIN, told).await else { continue };
            if EnrolAnswer::decode(&answer).is_ok_and(|answer| answer == EnrolAnswer::LeftBehind) {
                tracing::info!(node = node.record.name, "a node heard that it was left behind");
            }
        }
    }
}

/// Its peer addresses, and the fingerprint of the authority that its certificate is of.
fn way_to<'a>(view: &View, node: &'a ClusterNode) -> Option<(&'a [String], [u8; 32])> {
    let member = node.member.as_ref()?;
    let authority = view.cluster.authorities.iter().find(|authority| authority.id == member.authority)?;
    Some((&member.peer_addresses, fingerprint(&authority.certificate)))
}
