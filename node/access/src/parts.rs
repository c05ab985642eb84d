use std::sync::Arc;

use flotilla_base::NodeId;
use flotilla_peer::{Health, Peers};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use flotilla_storage::Keyring;
use flotilla_upstream::Upstreams;

/// The lower-layer components that this crate depends on.
pub struct AccessParts {
    pub node: NodeId,
    pub name: String,
    pub host: Host,
    pub view: Published<View>,
    pub upstreams: Upstreams,
    pub keyring: Arc<Keyring>,
    pub peers: Peers,
    pub health: Published<Health>,
}
