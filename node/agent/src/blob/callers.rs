//! Asks the nodes in the name of a blob's local clients. One that has lost its permission does not end the others'
//! pulls.

use std::sync::Arc;

use flotilla_fleet::Ask;
use parking_lot::Mutex;

use crate::{AskError, NodeReply, Nodes};

/// Maximum number of clients whose credentials are kept.
const MAX_CALLERS: usize = 4;

/// The nodes as each of the latest clients reaches them, oldest first.
#[derive(Default)]
pub(crate) struct Callers(Mutex<Vec<Arc<dyn Nodes>>>);

impl Callers {
    pub(crate) fn add(&self, caller: Arc<dyn Nodes>) {
        let mut callers = self.0.lock();
        if callers.len() >= MAX_CALLERS {
            // The first client has waited longest, so its credentials stay.
            callers.remove(1);
        }
        callers.push(caller);
    }

    pub(crate) fn latest(&self) -> Option<Arc<dyn Nodes>> {
        self.0.lock().last().cloned()
    }

    /// Sends an ask for the latest client that the cluster still allows. Cancel safe.
    pub(crate) async fn ask(&self, ask: &Ask, attempt: usize) -> Result<NodeReply, AskError> {
        loop {
            let Some(caller) = self.latest() else { return Ok(NodeReply::Empty) };
            let reply = caller.ask(ask, attempt).await;
            let mut callers = self.0.lock();
            if !matches!(reply, Err(AskError::Refused(_))) || callers.iter().all(|other| Arc::ptr_eq(other, &caller)) {
                return reply;
            }
            callers.retain(|other| !Arc::ptr_eq(other, &caller));
        }
    }
}
