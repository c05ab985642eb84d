//! The errors of assembling a node.

use flotilla_consensus::ProposeError;
use flotilla_recovery::root_keys::RootKeysError;
use flotilla_storage::data_folder::FolderError;

use crate::member::MemberError;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("cannot open the keyring")]
    Keyring(#[from] flotilla_storage::KeyringError),
    #[error(
        "cannot open the keyring: {0} holds a cluster, but no keyring/keys. Bring that file back, or restore a backup. \
         To give up the cluster's secrets and built-in KMS keys instead, create the file {0}/{mark}",
        mark = crate::keyring::LOST_MARK
    )]
    NoKeyring(std::path::PathBuf),
    #[error("cannot open the replicated state")]
    Consensus(#[from] flotilla_consensus::StartError),
    #[error(
        "{} contains no cluster: create one with `serve --init`, join one with `serve --join HOST:PORT \
         --token-file FILE`, or set cluster.seeds",
        .0.display()
    )]
    NotFounded(std::path::PathBuf),
    #[error("{} belongs to a cluster of several nodes: set peer.listen so that this node can reach the others", .0.display())]
    NoPeerPort(std::path::PathBuf),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Peer(#[from] flotilla_peer::BindError),
    #[error(transparent)]
    RootKeys(#[from] RootKeysError),
    #[error("cannot create a cluster")]
    Found(#[source] ProposeError),
    #[error("cannot raise the level of the replicated state")]
    Raise(#[source] ProposeError),
    #[error("cannot read the replicated state")]
    State(#[from] flotilla_base::store::StoreError),
    #[error("cannot open the blob store")]
    Blobs(#[from] flotilla_storage::StorageError),
    #[error("[upstream]")]
    Upstream(#[from] flotilla_upstream::UpstreamConfigError),
    #[error("kms.endpoint {0}")]
    KeyService(&'static str),
    #[error("cannot query the disk space of {}", path.display())]
    Disk { path: std::path::PathBuf, source: std::io::Error },
}
