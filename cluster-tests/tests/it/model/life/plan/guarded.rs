//! The episodes of a cluster whose changes wait for its recovery region.

use super::{Chooser, Guard, MESSAGES, Region, Step, Timer};

impl Chooser {
    pub(super) fn guard(&mut self) -> Guard {
        let (has_fence, syncs) = self.pick(&[(true, false), (false, true), (true, true)]);
        Guard { has_fence, syncs }
    }

    /// Takes recovery nodes away, most often while one of them rejoins after a rollback.
    pub(super) fn guarded_episode(&mut self) {
        self.wait(3_000, 6_000);
        let mut recovery_nodes = self.members_of(Region::Recovery);
        let node = self.pick(&recovery_nodes);
        recovery_nodes.retain(|other| *other == node || self.rng.chance(0.5));
        let fault = self.kill_or_cut(recovery_nodes);
        if self.rng.chance(0.7) {
            self.steps.push(Step::Snapshot(vec![node]));
            self.outlast_rollback_check();
            let (messages, milliseconds) = (self.rng.below(2 * MESSAGES) as usize, self.rng.below(300));
            self.steps.push(Step::StartReverted(node));
            self.steps.push(Step::Interrupt { node, messages, milliseconds, fault: fault.clone() });
        } else {
            self.steps.push(Step::Begin(fault.clone()));
        }
        self.steps.extend([Step::Outlast(Timer::Loss), Step::ExpectRefusals]);
        self.hold();
        self.end(&fault);
        self.heal();
    }
}
