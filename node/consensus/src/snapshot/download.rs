//! Copies the cluster's state into the folder of a node that rejoins, while that node still serves its former state.
//!
//! The folder then looks as if the node had installed a snapshot. The node has acknowledged nothing to any leader, so
//! it may throw the folder away and start over.
//!
//! The state does not come through Raft. A second Raft instance beside the serving one would acknowledge entries and
//! could get a vote.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_peer::{Answer, Fault, FaultKind, Peer, PeerError, Peers, Serve};
use flotilla_runtime::{BoxFuture, ByteStream, Host};

use crate::{
    Consensus, SnapshotError, StartError,
    catch_up::progress::IncomingSnapshot,
    log_store::LogStore,
    network::{SnapshotBody, protocol::FetchState},
    snapshot::{SnapshotFolder, read_header, receive::receive},
    state_machine::{
        marker_files::{Marker, MarkerFiles},
        pointer::set_current_generation,
        restore,
        store_factory::{SledStoreFactory, StoreFactory},
    },
    types::{SnapshotFile, Vote},
};

/// Maximum number of states that a node sends at once. Each takes as much disk space as a snapshot.
pub(crate) const MAX_DOWNLOADS: usize = 4;
/// The number of the store that receives the state.
const GENERATION: u64 = 1;

#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    #[error("the node runs a release that does not send its state")]
    Unsupported,
    #[error("the node did not send its state")]
    Request(#[source] PeerError),
    #[error("the state did not arrive whole: {0}")]
    Transfer(String),
    #[error(transparent)]
    State(#[from] SnapshotError),
    #[error(transparent)]
    Folder(#[from] StartError),
}

impl Serve<FetchState> for Consensus {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<ByteLen>, Fault> {
        let busy = |_| Fault::new(FaultKind::Busy, "this node is sending its state to other nodes");
        let permit = self.download_permits.clone().try_acquire_owned().map_err(busy)?;
        // The requester must not get a state that lacks an acknowledged change, such as its own admission.
        self.read_barrier().await.map_err(|_| Fault::new(FaultKind::Behind, "this node reaches no leader"))?;
        let state = self.export().await.map_err(|error| Fault::failed(&error))?;
        let body = SnapshotBody::new(state.file, state.len.0, self.blocking, Some(permit));
        Ok(Answer { head: state.len, body: ByteStream::new(body) })
    }
}

/// Gets the current state from the node `from`, and writes it into the empty folder `dir` (see
/// [`crate::ConsensusParts::dir`]).
///
/// # Errors
/// A [`DownloadError`], after which `dir` must be emptied again.
pub fn download_state<'a>(
    host: &'a Host,
    peers: &'a Peers,
    from: NodeId,
    dir: PathBuf,
) -> BoxFuture<'a, Result<(), DownloadError>> {
    Box::pin(async move {
        let answer = peers.call::<FetchState>(from, &()).await.map_err(|error| match error.fault() {
            Some(FaultKind::UnknownProtocol) => DownloadError::Unsupported,
            _ => DownloadError::Request(error),
        })?;
        let (disk, snapshot_dir) = (host.disk.clone(), dir.join("snapshot"));
        let open = move || {
            let snapshots = SnapshotFolder::open(disk, snapshot_dir)?;
            snapshots.create_receive_file().map(|file| (snapshots, file))
        };
        let (snapshots, file) = host.blocking.run(open).await?;
        let file = IncomingSnapshot::new(file, answer.head);
        let received = receive(host.blocking, &file.for_receiving(), answer.body, answer.head, || {}).await;
        received.map_err(|error| DownloadError::Transfer(causes(&error)))?;
        let writer = host.clone();
        host.blocking.run(move || install(&writer, &dir, &snapshots, &file.for_installing())).await
    })
}

/// Builds the state, its snapshot and an empty log from the received file. Does blocking I/O.
fn install(host: &Host, dir: &Path, snapshots: &SnapshotFolder, file: &SnapshotFile) -> Result<(), DownloadError> {
    let meta = read_header(&*file.0)?;
    let end = meta.last_log_id.ok_or(SnapshotError::Damaged("it includes no log entry"))?;
    let state_dir = dir.join("state");
    let io = |source| StartError::Io { operation: "write", path: state_dir.clone(), source };
    let stores: Arc<dyn StoreFactory> = Arc::new(SledStoreFactory::open(&state_dir)?);
    let generation = restore(&stores, GENERATION, file, None)?;
    snapshots.store_copy(&meta, &*file.0)?;
    let vote = Vote::new(end.leader_id.term, end.leader_id.node_id);
    LogStore::create_purged(host.disk.clone(), &dir.join("raft"), end, &vote)?;
    set_current_generation(&*host.disk, &state_dir.join("current"), &generation).map_err(SnapshotError::Store)?;
    // Clients wait during the next start, which would otherwise check every row.
    let fingerprint = stores.fingerprint(GENERATION).map_err(io)?;
    Ok(MarkerFiles::new(host.disk.clone(), &state_dir).set(Marker::Clean, &fingerprint).map_err(io)?)
}
