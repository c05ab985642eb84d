//! The interface through which `flotilla dr drill` starts a node. The binary implements it, because only the binary can
//! assemble a complete node.

use std::{error::Error, net::SocketAddr, pin::Pin, sync::Arc};

use flotilla_consensus::Consensus;
use flotilla_runtime::Host;
use flotilla_storage::{BlobStore, data_folder::DataFolder};

/// Starts a node in this process on a restored data folder. The node must listen on loopback only and make no outgoing
/// connection. Otherwise it would contact the upstreams and webhooks of the original cluster, which may still be
/// running.
pub type StartNode = fn(host: Host, folder: DataFolder, region: String, max_level: u16) -> StartingNode;

pub type StartingNode = Pin<Box<dyn Future<Output = Result<RunningNode, StartNodeError>>>>;

pub type StartNodeError = Box<dyn Error + Send + Sync>;

/// A node that runs in this process and has no peers.
pub struct RunningNode {
    pub host: Host,
    pub consensus: Arc<Consensus>,
    pub blobs: BlobStore,
    /// The address of the registry's listener.
    pub address: SocketAddr,
    /// Stops the node and releases its data folder when it is awaited.
    pub stop: Pin<Box<dyn Future<Output = ()>>>,
}
