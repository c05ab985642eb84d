//! Collects each node's progress in encrypting its blobs. The job that does the work is in a higher layer, so the node
//! passes in a [`ConversionSource`] at startup.

use std::{sync::Arc, time::Duration};

use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_service::Permit;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{NodeView, Reports};

/// Returns this node's progress, or `None` if it has nothing left to do. It must not block.
pub type ConversionSource = Arc<dyn Fn() -> Option<ConversionReport> + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversionReport {
    pub bytes_done: u64,
    pub bytes_total: u64,
    /// Number of blobs that could not be converted yet.
    pub blobs_waiting: u64,
}

/// Asks another node for its progress. It is sent only once keys exist, which needs level 9.
pub(super) struct GetConversionReport;

impl Protocol for GetConversionReport {
    const KIND: Kind = Kind(0x0333);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    /// A node that has not seen the latest setting would report that it is finished.
    const AFTER_SEEN: bool = true;
    type Request = ();
    type Response = Option<ConversionReport>;
}

impl Serve<GetConversionReport> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Option<ConversionReport>>, Fault> {
        Ok(Answer::head(self.own_conversion()))
    }
}

impl Reports {
    /// Registers the source of this node's progress. Later calls are ignored.
    pub fn set_conversion_source(&self, source: ConversionSource) {
        let _already_set = self.conversion.set(source);
    }

    fn own_conversion(&self) -> Option<ConversionReport> {
        self.conversion.get().and_then(|source| source())
    }

    /// Returns the names and the progress of the nodes that are not finished, and one warning for each node that did
    /// not answer.
    pub async fn conversions(&self, _: Permit<'_>) -> (Vec<(String, ConversionReport)>, Vec<String>) {
        let (mut unfinished, mut warnings) = (Vec::new(), Vec::new());
        if !self.view.load().documents.uses_encryption() {
            return (unfinished, warnings);
        }
        let ask = async |node: NodeView| {
            let report = match node.record.id {
                id if id == self.node => Some(self.own_conversion()),
                _ if node.suspect => None,
                id => self.peers.call::<GetConversionReport>(id, &()).await.ok().map(|answer| answer.head),
            };
            (node.record.name, report)
        };
        let nodes = self.nodes.all().into_iter().filter(|node| !node.record.state.is_gone());
        for (name, report) in join_all(nodes.map(ask)).await {
            match report {
                Some(report) => unfinished.extend(report.map(|report| (name, report))),
                None => warnings.push(format!("node '{name}' did not report whether its blobs are encrypted")),
            }
        }
        (unfinished, warnings)
    }
}
