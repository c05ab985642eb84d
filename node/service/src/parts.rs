use std::sync::Arc;

use flotilla_base::{ClusterId, NodeId};
use flotilla_consensus::Consensus;
use flotilla_peer::{Health, Peers};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use flotilla_storage::{BlobStore, Keyring};
use flotilla_transfer::{Origins, Transfer};
use flotilla_upstream::Upstreams;

use crate::{AccessParts, DataKeys};

/// The lower-layer components that the services of this crate depend on.
#[derive(Clone)]
pub struct Parts {
    pub node: NodeIdentity,
    pub host: Host,
    pub view: Published<View>,
    pub consensus: Arc<Consensus>,
    pub transfer: Arc<Transfer>,
    pub origins: Arc<Origins>,
    pub upstreams: Upstreams,
    pub blobs: BlobStore,
    pub keyring: Arc<Keyring>,
    pub keys: Arc<DataKeys>,
    /// The client for requests to other nodes.
    pub peers: Peers,
    /// The health of the other nodes, as seen by the failure detector.
    pub health: Published<Health>,
}

impl Parts {
    pub(crate) fn for_access(&self) -> AccessParts {
        let Self { node, host, view, upstreams, keyring, peers, health, .. } = self.clone();
        AccessParts { node: node.node, name: node.name, host, view, upstreams, keyring, peers, health }
    }
}

#[derive(Clone, Debug)]
pub struct NodeIdentity {
    pub node: NodeId,
    pub name: String,
    pub cluster: ClusterId,
    pub region: String,
    pub version: &'static str,
}
