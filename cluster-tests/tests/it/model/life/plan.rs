//! The steps of a life, and how a seed chooses them.
//!
//! A life is a row of *episodes*. Each begins with a whole cluster, draws faults and procedures, and ends with
//! [`Step::Heal`] and [`Step::Audit`].

mod guarded;
mod storage;

use cluster_tests::Rng;

use super::timers::{LEAPS, Timer};
use crate::model::site::FAR_REGION;

/// The first seed from which every cluster has two regions and a recovery node.
const LARGE_SEEDS: u64 = 1_000;
/// The first seed from which every cluster has a bucket, scheduled backups, one region and a recovery node.
const BUCKET_SEEDS: u64 = 100_000;
/// The first seed from which changes wait for a region of one to three recovery nodes.
const GUARDED_SEEDS: u64 = 1_000_000;
/// The number of messages that a node logs in a join, a rejoin or a promotion, roughly. In a drain it logs one.
const MESSAGES: u64 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Region {
    Home,
    Far,
    Recovery,
}

impl Region {
    pub const ALL: [Self; 3] = [Self::Home, Self::Far, Self::Recovery];

    pub fn name(self) -> &'static str {
        match self {
            Self::Home => "us-east-1",
            Self::Far => FAR_REGION,
            Self::Recovery => "ap-south-1",
        }
    }
}

/// The number of nodes in each of [`Region::ALL`].
const LAYOUTS: [[usize; 3]; 5] = [[3, 2, 1], [3, 0, 0], [2, 1, 0], [3, 0, 1], [1, 0, 0]];

/// Machines by their index. Machine 0 runs the node `n1`.
pub type Nodes = Vec<usize>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    Kill(Nodes),
    /// An orderly stop, which begins a maintenance.
    Stop(Nodes),
    Freeze(Nodes),
    /// No datagram passes between these machines and the others.
    Cut(Nodes),
    /// A firewall drops what arrives at the peer ports. The nodes can still ask to join, which uses another port.
    ClosedPort(Nodes),
    /// The nodes have no room for another blob.
    Full(Nodes),
    UpstreamDown,
    BucketDown,
    /// The server has no such bucket, until that is brought back with its objects.
    BucketDeleted,
    Misconfigured(Nodes, Mistake),
}

/// A setting in which some nodes differ from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    Server,
    Url,
    Passphrase,
    NoSchedule,
}

/// The settings that make changes wait for the recovery region.
#[derive(Clone, Copy, Debug)]
pub struct Guard {
    pub has_fence: bool,
    pub syncs: bool,
}

/// The circumstances of a restore.
#[derive(Clone, Copy, Debug)]
pub struct Restore {
    /// Whether the operator relies on a drill instead of `backup verify`.
    pub drills: bool,
    /// Whether a first restore lacks the passphrase, and its node runs until its schedule has begun.
    pub botches: bool,
    /// Whether the bucket asks the command to slow down.
    pub is_throttled: bool,
}

impl Fault {
    pub fn nodes(&self) -> &[usize] {
        match self {
            Self::Kill(nodes)
            | Self::Stop(nodes)
            | Self::Freeze(nodes)
            | Self::Cut(nodes)
            | Self::ClosedPort(nodes)
            | Self::Misconfigured(nodes, _)
            | Self::Full(nodes) => nodes,
            Self::UpstreamDown | Self::BucketDown | Self::BucketDeleted => &[],
        }
    }
}

/// An operator's procedure that runs beside the following steps, until [`Step::Finish`].
#[derive(Clone, Debug)]
pub enum Procedure {
    Join(usize),
    /// Drains the node. Its disk is destroyed as soon as it is listed as drained.
    Drain(usize),
    Promote(Nodes),
}

