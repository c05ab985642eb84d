//! Pushes blobs that no upstream has. As in a real push, two nodes store the blob, and then it is linked with those
//! nodes as its copies. From then on the blob is durable.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::{Digest, Name};
use flotilla_state::{LinkBlob, Op, Reply};
use flotilla_storage::{BlobStore, StorageError};
use tokio::{sync::oneshot, task::JoinHandle};

use crate::{
    client::{LinkState, PullRequest},
    fake_raft::NoQuorum,
    node::Process,
    world::World,
};

/// Returns the repository that blobs are pushed to.
pub fn repository() -> Name {
    "own/app".parse().expect("a name")
}

/// A pushed blob. Clones share the acknowledgement flag.
#[derive(Clone)]
pub struct Push {
    pub digest: Digest,
    pub bytes: Bytes,
    acknowledged: Arc<AtomicBool>,
}

impl Push {
    /// Creates a push that is not acknowledged yet.
    pub fn new(digest: Digest, bytes: Bytes) -> Self {
        Self { digest, bytes, acknowledged: Arc::default() }
    }

    /// Records whether `answer` acknowledges the push.
    pub fn record_reply(&self, answer: &Result<(u64, Reply), NoQuorum>) {
        self.acknowledged.store(matches!(answer, Ok((_, Ok(_)))), Ordering::Relaxed);
    }

    pub fn is_acknowledged(&self) -> bool {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Writes the blob to a node's disk. Returns `false` if the write fails or the process dies first.
    pub async fn store_on(&self, process: &Process) -> bool {
        let (result_tx, result_rx) = oneshot::channel();
        let (blobs, push) = (process.blobs.clone(), self.clone());
        process.tasks.spawn("upload", async move {
            let _ = result_tx.send(write(&blobs, &push).await.is_ok());
        });
        result_rx.await.unwrap_or(false)
    }

    pub fn pull_request(&self) -> PullRequest {
        PullRequest {
            digest: self.digest,
            expected: self.bytes.clone(),
            is_len_known: true,
            origin: None,
            link_state: LinkState::Linked,
        }
    }
}

impl World {
    pub fn push(&mut self, node: NodeId, second_node: NodeId) -> Option<JoinHandle<()>> {
        let len = 1_000 + self.rng.below(200_000);
        let (digest, bytes) = self.random_blob(len);
        let (one, other) = (self.serving(node)?.clone(), self.serving(second_node)?.clone());
        let push = Push::new(digest, bytes);
        self.pushes.push(push.clone());
        self.trace.note(format_args!("push of {digest:.14} to {node} and {second_node}"));
        Some(tokio::spawn(async move {
            if !(push.store_on(&one).await && push.store_on(&other).await) {
                return;
            }
            let existing = one.replica.view.load().tables().repository(&repository()).expect("a store in memory");
            let link = LinkBlob {
                repository: repository(),
                expect_incarnation: existing.map(|repository| repository.incarnation),
                origin: None,
                digest,
                size: ByteLen(push.bytes.len() as u64),
                copies: vec![node, second_node],
            };
            push.record_reply(&one.consensus.propose(Op::LinkBlob(link)).await);
        }))
    }
}

async fn write(blobs: &BlobStore, push: &Push) -> Result<(), StorageError> {
    let mut writer = blobs.begin(&push.digest, ByteLen(push.bytes.len() as u64)).await?;
    writer.write(push.bytes.clone()).await?;
    writer.publish().await.map(drop)
}
