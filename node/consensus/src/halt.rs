use std::{
    error::Error,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use flotilla_base::causes;
use tokio::sync::watch;

use crate::promotion::fence::LeftBehind;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsensusHealth {
    Healthy,
    /// Consensus does not work on this node for the given reason. The node recovers by itself from trouble with its
    /// disk. Otherwise an operator must intervene.
    Stopped(String),
}

/// Remembers the first error that halted consensus on this node.
///
/// openraft stops on any storage error, but does not keep the error itself. This type saves its message, including all
/// causes, for the operator.
#[derive(Clone, Default)]
pub(crate) struct Halt(Arc<HaltInner>);

#[derive(Default)]
struct HaltInner {
    cause: OnceLock<Cause>,
    is_set: watch::Sender<bool>,
    /// Number of disk operations that have taken too long and are still running.
    hung: AtomicUsize,
}

struct Cause {
    reason: String,
    is_disk_error: bool,
    is_left_behind: bool,
}

/// Keeps the node unhealthy until it is dropped.
pub(crate) struct Hang<'a>(&'a Halt);

impl Drop for Hang<'_> {
    fn drop(&mut self) {
        self.0.0.hung.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Halt {
    pub(crate) fn set(&self, error: &(dyn Error + 'static)) {
        let reason = causes(error);
        let is_disk_error =
            std::iter::successors(Some(error), |error| (*error).source()).any(<dyn Error>::is::<io::Error>);
        let cause = Cause { reason: reason.clone(), is_disk_error, is_left_behind: error.is::<LeftBehind>() };
        if self.0.cause.set(cause).is_ok() {
            self.0.is_set.send_replace(true);
            tracing::error!(reason, "consensus has stopped on this node");
        }
    }

    pub(crate) fn health(&self) -> ConsensusHealth {
        match self.reason() {
            Some(reason) => ConsensusHealth::Stopped(reason.to_owned()),
            None if self.is_hung() => {
                ConsensusHealth::Stopped("the disk of the log or the state does not respond".to_owned())
            }
            None => ConsensusHealth::Healthy,
        }
    }

    pub(crate) fn reason(&self) -> Option<&str> {
        self.0.cause.get().map(|cause| cause.reason.as_str())
    }

    /// Returns whether an I/O error has halted consensus, so that a restart may help.
    pub(crate) fn is_disk_error(&self) -> bool {
        self.0.cause.get().is_some_and(|cause| cause.is_disk_error)
    }

    /// Returns whether consensus has halted only because the cluster has continued without this node.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.0.cause.get().is_some_and(|cause| cause.is_left_behind)
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.0.hung.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn hang(&self) -> Hang<'_> {
        self.0.hung.fetch_add(1, Ordering::Relaxed);
        Hang(self)
    }

    /// Waits until consensus halts. Cancel safe.
    pub(crate) async fn wait(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.is_set.subscribe().wait_for(|is_set| *is_set).await;
    }
}
