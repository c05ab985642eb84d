//! Collects the warnings of nodes that do not run with what their configuration files say.

use std::{sync::Arc, time::Duration};

use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use futures_util::future::join_all;

use super::{NodeView, Reports};

/// Asks a node what its last reload has left unapplied. A node of an older release answers with a fault.
pub(super) struct GetConfigWarnings;

impl Protocol for GetConfigWarnings {
    const KIND: Kind = Kind(0x030C);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Vec<String>;
}

impl Serve<GetConfigWarnings> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Vec<String>>, Fault> {
        Ok(Answer::head(self.own_config_warnings()))
    }
}

impl Reports {
    /// Replaces this node's warnings. Each continues a sentence that begins with the node's name.
    pub fn set_config_warnings(&self, warnings: Vec<String>) {
        *self.unapplied_config.lock() = warnings;
        self.count_config_warnings();
    }

    /// Like [`Reports::set_config_warnings`], for the warnings about `cluster.seeds`.
    pub fn set_seed_warnings(&self, warnings: Vec<String>) {
        *self.foreign_seeds.lock() = warnings;
        self.count_config_warnings();
    }

    fn count_config_warnings(&self) {
        let (unapplied, seeds) = (self.unapplied_config.lock(), self.foreign_seeds.lock());
        self.config_warning_count.set(u32::try_from(unapplied.len() + seeds.len()).map_or(i64::MAX, i64::from));
    }

    fn own_config_warnings(&self) -> Vec<String> {
        [self.unapplied_config.lock().clone(), self.foreign_seeds.lock().clone()].concat()
    }

    /// Returns the warnings of all nodes that answer.
    pub(super) async fn config_warnings(&self) -> Vec<String> {
        let ask = async |node: NodeView| {
            let warnings = match node.record.id {
                id if id == self.node => self.own_config_warnings(),
                _ if node.suspect || node.record.state.is_gone() => Vec::new(),
                id => self.peers.call::<GetConfigWarnings>(id, &()).await.map(|answer| answer.head).unwrap_or_default(),
            };
            Vec::from_iter(warnings.iter().map(|warning| format!("node '{}' {warning}", node.record.name)))
        };
        join_all(self.nodes.all().into_iter().map(ask)).await.concat()
    }
}
