//! Finds the nodes whose `[backup]` differs from that of the node that makes the backups.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_service::Permit;
use futures_util::future::join_all;

use super::Backups;

/// The values on which all nodes should agree, by key. A node without `backup.to` has none.
type Settings = BTreeMap<String, String>;
pub(super) type SettingsReader = Box<dyn Fn() -> Settings + Send + Sync>;

/// Asks a node for its settings. A node of an older release answers with a fault.
pub(crate) struct GetBackupSettings;

impl Protocol for GetBackupSettings {
    const KIND: Kind = Kind(0x033E);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Settings;
}

impl Serve<GetBackupSettings> for Backups {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Settings>, Fault> {
        Ok(Answer::head(self.own_settings()))
    }
}

impl Backups {
    pub fn set_settings_reader(&self, reader: SettingsReader) {
        self.settings.get_or_init(|| reader);
    }

    /// Returns a warning for each node whose settings have no effect. It asks only the nodes named in `reachable`.
    pub async fn disagreements(&self, permit: Permit<'_>, reachable: &[&str]) -> Vec<String> {
        let Some(schedule) = self.history(permit).schedule else { return Vec::new() };
        let (cluster, mut questions) = (self.view.load().cluster.clone(), Vec::new());
        for node in cluster.nodes.values() {
            if !node.record.state.is_gone() && reachable.contains(&node.record.name.as_str()) {
                questions.push(self.settings_of(node.id()));
            }
        }
        let all = BTreeMap::from_iter(join_all(questions).await);
        let Some(used) = all.get(&schedule.node) else { return Vec::new() };
        let maker = self.node_name(schedule.node);
        let warnings = all.iter().filter_map(|(node, own)| {
            let differing = own.iter().filter(|(key, value)| used.get(*key).is_some_and(|used| used != *value));
            let keys = Vec::from_iter(differing.map(|(key, _)| format!("`backup.{key}`"))).join(", ");
            (!keys.is_empty()).then(|| {
                let node = self.node_name(*node);
                format!("node '{node}' differs from '{maker}', which makes the backups, in {keys}: make them agree")
            })
        });
        warnings.collect()
    }

    async fn settings_of(&self, node: NodeId) -> (NodeId, Settings) {
        if node == self.node {
            return (node, self.own_settings());
        }
        (node, self.peers.call::<GetBackupSettings>(node, &()).await.map(|answer| answer.head).unwrap_or_default())
    }

    fn own_settings(&self) -> Settings {
        self.settings.get().map(|read| read()).unwrap_or_default()
    }
}
