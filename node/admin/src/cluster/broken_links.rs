//! Finds the nodes that this one reaches, but that do not reach each other. Two such voters cannot elect a leader once
//! the present one stops.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use futures_util::future::join_all;

use super::{NodeView, Reports};

/// How long two nodes must have run, and not heard each other. A node that returns is not noticed by all at once.
const SILENCE: Duration = Duration::from_secs(10);

/// Asks a node which others it has not heard for [`SILENCE`]. A node of an older release answers with a fault.
pub(super) struct GetSilentPeers;

impl Protocol for GetSilentPeers {
    const KIND: Kind = Kind(0x030D);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Vec<NodeId>;
}

impl Serve<GetSilentPeers> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Vec<NodeId>>, Fault> {
        let (health, now) = (self.nodes.health.load(), self.host.clock.now());
        let silent = health.iter().filter(|(_, peer)| peer.suspect && now.since(peer.last_heard) >= SILENCE);
        Ok(Answer::head(silent.map(|(node, _)| node).collect()))
    }
}

impl Reports {
    /// Returns a warning for each other node that misses some of the `nodes` which have answered this one.
    pub(super) async fn broken_link_warnings(&self, nodes: &[NodeView]) -> Vec<String> {
        let has_run = |node: &&NodeView| matches!(&node.report, Some(Ok(it)) if it.now.since(it.started_at) >= SILENCE);
        let others = Vec::from_iter(nodes.iter().filter(has_run).filter(|node| node.record.id != self.node));
        let ask = async |node: &&NodeView| {
            let silent = self.peers.call::<GetSilentPeers>(node.record.id, &()).await.ok()?.head;
            let missed = others.iter().filter(|other| silent.contains(&other.record.id));
            let names = missed.map(|other| format!("'{}'", other.record.name)).collect::<Vec<_>>().join(", ");
            let name = &node.record.name;
            (!names.is_empty()).then(|| format!("node '{name}' cannot reach {names}: check the network between them"))
        };
        join_all(others.iter().map(ask)).await.into_iter().flatten().collect()
    }
}
