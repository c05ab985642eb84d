//! Stores this node's promise to let a certain node take over the cluster after a disaster. Such a takeover is called a
//! *promotion*, and the node that takes over is the *candidate*. See `docs/protocols.md#losing-the-majority`.
//!
//! Each takeover starts a new numbered period, an *epoch*. After promising, this node no longer takes part in Raft in
//! the epochs before the promised one.
//!
//! The promise is stored as a file in the state's folder. If the node rejoins under a new id, it moves that folder
//! aside, including the promise.
//!
//! Invariants:
//! - A promise is on disk before any other node learns of it.
//! - This node supports only one candidate per epoch, unless an operator overrides that.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use flotilla_base::{ByteLen, Epoch, NodeId, codec};
use flotilla_runtime::{Disk, read_file, write_file};
use flotilla_state::Promotion;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::StartError;

const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen::kib(4);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    /// The cluster epoch that the promotion will start. Until that epoch begins, the promise keeps this node from
    /// taking part in Raft.
    pub epoch: Epoch,
    /// The node that is to be promoted, which can be this node.
    pub to: NodeId,
    /// The promotion, once it is final. It can then no longer be withdrawn, and this node carries it out at its next
    /// start. Always `None` on a node that only supports another node's promotion.
    pub decided: Option<Promotion>,
}

/// Stores whether this node has promised to let a node take over the cluster after a disaster (a forced promotion). The
/// promise is also saved in a file. Clones share the same state.
#[derive(Clone)]
pub(crate) struct PromiseStore(Arc<PromiseStoreInner>);

struct PromiseStoreInner {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    current: Mutex<Option<Promise>>,
    /// Whether `current` is `Some`. This lets every Raft write check for a promise without locking `current`. That lock
    /// can be slow to get, because it is held while the promise is written to disk.
    is_given: AtomicBool,
    request_count: AtomicU64,
}

impl PromiseStore {
    /// Loads the promise from its file. Does blocking I/O, as do all methods that change the promise.
    pub(crate) fn open(disk: Arc<dyn Disk>, state_dir: &Path) -> Result<Self, StartError> {
        let path = state_dir.join("promise");
        let read = read_file(&*disk, &path, LIMIT.0);
        let read = read.map_err(|source| StartError::Io { operation: "read", path: path.clone(), source })?;
        let current: Option<Promise> = read
            .map(|bytes| codec::decode_version(FORMAT, LIMIT, &bytes))
            .transpose()
            .map_err(|source| StartError::Record { path: path.clone(), source })?;
        let is_given = AtomicBool::new(current.is_some());
        Ok(Self(Arc::new(PromiseStoreInner {
            disk,
            path,
            current: Mutex::new(current),
            is_given,
            request_count: AtomicU64::new(0),
        })))
    }

    /// Returns whether this node has promised to support a forced promotion. If so, it does not vote, follow a leader,
    /// write entries or confirm reads.
    pub(crate) fn is_given(&self) -> bool {
        self.0.is_given.load(Ordering::Relaxed)
    }

    pub(crate) fn current(&self) -> Option<Promise> {
        self.0.current.lock().clone()
    }

    /// Returns how often this node has been asked to consent to a takeover of the cluster. The count starts at zero
    /// with each process, and includes repeated requests from the same node.
    pub(crate) fn request_count(&self) -> u64 {
        self.0.request_count.load(Ordering::Relaxed)
    }

    /// Records this node's promise to support node `to` in taking over the cluster. `epoch` is the cluster epoch that
    /// the takeover would start.
    ///
    /// Returns `None` on success, or if the same promise was already given. If this node has already made a conflicting
    /// promise, returns the node that it promised to support.
    pub(crate) fn give(&self, epoch: Epoch, to: NodeId, by_force: bool) -> io::Result<Option<NodeId>> {
        let mut current = self.0.current.lock();
        self.0.request_count.fetch_add(1, Ordering::Relaxed);
        if let Some(promise) = &*current {
            if (promise.epoch, promise.to) == (epoch, to) {
                return Ok(None);
            }
            if promise.decided.is_some() || (promise.epoch >= epoch && !by_force) {
                return Ok(Some(promise.to));
            }
        }
        self.store(&mut current, Promise { epoch, to, decided: None }).map(|()| None)
    }

    /// Records on disk the final decision that this node takes over the cluster.
    ///
    /// This node must already have stored its promise to support that takeover, with the same node and epoch as
    /// `promotion`. Otherwise nothing is recorded, and the result is `false`.
    pub(crate) fn decide(&self, promotion: Promotion) -> io::Result<bool> {
        let mut current = self.0.current.lock();
        let (epoch, to) = (promotion.epoch, promotion.node);
        if current.as_ref().is_none_or(|promise| (promise.epoch, promise.to) != (epoch, to)) {
            return Ok(false);
        }
        self.store(&mut current, Promise { epoch, to, decided: Some(promotion) }).map(|()| true)
    }