#[derive(Clone, Debug)]
pub enum Step {
    Begin(Fault),
    /// Begins the fault some time after the node has logged this many different messages since the previous step began.
    /// Each message marks a step of a join, a rejoin, a drain or a promotion, and the time reaches those between.
    Interrupt {
        node: usize,
        messages: usize,
        milliseconds: u64,
        fault: Fault,
    },
    End(Fault),
    Wait {
        milliseconds: u64,
    },
    Outlast(Timer),
    /// Sets all clocks ahead.
    Leap {
        minutes: u64,
    },
    Start(Procedure),
    Finish,
    /// Gives the node an empty machine, and continues as soon as that is ready.
    Replace(usize),
    /// Replaces the machine `old` by one with another name, and continues as soon as that is ready.
    Exchange {
        old: usize,
        new: usize,
    },
    /// Starts the node on its snapshot, and continues as soon as it is ready.
    Revert(usize),
    /// Starts the node on its snapshot, and continues at once.
    StartReverted(usize),
    /// Removes a node whose machine is gone.
    Remove(usize),
    /// Takes the next step of a rotation of the nodes' authority, if a node can.
    RotateAuthority,
    /// Replaces the cluster key, if a node can.
    RotateKey,
    /// Destroys the node's disk as soon as `status` finds nothing wrong.
    LoseDisk(usize),
    /// Asks whether the survivors' region is safe, and then takes all other nodes away with `fault`. With `destroys`,
    /// their disks are destroyed if it was called safe.
    Disaster {
        survivors: Nodes,
        fault: Fault,
        destroys: bool,
    },
    /// Pushes more images than a lifecycle policy allows.
    PushSurplus,
    ExpectExpiry,
    Evict,
    Encrypt,
    /// Checks that the current mistakes are reported.
    ExpectWarning,
    Snapshot(Nodes),
    RollBack {
        survivor: usize,
    },
    Restore(Restore),
    /// Deletes the objects of a few blobs that disks still have, as a wrong script would.
    DeleteObjects,
    /// Destroys the disks of nodes that a promotion has left behind.
    Abandon(Nodes),
    AwaitReady,
    /// Checks what the nodes promise while the current faults last.
    Probe,
    /// Checks that no node acknowledges a push without most recovery nodes. The faults must have outlasted the lease.
    ExpectRefusals,
    /// Waits until the cluster is whole.
    Heal,
    /// Checks every promise about images.
    Audit,
}

impl Step {
    /// Returns the names of the step's variants, such as `Begin Kill`.
    pub fn kind(&self) -> String {
        let name = |text: String| text.chars().take_while(char::is_ascii_alphabetic).collect::<String>();
        let inner = match self {
            Self::Begin(fault) | Self::Interrupt { fault, .. } | Self::Disaster { fault, .. } => format!("{fault:?}"),
            Self::Outlast(timer) => format!("{timer:?}"),
            Self::Start(procedure) => format!("{procedure:?}"),
            _ => String::new(),
        };
        format!("{} {}", name(format!("{self:?}")), name(inner)).trim_end().to_owned()
    }
}

pub struct Plan {
    pub seed: u64,
    /// The region of each machine. The first `founders` of them form the cluster, and each region has one more.
    pub regions: Vec<Region>,
    pub founders: usize,
    /// Whether a rule replicates pushed images to the far region.
    pub replicates: bool,
    pub has_bucket: bool,
    pub guard: Option<Guard>,
    pub steps: Vec<Step>,
}

impl Plan {
    /// Below [`LARGE_SEEDS`], the seed's remainder by five selects the layout.
    pub fn new(seed: u64, episodes: u64) -> Self {
        let (layout, has_bucket) = match seed {
            ..LARGE_SEEDS => (LAYOUTS[seed as usize % LAYOUTS.len()], false),
            LARGE_SEEDS..BUCKET_SEEDS => (LAYOUTS[0], false),
            BUCKET_SEEDS..GUARDED_SEEDS => (LAYOUTS[3], true),
            _ => ([3, 0, 1 + seed as usize % 3], false),
        };
        let sized = || Region::ALL.into_iter().zip(layout);
        let mut regions: Vec<_> = sized().flat_map(|(region, nodes)| vec![region; nodes]).collect();
        let founders = regions.len();
        regions.extend(sized().filter(|(_, nodes)| *nodes > 0).map(|(region, _)| region));
        let (rng, members) = (Rng::new(seed), (0..founders).collect());
        let mut chooser = Chooser { rng, key_rng: Rng::new(!seed), regions, members, steps: Vec::new() };
        let replicates = chooser.rng.chance(0.4) && chooser.regions.contains(&Region::Far);
        let guard = (seed >= GUARDED_SEEDS).then(|| chooser.guard());
        (0..episodes)
            .for_each(|_| if guard.is_some() { chooser.guarded_episode() } else { chooser.episode(has_bucket) });
        Self { seed, regions: chooser.regions, founders, replicates, has_bucket, guard, steps: chooser.steps }
    }
}

