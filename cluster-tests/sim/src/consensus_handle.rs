use std::time::Duration;

use flotilla_consensus::{ProposeError, Unavailable};
use flotilla_jobs::{Propose, RaftGroup};
use flotilla_runtime::BoxFuture;
use flotilla_state::{Op, Reply};
use flotilla_transfer::RemovalBarrier;

use crate::{
    fake_raft::{FakeRaft, NoQuorum, Replica},
    flaw::Flaw,
};

/// One process's access to the fake Raft log. The node's jobs use it to propose changes and to pass read barriers.
#[derive(Clone)]
pub struct ConsensusHandle {
    pub raft: FakeRaft,
    pub replica: Replica,
}

impl ConsensusHandle {
    /// Proposes `op` from this node.
    ///
    /// # Errors
    /// See [`FakeRaft::propose`].
    pub async fn propose(&self, op: Op) -> Result<(u64, Reply), NoQuorum> {
        self.raft.propose(&self.replica, op).await
    }
}

impl Propose for ConsensusHandle {
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            if self.raft.has_flaw(Flaw::OwesNothing) {
                return Ok(());
            }
            let no_quorum = |NoQuorum| Unavailable { retry_after: Duration::from_secs(1) };
            let (_, reply) = Self::propose(self, op).await.map_err(no_quorum)?;
            reply?;
            Ok(())
        })
    }
}

impl RaftGroup for ConsensusHandle {
    fn is_leader(&self) -> bool {
        self.raft.is_leader(self.replica.node)
    }

    fn is_clock_wrong(&self) -> bool {
        false
    }

    fn barrier(&self) -> BoxFuture<'_, bool> {
        self.pass()
    }
}

impl RemovalBarrier for ConsensusHandle {
    fn pass(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.raft.barrier(&self.replica).await.is_ok() })
    }
}