    /// Withdraws this node's promise to support a takeover of the cluster, if `should_release` returns true for it.
    /// Returns the withdrawn promise.
    ///
    /// Does nothing if the takeover is already final.
    pub(crate) fn release_if(&self, should_release: impl FnOnce(&Promise) -> bool) -> io::Result<Option<Promise>> {
        let mut current = self.0.current.lock();
        match &*current {
            Some(promise) if promise.decided.is_none() && should_release(promise) => {}
            _ => return Ok(None),
        }
        self.clear(&mut current)
    }

    /// Call this when the cluster has reached `epoch`. If this node has promised to support a takeover that starts this
    /// epoch or an earlier one, the promise is obsolete and is removed.
    pub(crate) fn on_epoch_started(&self, epoch: Epoch) -> io::Result<()> {
        let mut current = self.0.current.lock();
        if current.as_ref().is_some_and(|promise| promise.epoch <= epoch) {
            self.clear(&mut current)?;
        }
        Ok(())
    }

    fn store(&self, current: &mut Option<Promise>, promise: Promise) -> io::Result<()> {
        let bytes = codec::encode(FORMAT, &promise).map_err(io::Error::other)?;
        // Set the flag before writing the file, so that Raft stops accepting entries at once. The node that takes over
        // the cluster will be told where this node's log ends. It would not know about entries accepted later, so those
        // could be lost.
        self.0.is_given.store(true, Ordering::Relaxed);
        if let Err(error) = write_file(&*self.0.disk, &self.0.path, &bytes) {
            self.0.is_given.store(current.is_some(), Ordering::Relaxed);
            return Err(error);
        }
        *current = Some(promise);
        Ok(())
    }

    fn clear(&self, current: &mut Option<Promise>) -> io::Result<Option<Promise>> {
        match self.0.disk.remove(&self.0.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        if let Some(folder) = self.0.path.parent() {
            self.0.disk.sync_dir(folder)?;
        }
        self.0.is_given.store(false, Ordering::Relaxed);
        Ok(current.take())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_runtime::MemoryDisk;

    use super::*;

    const EPOCH: Epoch = Epoch(2);

    fn promises() -> (MemoryDisk, PromiseStore) {
        let disk = MemoryDisk::default();
        disk.create_dir(Path::new("/state")).unwrap();
        let opened = open(&disk);
        (disk, opened)
    }

    fn open(disk: &MemoryDisk) -> PromiseStore {
        PromiseStore::open(Arc::new(disk.clone()), Path::new("/state")).unwrap()
    }

    #[test]
    fn a_promise_goes_to_one_candidate_and_survives_power_loss() {
        let (disk, promises) = promises();
        assert!(!promises.is_given());
        assert_eq!(promises.give(EPOCH, NodeId(4), false).unwrap(), None);
        assert_eq!(
            promises.give(EPOCH, NodeId(4), false).unwrap(),
            None,
            "the same candidate must get the promise again"
        );
        let again = open(&disk.crash(None));
        assert!(again.is_given());
        assert_eq!(again.give(EPOCH, NodeId(5), false).unwrap(), Some(NodeId(4)));
        assert_eq!(
            again.give(Epoch(1), NodeId(5), false).unwrap(),
            Some(NodeId(4)),
            "a promise must also cover all earlier epochs"
        );
        assert_eq!(again.give(EPOCH, NodeId(5), true).unwrap(), None, "a forced promise must replace the earlier one");
        assert_eq!(again.current().map(|promise| promise.to), Some(NodeId(5)));
    }

    #[test]
    fn a_decided_promotion_cannot_be_released() {
        let (disk, promises) = promises();
        let promotion = Promotion {
            cluster: flotilla_base::ClusterId(9),
            epoch: EPOCH,
            node: NodeId(4),
            last: flotilla_base::LogIndex(7),
            last_made: (1, NodeId(1)),
            at: flotilla_base::Timestamp(1),
            authority: 1,
            signature: bytes::Bytes::new(),
        };
        assert!(!promises.decide(promotion.clone()).unwrap(), "a promotion must not be decided without a promise");
        promises.give(EPOCH, NodeId(4), false).unwrap();
        assert!(promises.release_if(|promise| promise.to == NodeId(5)).unwrap().is_none());
        assert!(promises.release_if(|_| true).unwrap().is_some() && !promises.is_given());
        promises.give(EPOCH, NodeId(4), false).unwrap();
        assert!(promises.decide(promotion).unwrap());
        assert!(promises.release_if(|_| true).unwrap().is_none());
        assert_eq!(promises.give(EPOCH, NodeId(5), true).unwrap(), Some(NodeId(4)));
        let again = open(&disk.crash(None));
        again.on_epoch_started(Epoch(1)).unwrap();
        assert!(again.is_given());
        again.on_epoch_started(EPOCH).unwrap();
        assert!(!again.is_given(), "a promise must end when its epoch starts");
    }
}
