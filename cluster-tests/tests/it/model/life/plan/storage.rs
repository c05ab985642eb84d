//! The episodes of a cluster that has a bucket and scheduled backups.

use super::{Chooser, Fault, Mistake, Nodes, Procedure, Region, Restore, Step, Timer};

impl Chooser {
    pub(super) fn storage_episode(&mut self) {
        match self.rng.below(10) {
            0 => self.bucket_fault(),
            1 => self.steps.extend([Step::Outlast(Timer::Suspicion), Step::DeleteObjects, Step::Evict]),
            2..=4 => self.mistake(),
            5 => self.long_absence(),
            6 => self.rollback(),
            7 => self.two_promotions(),
            _ => {
                self.steps.extend(self.rng.chance(0.7).then_some(Step::Encrypt));
                self.outlast_sweeps();
                let botches = self.rng.chance(0.6);
                self.restore(botches);
            }
        }
    }

    fn restore(&mut self, botches: bool) {
        let (drills, is_throttled) = (self.rng.chance(0.5), self.rng.chance(0.4));
        self.steps.push(Step::Restore(Restore { drills, botches, is_throttled }));
    }

    fn bucket_fault(&mut self) {
        let fault = if self.rng.chance(0.6) { Fault::BucketDeleted } else { Fault::BucketDown };
        self.steps.push(Step::Begin(fault.clone()));
        self.hold();
        self.steps.extend([Step::Outlast(Timer::Suspicion), Step::Evict, Step::End(fault)]);
    }

    /// Gives some nodes a wrong setting. With another passphrase they also take over the schedule.
    fn mistake(&mut self) {
        let mistake = self.pick(&[Mistake::Server, Mistake::Url, Mistake::Passphrase, Mistake::NoSchedule]);
        let node = self.member();
        let (fault, absence) = (Fault::Misconfigured(self.all_but(node), mistake), Fault::Kill(vec![node]));
        if mistake == Mistake::NoSchedule {
            self.steps.extend([Step::Begin(fault.clone()), Step::AwaitReady, Step::Outlast(Timer::Loss)]);
            self.steps.extend([Step::Begin(absence.clone()), Step::Outlast(Timer::Loss), Step::ExpectWarning]);
            self.steps.extend([Step::End(absence), Step::End(fault)]);
        } else if mistake == Mistake::Passphrase {
            self.steps.extend([Step::Encrypt, Step::Begin(fault), Step::Begin(absence.clone())]);
            self.outlast_sweeps();
            self.steps.push(Step::End(absence));
            self.restore(false);
        } else {
            let is_everywhere = mistake == Mistake::Server && self.rng.chance(0.5);
            let nodes = if is_everywhere { self.members.clone() } else { vec![node] };
            let fault = Fault::Misconfigured(nodes, mistake);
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

    /// Promotes the recovery node. While that is away for weeks, a rival is promoted too, and then given up.
    fn two_promotions(&mut self) {
        let survivor = self.members_of(Region::Recovery)[0];
        let others = self.all_but(survivor);
        let rival = self.pick(&others);
        let (loss, rivalry) = (Fault::Kill(others.clone()), Fault::Kill(self.all_but(rival)));
        self.steps.push(Step::Disaster { survivors: vec![survivor], fault: loss.clone(), destroys: false });
        self.steps.push(Step::Outlast(Timer::Suspicion));
        self.perform(Procedure::Promote(vec![survivor]), None);
        self.steps.extend([Step::Outlast(Timer::Loss), Step::Evict, Step::Begin(rivalry.clone())]);
        self.steps.extend([Step::End(loss.clone()), Step::Outlast(Timer::Suspicion)]);
        self.perform(Procedure::Promote(vec![rival]), None);
        // A single voter distrusts a leap of its clock, and would not sweep.
        let absence = Fault::Kill(vec![survivor]);
        self.steps.extend([Step::Begin(absence.clone()), Step::End(rivalry), Step::Outlast(Timer::Collection)]);
        self.outlast_sweeps();
        self.steps.extend([Step::Begin(loss.clone()), Step::Abandon(others), Step::End(absence), Step::End(loss)]);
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
