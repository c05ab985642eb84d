use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use flotilla_base::{BootId, NodeId, OpId};
use flotilla_state::Command;

/// Assigns ids to this process's operations and tracks which are still unanswered. The state remembers results to
/// deduplicate retries, and can forget the results below the lowest unanswered id.
pub(crate) struct Numbers {
    node: NodeId,
    boot: BootId,
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    next: u64,
    unanswered: BTreeSet<u64>,
}

impl Numbers {
    pub(crate) fn of(node: NodeId, boot: BootId) -> Self {
        Self { node, boot, open: Mutex::default() }
    }

    /// Assigns the next id to the command. The caller must eventually call `finish` or use `finish_on_drop`.
    pub(crate) fn give(&self, command: Command) -> Command {
        let mut open = self.open();
        let seq = open.next;
        open.next += 1;
        open.unanswered.insert(seq);
        let acked_below = open.unanswered.first().copied().unwrap_or(seq);
        Command { id: OpId { node: self.node, boot: self.boot, seq }, acked_below, ..command }
    }

    /// Marks the commands as finished, because they were answered or their callers stopped waiting.
    pub(crate) fn settle(&self, commands: &[Command]) {
        let mut open = self.open();
        for command in commands {
            open.unanswered.remove(&command.id.seq);
        }
    }

    /// Returns a guard that marks the command as finished when dropped, for a caller that may be cancelled.
    pub(crate) fn settle_when_dropped(&self, command: &Command) -> Unanswered<'_> {
        Unanswered { numbers: self, seq: command.id.seq }
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A guard that marks one operation as finished when dropped.
#[must_use]
pub(crate) struct Unanswered<'a> {
    numbers: &'a Numbers,
    seq: u64,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.numbers.open().unanswered.remove(&self.seq);
    }
}
