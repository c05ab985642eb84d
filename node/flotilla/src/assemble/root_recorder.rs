//! Records the BLAKE3 hash (the *root*) of each blob that this node fetches. The hashes are written to the replicated
//! state in batches. Copies between nodes are then verified against the recorded hash, not against one supplied by the
//! sending node.

use std::{sync::Arc, time::Duration};

use flotilla_consensus::Consensus;
use flotilla_oci::Digest;
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::Host;
use flotilla_state::Op;
use flotilla_transfer::Records;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

/// Maximum number of blob hashes per proposal, which is the most that the state machine accepts.
const MAX_BATCH: usize = 256;
/// Maximum number of BLAKE3 hashes that wait to be written to the replicated state. Further hashes are dropped. That
/// does little harm, because a blob without a recorded hash is still verified by its digest.
const MAX_QUEUED: usize = 4 * MAX_BATCH;
/// How long to collect hashes for one batch. An image pull completes about a dozen blobs in this time.
const BATCH_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct RootRecorder(mpsc::Sender<(Digest, [u8; 32])>);

impl RootRecorder {
    /// Spawns the task that writes the queued hashes to the replicated state, until the node shuts down.
    pub(crate) fn start(host: &Host, consensus: &Arc<Consensus>) -> Arc<Self> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED);
        let (consensus, drain) = (consensus.clone(), host.tasks.drain());
        host.tasks.spawn("roots", async move {
            tokio::select! {
                () = propose(receiver, consensus) => {}
                () = drain.begun() => {}
            }
        });
        Arc::new(Self(sender))
    }
}

impl Records for RootRecorder {
    fn record_root(&self, digest: &Digest, root: [u8; 32]) {
        let _best_effort = self.0.try_send((*digest, root));
    }
}

async fn propose(mut roots: mpsc::Receiver<(Digest, [u8; 32])>, consensus: Arc<Consensus>) {
    loop {
        let mut batch = Vec::with_capacity(MAX_BATCH);
        if roots.recv_many(&mut batch, MAX_BATCH).await == 0 {
            return;
        }
        let gather = async {
            let mut more = Vec::new();
            while batch.len() < MAX_BATCH && roots.recv_many(&mut more, MAX_BATCH - batch.len()).await > 0 {
                batch.append(&mut more);
            }
        };
        let _time_is_up = timeout(BATCH_DELAY, gather).await;
        let proposed = consensus.propose(&PrincipalArn::system(), None, Op::RecordRoots(batch)).await;
        if let Err(error) = proposed {
            tracing::debug!(%error, "failed to record the BLAKE3 roots of blobs");
            sleep(BATCH_DELAY).await;
        }
    }
}
