//! Tests leases directly: tasks claim a key and hold it for about as long as an import takes. Two valid leases on one
//! key at the same moment violate fill property F1.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_transfer::{LeaseGuard, LeaseKey};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::{node::Process, trace::Trace};

/// Tracks all leases that the test tasks hold. Clones share the state.
#[derive(Clone, Default)]
pub struct LeaseChecker(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    held: Vec<HeldLease>,
    granted: usize,
    violation: Option<String>,
}

struct HeldLease {
    node: NodeId,
    key: LeaseKey,
    guard: Arc<dyn LeaseGuard>,
}

impl LeaseChecker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns the number of leases granted so far.
    pub fn granted(&self) -> usize {
        self.state().granted
    }

    pub fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    /// Spawns a task on `node` that claims `key` and holds the lease for `hold`.
    pub fn claim_and_hold(&self, node: NodeId, process: &Process, key: LeaseKey, hold: Duration, trace: Trace) {
        let (checker, lease) = (self.clone(), Arc::clone(process.transfer.lease()));
        process.tasks.spawn("locker", async move {
            let Ok(guard) = lease.claim(&key).await else { return };
            let guard: Arc<dyn LeaseGuard> = Arc::from(guard);
            let governed = guard.has_majority();
            trace.note(format_args!("{node} holds {key}, governed: {governed}"));
            checker.record_grant(node, &key, &guard);
            sleep(hold).await;
            // Check again at the end, as a real holder does before it commits its work.
            checker.check_exclusive(node, &key, &guard);
            checker.state().held.retain(|held| !Arc::ptr_eq(&held.guard, &guard));
            trace.note(format_args!("{node} releases {key}"));
        });
    }

    fn record_grant(&self, node: NodeId, key: &LeaseKey, guard: &Arc<dyn LeaseGuard>) {
        self.check_exclusive(node, key, guard);
        let mut state = self.state();
        state.granted += 1;
        state.held.push(HeldLease { node, key: key.clone(), guard: Arc::clone(guard) });
    }

    fn check_exclusive(&self, node: NodeId, key: &LeaseKey, guard: &Arc<dyn LeaseGuard>) {
        let mut state = self.state();
        if !(guard.is_valid() && guard.has_majority()) {
            return;
        }
        let other = state.held.iter().find(|held| {
            let other = held.key == *key && !Arc::ptr_eq(&held.guard, guard);
            other && held.guard.is_valid() && held.guard.has_majority()
        });
        if let Some(other) = other {
            let violation = format!("{key} is held by {} and by {node}", other.node);
            state.violation.get_or_insert(violation);
        }
    }
}
