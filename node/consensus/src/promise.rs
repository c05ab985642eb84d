//! Stores this node's promise to support a forced promotion. After promising, the node takes no part in any epoch
//! before the one that the candidate will start. See `docs/protocols.md#losing-the-majority`.
//!
//! The promise is a file next to the state, and is set aside with the state when the node rejoins under a new id.
//!
//! Invariant: a promise is on disk before any other node learns of it. Only one candidate gets it per epoch, unless an
//! operator forces it.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use flotilla_base::{ByteLen, Epoch, NodeId, codec};
use flotilla_runtime::{Disk, read_file, write_file};
use flotilla_state::Promotion;
use serde::{Deserialize, Serialize};

use crate::StartError;

const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen::kib(4);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    /// The epoch that the candidate wants to start. This node takes no part in earlier epochs.
    pub epoch: Epoch,
    /// The candidate that may start the epoch, which can be this node.
    pub to: NodeId,
    /// This node's own promotion, once it is decided. It is carried out at the next start and cannot be withdrawn.
    pub decided: Option<Promotion>,
}

/// This node's current promise, if any, backed by a file. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Promises(Arc<Inner>);

struct Inner {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    held: Mutex<Option<Promise>>,
    /// Whether a promise exists. This is separate from the lock because every Raft write checks it, even while the file
    /// is being written.
    is_given: AtomicBool,
    asked: AtomicU64,
}

impl Promises {
    /// Loads the promise from its file. Blocks, as do all methods that change the promise.
    pub(crate) fn open(disk: Arc<dyn Disk>, state_dir: &Path) -> Result<Self, StartError> {
        let path = state_dir.join("promise");
        let read = read_file(&*disk, &path, LIMIT.0);
        let read = read.map_err(|source| StartError::Io { operation: "read", path: path.clone(), source })?;
        let held: Option<Promise> = read
            .map(|bytes| codec::decode_version(FORMAT, LIMIT, &bytes))
            .transpose()
            .map_err(|source| StartError::Record { path: path.clone(), source })?;
        let is_given = AtomicBool::new(held.is_some());
        Ok(Self(Arc::new(Inner { disk, path, held: Mutex::new(held), is_given, asked: AtomicU64::new(0) })))
    }

    /// Returns whether this node has given a promise. While it has, it does not vote, follow a leader, write entries or
    /// confirm reads.
    pub(crate) fn is_given(&self) -> bool {
        self.0.is_given.load(Ordering::Relaxed)
    }

    pub(crate) fn held(&self) -> Option<Promise> {
        self.lock().clone()
    }

    /// Returns the number of promise requests since the start, including repeated requests from the same candidate.
    pub(crate) fn asked(&self) -> u64 {
        self.0.asked.load(Ordering::Relaxed)
    }

    /// Gives the promise for `epoch` to node `to`. Returns the other candidate if one already holds a conflicting
    /// promise. Repeating the same promise changes nothing.
    pub(crate) fn give(&self, epoch: Epoch, to: NodeId, by_force: bool) -> io::Result<Option<NodeId>> {
        let mut held = self.lock();
        self.0.asked.fetch_add(1, Ordering::Relaxed);
        if let Some(promise) = &*held {
            if (promise.epoch, promise.to) == (epoch, to) {
                return Ok(None);
            }
            if promise.decided.is_some() || (promise.epoch >= epoch && !by_force) {
                return Ok(Some(promise.to));
            }
        }
        self.keep(&mut held, Promise { epoch, to, decided: None }).map(|()| None)
    }

    /// Records the decision to promote this node. Returns `false` if the node holds no promise to itself for that
    /// epoch.
    pub(crate) fn decide(&self, promotion: Promotion) -> io::Result<bool> {
        let mut held = self.lock();
        let (epoch, to) = (promotion.epoch, promotion.node);
        if held.as_ref().is_none_or(|promise| (promise.epoch, promise.to) != (epoch, to)) {
            return Ok(false);
        }
        self.keep(&mut held, Promise { epoch, to, decided: Some(promotion) }).map(|()| true)
    }

