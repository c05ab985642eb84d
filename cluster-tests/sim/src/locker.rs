//! Who takes leases for their own sake, and holds them as long as an import may take. What they find is F1 itself: two
//! nodes whose leases of one key are valid at the same moment.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_transfer::{LeaseGuard, LeaseKey};
use tokio::time::sleep;

use crate::{node::Process, trace::Trace, world::RING_EVERY};

/// All leases that are held this way. Clones are one.
#[derive(Clone, Default)]
pub struct Lockers(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    held: Vec<Held>,
    granted: usize,
    violation: Option<String>,
}

struct Held {
    node: NodeId,
    key: LeaseKey,
    guard: Arc<dyn LeaseGuard>,
}

impl Lockers {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Grants so far.
    pub fn granted(&self) -> usize {
        self.state().granted
    }

    pub fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    /// Claims a key through a node, and holds it for `hold` or until it is lost.
    pub fn begin(&self, node: NodeId, process: &Process, key: LeaseKey, hold: Duration, trace: Trace) {
        let (lockers, lease) = (self.clone(), Arc::clone(process.transfer.lease()));
        let (view, order) = (process.replica.view.clone(), process.seat.order.clone());
        process.tasks.spawn("locker", async move {
            let Ok(guard) = lease.claim(&key).await else { return };
            let guard: Arc<dyn LeaseGuard> = Arc::from(guard);
            let governed = guard.is_governed();
            trace.note(format_args!("{node} holds {key}, governed: {governed}"));
            // Two members that have both missed a change of the ring can grant a lease that the new members never hear
            // of. That costs a second fetch, and is accepted (`docs/design/008-what-is-accepted.md`).
            if order.ring_replaced_for(view.load().cluster.map.epoch()) > RING_EVERY {
                return sleep(hold).await;
            }
            lockers.take(node, &key, &guard);
            sleep(hold).await;
            // The last check before what the lease was for is done.
            lockers.look(node, &key, &guard);
            lockers.state().held.retain(|held| !Arc::ptr_eq(&held.guard, &guard));
            trace.note(format_args!("{node} releases {key}"));
        });
    }

    fn take(&self, node: NodeId, key: &LeaseKey, guard: &Arc<dyn LeaseGuard>) {
        self.look(node, key, guard);
        let mut state = self.state();
        state.granted += 1;
        state.held.push(Held { node, key: key.clone(), guard: Arc::clone(guard) });
    }

    fn look(&self, node: NodeId, key: &LeaseKey, guard: &Arc<dyn LeaseGuard>) {
        let mut state = self.state();
        if !(guard.is_valid() && guard.is_governed()) {
            return;
        }
        let other = state.held.iter().find(|held| {
            let other = held.key == *key && !Arc::ptr_eq(&held.guard, guard);
            other && held.guard.is_valid() && held.guard.is_governed()
        });
        if let Some(other) = other {
            let violation = format!("{key} is held by {} and by {node}", other.node);
            state.violation.get_or_insert(violation);
        }
    }
}
