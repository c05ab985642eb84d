use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use flotilla_base::{BootId, NodeId, OpId};
use flotilla_state::Command;

/// Assigns ids to this process's operations and tracks which are still unanswered.
///
/// The replicated state remembers each result, so that a resent operation is not applied twice. Each command carries
/// the lowest unanswered id, which lets the state forget all older results.
pub(crate) struct OpIdAllocator {
    node: NodeId,
    boot: BootId,
    state: Mutex<AllocatorState>,
}

#[derive(Default)]
struct AllocatorState {
    next: u64,
    unanswered: BTreeSet<u64>,
}

impl OpIdAllocator {
    pub(crate) fn new(node: NodeId, boot: BootId) -> Self {
        Self { node, boot, state: Mutex::default() }
    }

    /// Assigns the next id to the command. The caller must eventually call `finish` or use `finish_on_drop`.
    pub(crate) fn assign(&self, command: Command) -> Command {
        let mut state = self.state();
        let seq = state.next;
        state.next += 1;
        state.unanswered.insert(seq);
        let acked_below = state.unanswered.first().copied().unwrap_or(seq);
        Command { id: OpId { node: self.node, boot: self.boot, seq }, acked_below, ..command }
    }

    /// Marks the commands as finished, because they were answered or their callers stopped waiting.
    pub(crate) fn finish(&self, commands: &[Command]) {
        let mut state = self.state();
        for command in commands {
            state.unanswered.remove(&command.id.seq);
        }
    }

    /// Returns a guard that marks the command as finished when it is dropped. The command then does not stay pending
    /// forever if its caller is cancelled.
    pub(crate) fn finish_on_drop(&self, command: &Command) -> OpIdGuard<'_> {
        OpIdGuard { allocator: self, seq: command.id.seq }
    }

    fn state(&self) -> MutexGuard<'_, AllocatorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A guard that marks one operation as finished when dropped.
#[must_use]
pub(crate) struct OpIdGuard<'a> {
    allocator: &'a OpIdAllocator,
    seq: u64,
}

impl Drop for OpIdGuard<'_> {
    fn drop(&mut self) {
        self.allocator.state().unanswered.remove(&self.seq);
    }
}