    /// Releases and returns the promise if `should_release` returns true for it. A decided promise is never released.
    pub(crate) fn take_back(&self, is_void: impl FnOnce(&Promise) -> bool) -> io::Result<Option<Promise>> {
        let mut held = self.lock();
        match &*held {
            Some(promise) if promise.decided.is_none() && is_void(promise) => {}
            _ => return Ok(None),
        }
        self.forget(&mut held)
    }

    /// Removes any promise up to `epoch`, which has begun on this node.
    pub(crate) fn begun(&self, epoch: Epoch) -> io::Result<()> {
        let mut held = self.lock();
        if held.as_ref().is_some_and(|promise| promise.epoch <= epoch) {
            self.forget(&mut held)?;
        }
        Ok(())
    }

    fn keep(&self, held: &mut Option<Promise>, promise: Promise) -> io::Result<()> {
        let bytes = codec::encode(FORMAT, &promise).map_err(io::Error::other)?;
        // Set the flag before writing the file. An entry appended meanwhile could be missing from the log end that is
        // reported to the candidate.
        self.0.is_given.store(true, Ordering::Relaxed);
        if let Err(error) = write_file(&*self.0.disk, &self.0.path, &bytes) {
            self.0.is_given.store(held.is_some(), Ordering::Relaxed);
            return Err(error);
        }
        *held = Some(promise);
        Ok(())
    }

    fn forget(&self, held: &mut Option<Promise>) -> io::Result<Option<Promise>> {
        match self.0.disk.remove(&self.0.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        if let Some(folder) = self.0.path.parent() {
            self.0.disk.sync_dir(folder)?;
        }
        self.0.is_given.store(false, Ordering::Relaxed);
        Ok(held.take())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Promise>> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_runtime::MemoryDisk;

    use super::*;

    const EPOCH: Epoch = Epoch(2);

    fn promises() -> (MemoryDisk, Promises) {
        let disk = MemoryDisk::default();
        disk.create_dir(Path::new("/state")).unwrap();
        let opened = open(&disk);
        (disk, opened)
    }

    fn open(disk: &MemoryDisk) -> Promises {
        Promises::open(Arc::new(disk.clone()), Path::new("/state")).unwrap()
    }

    #[test]
    fn a_word_is_given_once_and_outlives_a_loss_of_power() {
        let (disk, promises) = promises();
        assert!(!promises.is_given());
        assert_eq!(promises.give(EPOCH, NodeId(4), false).unwrap(), None);
        assert_eq!(promises.give(EPOCH, NodeId(4), false).unwrap(), None, "once more");
        let again = open(&disk.crash(None));
        assert!(again.is_given());
        assert_eq!(again.give(EPOCH, NodeId(5), false).unwrap(), Some(NodeId(4)));
        assert_eq!(again.give(Epoch(1), NodeId(5), false).unwrap(), Some(NodeId(4)), "it is for all epochs before");
        assert_eq!(again.give(EPOCH, NodeId(5), true).unwrap(), None, "an operator knows better");
        assert_eq!(again.held().map(|promise| promise.to), Some(NodeId(5)));
    }

    #[test]
    fn what_is_decided_is_not_taken_back() {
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
        assert!(!promises.decide(promotion.clone()).unwrap(), "nobody promised it anything");
        promises.give(EPOCH, NodeId(4), false).unwrap();
        assert!(promises.take_back(|promise| promise.to == NodeId(5)).unwrap().is_none());
        assert!(promises.take_back(|_| true).unwrap().is_some() && !promises.is_given());
        promises.give(EPOCH, NodeId(4), false).unwrap();
        assert!(promises.decide(promotion).unwrap());
        assert!(promises.take_back(|_| true).unwrap().is_none());
        assert_eq!(promises.give(EPOCH, NodeId(5), true).unwrap(), Some(NodeId(4)));
        let again = open(&disk.crash(None));
        again.begun(Epoch(1)).unwrap();
        assert!(again.is_given());
        again.begun(EPOCH).unwrap();
        assert!(!again.is_given(), "it has come to be");
    }
}