struct Chooser {
    rng: Rng,
    /// Decides on rotations of the cluster key, without changing a seed's other steps.
    key_rng: Rng,
    regions: Vec<Region>,
    members: Nodes,
    steps: Vec<Step>,
}

impl Chooser {
    fn episode(&mut self, has_bucket: bool) {
        // The clients push images that no check has pulled, and so copied, yet.
        self.wait(3_000, 6_000);
        let is_cluster = self.members.len() > 1;
        let has_regions = self.regions.iter().any(|region| *region != Region::Home);
        match self.rng.below(16) {
            _ if has_bucket && self.rng.chance(0.7) => self.storage_episode(),
            0 | 1 if is_cluster => {
                let region = self.region();
                self.swap(region, true);
            }
            2 | 3 if is_cluster => {
                let region = self.region();
                self.replace_machines(region);
            }
            4..=6 if is_cluster => self.disaster(),
            7 if has_regions => self.full_region(),
            8 => self.restarts(),
            9 if self.members.len() >= 3 => self.relay(),
            10 if self.members.len() >= 3 => self.revert_disks(),
            2..=6 => self.restarts(),
            _ => self.outage(),
        }
        self.heal();
    }

    fn heal(&mut self) {
        self.steps.extend([Step::Heal, Step::Audit]);
    }

    /// Draws one fault or two that overlap, and ends them in any order.
    fn outage(&mut self) {
        let mut faults = Vec::new();
        for _ in 0..=self.rng.below(2) {
            faults.push(self.fault());
            self.steps.extend(faults.last().cloned().map(Step::Begin));
            self.hold();
            self.steps.extend(self.key_rng.chance(0.4).then_some(Step::RotateKey));
        }
        if self.rng.chance(0.3) {
            faults.reverse();
        }
        for (at, fault) in faults.iter().enumerate() {
            self.end(fault);
            if at + 1 < faults.len() {
                self.hold();
            }
        }
        if self.members.len() > 1 && self.rng.chance(0.3) {
            let node = self.member();
            self.steps.push(Step::LoseDisk(node));
        }
    }

    /// Lets one node miss a long time or a rotation, and then needs its vote because another goes away.
    fn relay(&mut self) {
        let first = self.member();
        let others: Nodes = self.members.iter().copied().filter(|node| *node != first).collect();
        let second = self.pick(&others);
        let [first, second] = [first, second].map(|node| self.kill_or_cut(vec![node]));
        self.steps.extend([Step::Begin(first.clone()), Step::RotateAuthority]);
        self.hold();
        self.steps.extend([Step::Begin(second.clone()), Step::End(first)]);
        self.hold();
        self.end(&second);
    }

    /// Replaces the region's machines one by one, under the same names or under others.
    fn replace_machines(&mut self, region: Region) {
        let machines = self.members_of(region);
        if self.rng.chance(0.5) {
            return self.steps.extend(machines.into_iter().map(Step::Replace));
        }
        for old in machines {
            let new = self.spare(region);
            self.steps.push(Step::Exchange { old, new });
            self.members.retain(|node| *node != old);
            self.members.push(new);
        }
        // Each of the other names has been taken again, which removes its former node.
        self.steps.push(Step::Remove(self.spare(region)));
    }

    /// Moves a region to older snapshots of its volumes, one node after the other.
    fn revert_disks(&mut self) {
        let region = self.region();
        let machines = self.members_of(region);
        self.steps.push(Step::Snapshot(machines.clone()));
        self.outlast_rollback_check();
        self.steps.extend(machines.into_iter().map(Step::Revert));
    }

    /// A rollback by less than this wait goes unnoticed, and no timer shortens that.
    fn outlast_rollback_check(&mut self) {
        self.wait(25_000, 30_000);
    }

