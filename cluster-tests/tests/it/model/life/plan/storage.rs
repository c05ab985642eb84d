//! The episodes of a cluster that has a bucket and scheduled backups.

use super::{Chooser, Fault, Mistake, Nodes, Procedure, Region, Step, Timer};

impl Chooser {
    pub(super) fn storage_episode(&mut self) {
        match self.rng.below(5) {
            0 => self.bucket_fault(),
            1 => self.mistake(),
            2 => self.long_absence(),
            3 => self.rollback(),
            _ => {
                self.steps.extend(self.rng.chance(0.7).then_some(Step::Encrypt));
                self.outlast_sweeps();
                self.steps.push(Step::Restore { botches: self.rng.chance(0.6) });
            }
        }
    }

    fn bucket_fault(&mut self) {
        let fault = if self.rng.chance(0.6) { Fault::BucketDeleted } else { Fault::BucketDown };
        self.steps.push(Step::Begin(fault.clone()));
        self.hold();
        self.steps.extend([Step::Outlast(Timer::Suspicion), Step::Evict, Step::End(fault)]);
    }

    /// Gives some nodes a wrong setting. With another passphrase they also take over the schedule.
    fn mistake(&mut self) {
        let mistake = self.pick(&[Mistake::Server, Mistake::Url, Mistake::Passphrase]);
        let node = self.member();
        if mistake == Mistake::Passphrase {
            let (fault, absence) = (Fault::Misconfigured(self.all_but(node), mistake), Fault::Kill(vec![node]));
            self.steps.extend([Step::Encrypt, Step::Begin(fault), Step::Begin(absence.clone())]);
            self.outlast_sweeps();
            self.steps.extend([Step::End(absence), Step::Restore { botches: false }]);
        } else {
            let fault = Fault::Misconfigured(vec![node], mistake);
            self.steps.extend([Step::Begin(fault.clone()), Step::AwaitReady, Step::ExpectWarning]);
            self.outlast_sweeps();
            self.steps.push(Step::End(fault));
        }
    }

    /// Replaces the objects while the recovery node is away for weeks, and then promotes that node.
    fn long_absence(&mut self) {
        let survivor = self.members_of(Region::Recovery)[0];
        let absence = self.kill_or_cut(vec![survivor]);
        self.steps.extend([Step::Evict, Step::Begin(absence.clone()), Step::Outlast(Timer::Suspicion), Step::Encrypt]);
        self.outlast_sweeps();
        self.promote_absent(survivor, absence);
    }

    /// Rolls all nodes but the recovery node back, lets them run for weeks, and then promotes that node.
    fn rollback(&mut self) {
        let survivor = self.members_of(Region::Recovery)[0];
        self.steps.extend([Step::Snapshot(self.all_but(survivor)), Step::Outlast(Timer::Suspicion)]);
        self.heal();
        self.steps.extend([
            Step::Outlast(Timer::Suspicion),
            Step::Evict,
            Step::RollBack { survivor },
            Step::AwaitReady,
        ]);
        self.outlast_sweeps();
        self.promote_absent(survivor, Fault::Kill(vec![survivor]));
    }

    fn promote_absent(&mut self, survivor: usize, absence: Fault) {
        let fault = Fault::Kill(self.all_but(survivor));
        self.steps.push(Step::Disaster { survivors: vec![survivor], fault: fault.clone(), destroys: false });
        self.steps.extend([Step::End(absence), Step::Outlast(Timer::Suspicion)]);
        self.perform(Procedure::Promote(vec![survivor]), None);
        self.steps.push(Step::End(fault));
    }

    /// Lets sweeps run before and after the week for which unneeded objects stay, and then empties the disks.
    fn outlast_sweeps(&mut self) {
        for minutes in [70, 70, 8 * 24 * 60, 70] {
            self.steps.extend([Step::Outlast(Timer::Loss), Step::Leap { minutes }]);
        }
        self.steps.extend([Step::Outlast(Timer::Loss), Step::Evict]);
    }

    fn all_but(&self, node: usize) -> Nodes {
        self.members.iter().copied().filter(|other| *other != node).collect()
    }
}
