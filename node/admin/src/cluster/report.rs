//! What a node says of itself to another one that is asked for the status of all.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, NodeId, Timestamp, causes};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_storage::BlobUsage;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::{Cluster, NodeView, Work};

/// Asks a node how it is.
pub struct AskReport;

impl Protocol for AskReport {
    const KIND: Kind = Kind(0x0301);
    const CLASS: Class = Class::Control;
    /// Somebody looks at a screen; a node across the world answers well within it.
    const DEADLINE: Duration = Duration::from_secs(1);
    /// A node that is behind shall say so.
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = NodeReport;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub version: String,
    pub started_at: Timestamp,
    /// By its own clock, when it answered.
    pub now: Timestamp,
    pub ready: bool,
    pub applied: LogIndex,
    pub used_bytes: u64,
    pub max_bytes: u64,
    pub free_bytes: u64,
    pub blobs: u64,
    pub quarantined: u64,
    pub fills_in_flight: u64,
    /// `None`: nothing counts it there.
    pub work: Option<Work>,
}

impl Serve<AskReport> for Cluster {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<NodeReport>, Fault> {
        Ok(Answer::head(self.report()))
    }
}

impl Cluster {
    pub(super) fn report(&self) -> NodeReport {
        let BlobUsage { used, max, free, blobs, quarantined, .. } = self.blobs.usage();
        NodeReport {
            version: self.node.version.to_owned(),
            started_at: self.started_at,
            now: self.host.clock.now(),
            ready: self.ready().is_ok(),
            applied: self.view.load().applied,
            used_bytes: used.0,
            max_bytes: max.0,
            free_bytes: free.0,
            blobs,
            quarantined,
            fills_in_flight: self.transfer.fills_in_flight(),
            work: self.own_work(),
        }
    }

    /// Asks all of them at once; those that are not heard are not waited for. At most one deadline.
    pub(super) async fn add_reports(&self, nodes: &mut [NodeView]) {
        let mut asked = JoinSet::new();
        for node in nodes.iter_mut().filter(|node| !node.record.state.is_gone()) {
            let id = node.record.id;
            if id == self.node.node {
                node.report = Some(Ok(self.report()));
            } else if node.suspect {
                node.report = Some(Err("it is not heard".to_owned()));
            } else {
                let peers = self.peers.clone();
                asked.spawn(async move { (id, peers.call::<AskReport>(id, &()).await) });
            }
        }
        while let Some(answered) = asked.join_next().await {
            let Ok((id, answer)) = answered else { continue };
            let node = nodes.iter_mut().find(|node| node.record.id == id);
            if let Some(node) = node {
                node.report = Some(answer.map(|answer| answer.head).map_err(|error| causes(&error)));
            }
        }
    }
}

/// For messages: the name of a node, or its id where there is none.
pub(super) fn name_of(nodes: &[NodeView], id: NodeId) -> String {
    nodes.iter().find(|node| node.record.id == id).map_or_else(|| id.to_string(), |node| node.record.name.clone())
}