    /// Ends a fault at once, or after it has flapped, or with an interruption of a node's return.
    fn end(&mut self, fault: &Fault) {
        self.steps.push(Step::End(fault.clone()));
        if fault.nodes().is_empty() {
            return;
        }
        match self.rng.below(3) {
            0 => {
                for flaps_left in (0..=self.rng.below(4)).rev() {
                    self.wait(200, 4_000);
                    self.steps.push(Step::Begin(fault.clone()));
                    if flaps_left == 0 {
                        self.hold();
                    } else {
                        self.wait(500, 5_000);
                    }
                    self.steps.push(Step::End(fault.clone()));
                }
            }
            1 => {
                let node = self.pick(fault.nodes());
                self.interrupt(node, MESSAGES);
            }
            _ => {}
        }
    }

    /// Adds a node to the region, and drains one.
    fn swap(&mut self, region: Region, has_faults: bool) {
        let new = self.spare(region);
        if has_faults && self.rng.chance(0.3) {
            let fault = Fault::ClosedPort(vec![new]);
            self.steps.extend([Step::Begin(fault.clone()), Step::Start(Procedure::Join(new))]);
            self.hold();
            self.steps.extend([Step::End(fault), Step::Finish]);
        } else {
            self.perform(Procedure::Join(new), has_faults.then_some(new));
        }
        self.members.push(new);
        if has_faults {
            self.heal();
        }
        self.drain(region, has_faults);
    }

    fn drain(&mut self, region: Region, has_faults: bool) {
        let old = self.pick(&self.members_of(region));
        self.perform(Procedure::Drain(old), has_faults.then_some(old));
        self.members.retain(|node| *node != old);
    }

    /// Loses all nodes but a minority, which may have been away itself, and promotes that.
    fn disaster(&mut self) {
        let survivors = match self.region() {
            Region::Home if self.regions.contains(&Region::Recovery) => self.members_of(Region::Recovery),
            Region::Home => vec![self.member()],
            region => self.members_of(region),
        };
        let absence = self.rng.chance(0.5).then(|| self.kill_or_cut(survivors.clone()));
        if let Some(absence) = &absence {
            self.steps.push(Step::Begin(absence.clone()));
            self.hold();
        }
        // A recovery node has no vote, so the others can change without it.
        let misses_joins = absence.is_some() && self.regions[survivors[0]] == Region::Recovery && self.rng.chance(0.5);
        if misses_joins {
            self.replace_machines(Region::Home);
        }
        let others: Nodes = self.members.iter().copied().filter(|node| !survivors.contains(node)).collect();
        let fault = if self.rng.chance(0.75) { Fault::Kill(others) } else { Fault::Cut(others) };
        let destroys = matches!(fault, Fault::Kill(_)) && self.rng.chance(0.6);
        self.steps.push(Step::Disaster { survivors: survivors.clone(), fault: fault.clone(), destroys });
        self.steps.extend(absence.map(Step::End));
        self.steps.push(Step::Outlast(Timer::Suspicion));
        let interrupted = self.pick(&survivors);
        self.perform(Procedure::Promote(survivors), Some(interrupted));
        if misses_joins {
            self.steps.push(Step::Remove(self.spare(Region::Home)));
        }
        self.hold();
        self.end(&fault);
    }

    /// Fills a region, changes the home region's machines meanwhile, and then adds a larger node.
    fn full_region(&mut self) {
        let others: Vec<_> = self.regions.iter().copied().filter(|region| *region != Region::Home).collect();
        let region = self.pick(&others);
        let fault = Fault::Full(self.members_of(region));
        self.steps.extend([Step::Begin(fault.clone()), Step::AwaitReady]);
        self.hold();
        for _ in 0..2 + self.rng.below(4) {
            if self.rng.chance(0.3) {
                self.swap(Region::Home, false);
            } else {
                let node = self.pick(&self.members_of(Region::Home));
                self.steps.push(Step::Replace(node));
            }
        }
        let larger = self.spare(region);
        self.perform(Procedure::Join(larger), None);
        self.members.push(larger);
        self.steps.push(Step::End(fault));
        self.heal();
        self.drain(region, true);
    }

