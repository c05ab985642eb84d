//! The `members` file, which lists the other nodes' addresses and keys.
//!
//! It lets this node find the cluster without a copy of the replicated state. That is needed right after joining, and
//! when the node has to rejoin. The file is written on joining, and updated when the members change.

use std::{path::Path, sync::Arc};

use flotilla_admin::Admitted;
use flotilla_base::{ByteLen, NodeId, codec};
use flotilla_runtime::{Host, read_file, write_private_file};
use flotilla_state::{ClusterNode, View};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use super::MemberError;

const FORMAT: u8 = 1;
/// Maximum size of the file: enough for a hundred nodes with a dozen addresses each.
const LIMIT: ByteLen = ByteLen::kib(256);
const FILE: &str = "members";

/// Another node's id, addresses and key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeedPeer {
    pub node: NodeId,
    /// Peer addresses, as `host:port`.
    pub addresses: Vec<String>,
    /// The SHA-256 of the node's public key, by which it is authenticated.
    pub spki: [u8; 32],
}

/// The members that this node knows apart from its state: those in the file, or in the last answer of another node.
pub(crate) type KnownPeers = Arc<RwLock<Vec<SeedPeer>>>;

impl SeedPeer {
    /// Returns `None` for a node that has no peer port.
    pub(super) fn of(node: &ClusterNode) -> Option<Self> {
        let member = node.member.as_ref()?;
        Some(Self { node: node.id(), addresses: member.peer_addresses.clone(), spki: member.spki })
    }
}

/// Reads the `members` file. Returns an empty list if it does not exist, as on the first node of a new cluster. Does
/// blocking I/O.
///
/// # Errors
/// Fails if the file cannot be read or decoded.
pub(super) fn read(host: &Host, folder: &Path) -> Result<Vec<SeedPeer>, MemberError> {
    let path = folder.join(FILE);
    let bytes = read_file(&*host.disk, &path, LIMIT.0).map_err(|source| MemberError::Io {
        operation: "read",
        path: path.clone(),
        source,
    })?;
    let Some(bytes) = bytes else { return Ok(vec![]) };
    codec::decode_version(FORMAT, LIMIT, &bytes).map_err(|source| MemberError::Record { path, source })
}

/// Returns all current members in `view` except `node`.
pub(super) fn from_view(view: &View, node: NodeId) -> Vec<SeedPeer> {
    view.cluster.present().filter(|other| other.id() != node).filter_map(SeedPeer::of).collect()
}

/// Returns the other members that an admission lists, voters first.
pub(super) fn from_admission(admitted: &Admitted) -> Vec<SeedPeer> {
    let others = admitted.members.iter().filter(|member| member.node != admitted.node);
    others.map(|it| SeedPeer { node: it.node, addresses: it.peer_addresses.clone(), spki: it.spki }).collect()
}

/// Replaces the `members` file and syncs it to disk. Does blocking I/O.
///
/// # Errors
/// Fails if the file cannot be written.
pub(super) fn write(host: &Host, folder: &Path, peers: &Vec<SeedPeer>) -> Result<(), MemberError> {
    let path = folder.join(FILE);
    let bytes = codec::encode(FORMAT, peers).map_err(|source| MemberError::Record { path: path.clone(), source })?;
    write_private_file(&*host.disk, &path, &bytes).map_err(|source| MemberError::Io {
        operation: "write",
        path,
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_peers_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::system();
        assert_eq!(read(&host, dir.path()).unwrap(), []);
        let peers = vec![SeedPeer { node: NodeId(7), addresses: vec!["n1:5100".into()], spki: [3; 32] }];
        write(&host, dir.path(), &peers).unwrap();
        assert_eq!(read(&host, dir.path()).unwrap(), peers);
    }
}
