use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use flotilla_base::Timestamp;
use flotilla_consensus::{Consensus, ConsensusHealth, ConsensusStatus};
use flotilla_runtime::Published;
use flotilla_service::NodeIdentity;
use flotilla_state::View;
use flotilla_storage::BlobStore;
use parking_lot::Mutex;

/// This node's identity and readiness. It serves logs, metrics and health checks, so it takes no `Permit`.
pub struct LocalNode {
    pub(crate) node: NodeIdentity,
    pub(crate) view: Published<View>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) blobs: BlobStore,
    /// What a new node still waits for before another node may be taken away.
    pub(crate) settling_in: Mutex<Option<&'static str>>,
    pub(crate) is_checking_missed_blobs: AtomicBool,
}

impl LocalNode {
    pub fn node(&self) -> &NodeIdentity {
        &self.node
    }

    pub fn raft(&self) -> ConsensusStatus {
        self.consensus.status()
    }

    /// Checks that this node is ready to serve.
    ///
    /// After starting, a node becomes ready when it has caught up with the cluster. If it is cut off from the leader,
    /// it becomes ready anyway and serves what it has.
    ///
    /// A node with a new or rolled-back disk also waits until it has [settled in](Self::set_settling_in).
    ///
    /// It stays ready even if the leader, upstreams or other nodes fail. It stops being ready only if its state machine
    /// stops, because its state would then silently go stale, or while its blob disk cannot be used.
    ///
    /// # Errors
    /// Returns the reason why the node is not ready.
    pub fn ready(&self) -> Result<(), &'static str> {
        if !self.view.load().is_founded() {
            return Err("no cluster is founded here yet");
        }
        if let Some(fault) = self.blobs.disk_health().fault() {
            return Err(fault);
        }
        let status = self.consensus.status();
        match status.health {
            ConsensusHealth::Stopped(_) if !self.consensus.is_left_behind() => {
                Err("the state machine has stopped; see the log")
            }
            ConsensusHealth::Healthy if !self.consensus.is_ready() || self.is_checking_missed_blobs() => {
                Err("catching up with the cluster")
            }
            _ => self.settling_in.lock().map_or(Ok(()), Err),
        }
    }

    /// Keeps this node from being ready for `reason`, or with `None` ends that. The node serves meanwhile.
    pub fn set_settling_in(&self, reason: Option<&'static str>) {
        *self.settling_in.lock() = reason;
    }

    /// Returns whether this starting node has yet to find out whether it must settle in, which ends its catching up.
    pub fn is_checking_missed_blobs(&self) -> bool {
        self.is_checking_missed_blobs.load(Ordering::Acquire)
    }

    pub fn set_checking_missed_blobs(&self, is_checking: bool) {
        self.is_checking_missed_blobs.store(is_checking, Ordering::Release);
    }

    /// Returns when this node's peer certificate expires, or `None` if it has none.
    pub fn certificate_ends_at(&self) -> Option<Timestamp> {
        let view = self.view.load();
        let member = view.cluster.get(self.node.node)?.member.as_ref()?;
        // `authority` is the id of the certificate's issuer. 0 means that there is no certificate, because the node
        // created its cluster without a port for other nodes.
        (member.authority > 0).then_some(member.certificate_not_after)
    }
}
