use std::{
    error::Error,
    sync::{Arc, OnceLock},
};

use flotilla_base::causes;
use tokio::sync::watch;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsensusHealth {
    Healthy,
    /// Consensus has halted on this node for the given reason. An operator must intervene.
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
    reason: OnceLock<String>,
    is_set: watch::Sender<bool>,
}

impl Halt {
    pub(crate) fn set(&self, error: &dyn Error) {
        let reason = causes(error);
        if self.0.reason.set(reason.clone()).is_ok() {
            self.0.is_set.send_replace(true);
            tracing::error!(reason, "consensus has stopped on this node");
        }
    }

    pub(crate) fn health(&self) -> ConsensusHealth {
        self.0.reason.get().map_or(ConsensusHealth::Healthy, |reason| ConsensusHealth::Stopped(reason.clone()))
    }

    pub(crate) fn reason(&self) -> Option<&str> {
        self.0.reason.get().map(String::as_str)
    }

    /// Waits until consensus halts. Cancel safe.
    pub(crate) async fn wait(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.is_set.subscribe().wait_for(|is_set| *is_set).await;
    }
}