    /// Restarts all nodes again and again, for longer than the hour between two runs of the lifecycle policies. A new
    /// node first runs them after ten minutes, so only restarts before that show whether it remembers its timetable.
    fn restarts(&mut self) {
        let (minutes, restarts) = if self.rng.chance(0.5) { (8, 9) } else { (30 + self.rng.below(25), 5) };
        let nodes = self.members.clone();
        self.steps.push(Step::PushSurplus);
        for _ in 0..restarts {
            let fault = if self.rng.chance(0.5) { Fault::Kill(nodes.clone()) } else { Fault::Stop(nodes.clone()) };
            self.steps.extend([Step::Begin(fault.clone()), Step::End(fault), Step::AwaitReady, Step::Leap { minutes }]);
            self.wait(2_000, 4_000);
        }
        self.steps.push(Step::ExpectExpiry);
    }

    /// Performs a procedure, and most often interrupts it at a step that the node `watched` logs.
    fn perform(&mut self, procedure: Procedure, watched: Option<usize>) {
        let most_messages = if matches!(procedure, Procedure::Drain(_)) { 1 } else { MESSAGES };
        self.steps.push(Step::Start(procedure));
        if let Some(node) = watched.filter(|_| self.rng.chance(0.75)) {
            self.interrupt(node, most_messages);
        }
        self.steps.push(Step::Finish);
    }

    fn interrupt(&mut self, node: usize, most_messages: u64) {
        let victim = if self.rng.chance(0.75) { node } else { self.member() };
        let (fault, mut moment) = (self.kill_or_cut(vec![victim]), Rng::new(self.rng.draw()));
        let (messages, latest) =
            (moment.below(most_messages + 1) as usize, pick(&mut moment, &[1, 300, 3_000]).unwrap());
        self.steps.push(Step::Interrupt { node, messages, milliseconds: moment.below(latest), fault: fault.clone() });
        self.hold();
        self.steps.push(Step::End(fault));
    }

    /// Lets the current faults last, and checks the nodes meanwhile.
    fn hold(&mut self) {
        if self.rng.chance(0.1) {
            self.steps.push(Step::RotateAuthority);
        }
        match self.rng.below(12) {
            0 | 1 => self.wait(300, 3_000),
            2 | 3 => self.steps.push(Step::Outlast(Timer::Suspicion)),
            4 => self.steps.push(Step::Outlast(Timer::Collection)),
            5..=7 => {
                let minutes = self.pick(&LEAPS);
                self.steps.extend([Step::Leap { minutes }, Step::Outlast(Timer::Loss)]);
            }
            _ => self.steps.push(Step::Outlast(Timer::Loss)),
        }
        self.steps.push(Step::Probe);
    }

    fn fault(&mut self) -> Fault {
        let region = self.region();
        let nodes = match self.members_of(region) {
            nodes if nodes.len() < self.members.len() && self.rng.chance(0.6) => nodes,
            _ => vec![self.member()],
        };
        match self.rng.below(12) {
            0 => Fault::UpstreamDown,
            1 => Fault::Stop(nodes),
            2 => Fault::Freeze(nodes),
            3 => Fault::ClosedPort(nodes),
            _ => self.kill_or_cut(nodes),
        }
    }

    fn kill_or_cut(&mut self, nodes: Nodes) -> Fault {
        if self.rng.chance(0.45) { Fault::Kill(nodes) } else { Fault::Cut(nodes) }
    }

    fn wait(&mut self, least: u64, most: u64) {
        self.steps.push(Step::Wait { milliseconds: least + self.rng.below(most - least) });
    }

    fn region(&mut self) -> Region {
        let regions: Vec<_> = Region::ALL.into_iter().filter(|region| self.regions.contains(region)).collect();
        self.pick(&regions)
    }

    fn members_of(&self, region: Region) -> Nodes {
        self.members.iter().copied().filter(|node| self.regions[*node] == region).collect()
    }

    fn spare(&self, region: Region) -> usize {
        (0..self.regions.len()).find(|node| self.regions[*node] == region && !self.members.contains(node)).unwrap()
    }

    fn member(&mut self) -> usize {
        self.pick(&self.members.clone())
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        pick(&mut self.rng, from).unwrap()
    }
}

pub fn pick<T: Clone>(rng: &mut Rng, from: &[T]) -> Option<T> {
    (!from.is_empty()).then(|| from[rng.below(from.len() as u64) as usize].clone())
}
