//! Support for the cluster simulator: scripted upstreams, and deliberate bugs that the simulator must be able to
//! detect.

use std::sync::Arc;

use flotilla_base::NodeId;
use flotilla_peer::{Health, Peers};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use flotilla_storage::BlobStore;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use crate::{
    Fetch, Records, Transfer,
    cluster::{ClusterHandle, lease_table::LeaseRules},
};

/// Like [`crate::TransferParts`], with a scripted [`Fetch`] instead of real origins.
pub struct SimulatedParts {
    pub node: NodeId,
    pub host: Host,
    pub blobs: BlobStore,
    pub fetch: Arc<dyn Fetch>,
    pub peers: Peers,
    pub health: Published<Health>,
    pub view: Published<View>,
    pub records: Arc<dyn Records>,
}

/// A lease rule that the simulator makes a node break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node grants a lease without warming up, right after it has started or become a member.
    NoWarming,
    /// A node reuses the id of a claim that was released or has expired.
    ReusedFillId,
}

impl Transfer {
    pub fn simulated(parts: SimulatedParts, registry: &mut Registry) -> Arc<Self> {
        let SimulatedParts { node, host, blobs, fetch, peers, health, view, records } = parts;
        let cluster = ClusterHandle::new(node, host, peers, health, view);
        Self::from_cluster(cluster, blobs, fetch, records, registry)
    }

    pub fn misbehave(&self, bug: Bug) {
        let rules = match bug {
            Bug::NoWarming => LeaseRules { warm_up: false, unique_ids: true },
            Bug::ReusedFillId => LeaseRules { warm_up: true, unique_ids: false },
        };
        self.core.cluster.lease_table().set_rules(rules);
    }

    /// Returns the number of unexpired leases that this node has voted to grant.
    pub fn leases_granted(&self) -> usize {
        self.core.cluster.lease_table().active_leases(Instant::now())
    }
}
