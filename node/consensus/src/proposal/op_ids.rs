use std::collections::BTreeSet;

use flotilla_base::{BootId, NodeId, OpId, Timestamp};
use flotilla_registry::Refusal;
use flotilla_state::{Command, Reply};
use parking_lot::Mutex;

/// The range of steps by which a refused boot id rises, in milliseconds. The longest is about two years.
const MIN_BOOT_STEP: u64 = 1 << 8;
const MAX_BOOT_STEP: u64 = 1 << 36;

/// Assigns ids to this process's operations and tracks which are still unanswered.
///
/// The replicated state remembers each result, so that a resent operation is not applied twice. Each command carries
/// the lowest unanswered id, which lets the state forget all older results.
pub(crate) struct OpIdAllocator {
    node: NodeId,
    state: Mutex<AllocatorState>,
}

struct AllocatorState {
    boot: BootId,
    /// By how much `boot` rises at least if the state refuses it.
    boot_step: u64,
    next: u64,
    unanswered: BTreeSet<u64>,
}

impl OpIdAllocator {
    pub(crate) fn new(node: NodeId, boot: BootId) -> Self {
        let state = AllocatorState { boot, boot_step: MIN_BOOT_STEP, next: 0, unanswered: BTreeSet::new() };
        Self { node, state: state.into() }
    }

    /// Assigns the next id to the command. The caller must eventually call `finish` or use `finish_on_drop`.
    pub(crate) fn assign(&self, command: Command) -> Command {
        let mut state = self.state.lock();
        let seq = state.next;
        state.next += 1;
        state.unanswered.insert(seq);
        let acked_below = state.unanswered.first().copied().unwrap_or(seq);
        Command { id: OpId { node: self.node, boot: state.boot, seq }, acked_below, ..command }
    }

    /// Marks the commands as finished, because they were answered or their callers stopped waiting.
    pub(crate) fn finish(&self, commands: &[Command]) {
        let mut state = self.state.lock();
        for command in commands {
            state.unanswered.remove(&command.id.seq);
        }
    }

    /// Moves to a higher boot id if the state has refused the current one as stale. That happens after a copy of this
    /// node's folder has run. The copy's clock may have been ahead, so the steps grow until an operation is accepted.
    pub(crate) fn observe(&self, commands: &[Command], replies: &[Reply], now: Timestamp) {
        let mut state = self.state.lock();
        if commands.first().is_none_or(|command| command.id.boot != state.boot) {
            return;
        }
        if replies.iter().all(|reply| matches!(reply, Err(Refusal::StaleOperation))) {
            tracing::warn!("another process has made changes under this node's id: a copy of its folder may have run");
            state.boot = BootId(state.boot.0.max(now.0).saturating_add(state.boot_step));
            state.boot_step = state.boot_step.saturating_mul(16).min(MAX_BOOT_STEP);
        } else {
            state.boot_step = MIN_BOOT_STEP;
        }
    }

    /// Returns a guard that marks the command as finished when it is dropped. The command then does not stay pending
    /// forever if its caller is cancelled.
    pub(crate) fn finish_on_drop(&self, command: &Command) -> OpIdGuard<'_> {
        OpIdGuard { allocator: self, seq: command.id.seq }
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
        self.allocator.state.lock().unanswered.remove(&self.seq);
    }
}
