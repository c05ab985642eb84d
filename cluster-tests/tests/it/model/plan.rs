//! The steps of a run, and how a seed chooses them.

use cluster_tests::Rng;

use super::{
    access::Holder,
    catalogue::{Catalogue, ItemId, KEYS, KeyId, REPOSITORIES, RepositoryId},
    reference::{KeyState, Model},
};

/// The number of tags that users choose from. There are few, so that they often move.
const TAGS: u64 = 5;

/// The number of images that a lasting lifecycle policy keeps. No repository has as many, so its runs change nothing.
const KEEP_ALL: usize = 1_000;

/// The first seed whose cluster has a bucket.
const BUCKET_SEEDS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    OneNode,
    ThreeNodes,
    /// Three nodes in the home region, and [`FAR_NODE`] in another.
    TwoRegions,
}

pub const FAR_NODE: usize = 3;

impl Layout {
    pub fn nodes(self) -> usize {
        match self {
            Self::OneNode => 1,
            Self::ThreeNodes => 3,
            Self::TwoRegions => 4,
        }
    }
}

#[derive(Clone, Debug)]
pub enum Step {
    Do(Operation),
    /// Begins a fault. There is one at a time.
    Break(Fault),
    /// Ends the fault, as the passing of time or an operator would.
    Mend,
}

#[derive(Clone, Debug)]
pub enum Operation {
    /// Pushes an item with its children. Blobs that `mount_from` has are mounted.
    Push {
        repository: RepositoryId,
        item: ItemId,
        tag: Option<String>,
        mount_from: Option<RepositoryId>,
    },
    /// Pulls an item through a cache rule, while the upstream fails once.
    Import {
        repository: RepositoryId,
        item: ItemId,
        hiccup: Option<Hiccup>,
    },
    /// Runs `cache warm --all-nodes`.
    Warm {
        repository: RepositoryId,
        item: ItemId,
    },
    Tag {
        repository: RepositoryId,
        item: ItemId,
        tag: String,
    },
    DeleteTag {
        repository: RepositoryId,
        tag: String,
    },
    DeleteImage {
        repository: RepositoryId,
        item: ItemId,
    },
    /// Deletes the repository with its images, and creates it again.
    Recreate {
        repository: RepositoryId,
    },
    /// Runs a lifecycle policy that keeps the newest images.
    Lifecycle {
        repository: RepositoryId,
        keep: usize,
    },
    /// Gives a repository its own, lasting lifecycle policy.
    OwnPolicy {
        repository: RepositoryId,
        keep: usize,
    },
    /// Sets or removes the lifecycle policy of a prefix.
    PrefixPolicy {
        prefix: &'static str,
        keep: Option<usize>,
    },
    /// Stores or removes a statement that keeps a user out of the repository.
    Deny {
        repository: RepositoryId,
        holder: Holder,
        is_on: bool,
    },
    /// Reports that a pod runs the image. No report ends that.
    Use {
        repository: RepositoryId,
        item: ItemId,
    },
    /// Waits until a collection has removed all that was unused before.
    Collect,
    /// Evicts all that can be evicted.
    Evict,
    /// Sets or removes the gate. The gate itself must cause the scans that it needs.
    Gate {
        repository: RepositoryId,
        is_on: bool,
    },
    Block {
        item: ItemId,
        is_on: bool,
    },
    SetKey {
        key: KeyId,
        state: KeyState,
    },
    RotateKey {
        key: KeyId,
    },
    RotateClusterKey,
    /// Runs `ca rotate`, which creates an authority for the nodes or retires the older ones.
    RotateAuthority,
    SetAes256 {
        is_on: bool,
    },
    /// Creates the replication rule.
    Replicate,
    /// Runs `image export`, and then `image import` into another repository.
    Export {
        repository: RepositoryId,
        item: ItemId,
        to: RepositoryId,
        tag: String,
    },
    Backup {
        keep: usize,
    },
    /// Stops all nodes, and builds a new cluster from the newest backup.
    Restore,
    /// Drains and removes a node, and adds an empty one.
    Drain {
        node: usize,
    },
    /// Turns the bucket on or off, by restarting one node after another.
    SetBucket {
        is_on: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub enum Hiccup {
    TooManyRequests,
    Unavailable,
    WrongBytes,
    CutBody,
    HangUp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Node(usize),
    Leader,
    AllNodes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Kill(Target),
    /// Reads of blob files fail, though no byte is wrong.
    ReadErrors(Target),
    WriteErrors(Target),
    FullDisk(Target),
    HungDisk(Target),
    /// All reads and writes fail for good. The node is replaced.
    DeadDisk(usize),
    /// One byte of every blob file changes for good. A scrub follows.
    DamagedBlobs(Target),
    /// A snapshot of the volume is taken. At the end, the node is killed and started at once on that snapshot.
    RollBack(Target),
    /// A copy of the volume runs beside the original.
    ClonedVolume(Target),
    ClockJump {
        target: Target,
        days: i32,
    },
    Outage(Outage),
    /// The node is off while the others go on. At the end they are lost, it is promoted, and they return.
    Promotion(usize),
    BucketOutage,
    /// One byte of every object changes for good. A scrub follows.
    DamagedObjects,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    Off,
    Status(u16),
    Silent,
}

impl Step {
    /// Returns the use that follows every third push or import.
    fn use_after(&self) -> Option<Self> {
        use Operation::{Import, Push, Use};
        let Self::Do(Push { repository, item, .. } | Import { repository, item, .. }) = *self else { return None };
        (repository + item).is_multiple_of(3).then_some(Self::Do(Use { repository, item }))
    }

    /// Returns the change of a lifecycle policy that follows a push. A prefix's policy is set, replaced and removed in
    /// turn. At first it has the same rules as the own policies, from which the cluster must still tell it apart.
    fn policy_after(&self, model: &Model<'_>) -> Option<Self> {
        let Self::Do(Operation::Push { repository, item, .. }) = *self else { return None };
        let prefix = REPOSITORIES[repository].prefix();
        if item.is_multiple_of(2) && !model.state.has_own_policy_below(prefix) {
            return Some(Self::Do(Operation::OwnPolicy { repository, keep: KEEP_ALL }));
        }
        let keep = match model.state.prefix_policy(prefix) {
            None => Some(KEEP_ALL),
            Some(KEEP_ALL) => Some(KEEP_ALL + 1),
            Some(_) => None,
        };
        Some(Self::Do(Operation::PrefixPolicy { prefix, keep }))
    }

    /// Returns the change of a Deny that follows a push or a new tag.
    fn deny_after(&self, model: &Model<'_>) -> Option<Self> {
        use Operation::{Deny, Push, Tag};
        let Self::Do(Push { repository, item, .. } | Tag { repository, item, .. }) = *self else { return None };
        let holder = if item.is_multiple_of(2) { Holder::User } else { Holder::Repository };
        Some(Self::Do(Deny { repository, holder, is_on: !model.state.denies.contains(&(repository, holder)) }))
    }

    /// Returns the rotation of the nodes' authority that follows every third new tag or import.
    fn authority_after(&self) -> Option<Self> {
        use Operation::{Import, RotateAuthority, Tag};
        let Self::Do(Tag { item, .. } | Import { item, .. }) = *self else { return None };
        item.is_multiple_of(3).then_some(Self::Do(RotateAuthority))
    }

    /// Returns the warming that follows an import.
    fn warming_after(&self) -> Option<Self> {
        let Self::Do(Operation::Import { repository, item, .. }) = *self else { return None };
        Some(Self::Do(Operation::Warm { repository, item }))
    }

    /// Returns the name of the step's variant.
    pub fn kind(&self) -> String {
        let text = match self {
            Self::Do(operation) => format!("{operation:?}"),
            Self::Break(fault) => format!("{fault:?}"),
            Self::Mend => format!("{self:?}"),
        };
        text.chars().take_while(char::is_ascii_alphanumeric).collect()
    }
}

#[derive(Clone)]
pub struct Plan {
    pub seed: u64,
    pub layout: Layout,
    pub steps: Vec<Step>,
}

impl Plan {
    /// Returns about `length` steps that the model allows. The seed's remainder by three selects the layout.
    pub fn new(seed: u64, length: usize) -> Self {
        let layout = [Layout::OneNode, Layout::ThreeNodes, Layout::TwoRegions][(seed % 3) as usize];
        let catalogue = Catalogue::new(seed);
        let mut model = Model::new(&catalogue, layout, seed >= BUCKET_SEEDS);
        let mut chooser = Chooser::new(seed, layout);
        let (mut steps, mut drawn) = (Vec::new(), 0);
        while drawn < length || model.fault.is_some() {
            for step in chooser.steps(&model) {
                if !model.allows(&step) {
                    break;
                }
                model.apply(&step);
                // These steps draw no random number and do not count, so that a seed keeps its faults.
                let followers = [
                    step.use_after(),
                    step.policy_after(&model),
                    step.deny_after(&model),
                    step.authority_after(),
                    step.warming_after(),
                ];
                steps.push(step);
                drawn += 1;
                for follower in followers.into_iter().flatten() {
                    if model.allows(&follower) {
                        model.apply(&follower);
                        steps.push(follower);
                    }
                }
            }
        }
        Self { seed, layout, steps }
    }

    pub fn has_bucket(&self) -> bool {
        self.seed >= BUCKET_SEEDS
    }
}

/// Proposes random steps. Each seed favours a few repositories and kinds of steps, because features meet more often
/// in a narrow run than in one that tries everything.
struct Chooser {
    rng: Rng,
    layout: Layout,
    repositories: Vec<RepositoryId>,
    operations: Vec<Propose<Vec<Operation>>>,
    faults: Vec<Propose<Fault>>,
}

type Propose<T> = fn(&mut Chooser, &Model<'_>) -> T;

/// Each way to propose operations, with its weight.
const OPERATIONS: &[(usize, Propose<Vec<Operation>>)] = &[
    (4, |it, model| it.push(model).into()),
    (3, |it, model| {
        let (repository, item) = it.held(model);
        it.attach(model, repository, item).into()
    }),
    // A signed build is deleted again, and a policy then counts the images.
    (1, |it, model| {
        let [push @ Operation::Push { repository, item, .. }] = it.push(model) else { unreachable!() };
        let [attach] = it.attach(model, repository, item);
        let lifecycle = Operation::Lifecycle { repository, keep: 1 + it.below(3) };
        vec![push, attach, Operation::DeleteImage { repository, item }, lifecycle]
    }),
    // An image moves to another repository.
    (1, |it, model| {
        let (from, item) = it.held(model);
        let push = Operation::Push { repository: it.repository(), item, tag: Some(it.tag()), mount_from: Some(from) };
        vec![push, Operation::DeleteImage { repository: from, item }, Operation::Collect]
    }),
    (2, |it, model| {
        use Hiccup::{CutBody, HangUp, TooManyRequests, Unavailable, WrongBytes};
        let hiccup = it.rng.chance(0.6).then(|| it.pick(&[TooManyRequests, Unavailable, WrongBytes, CutBody, HangUp]));
        let item = it.item(model, |item| model.catalogue.items[item].is_upstream());
        vec![Operation::Import { repository: it.pick(&[4, 5]), item, hiccup }]
    }),
    (2, |it, model| {
        let (repository, item) = it.held(model);
        vec![Operation::Tag { repository, item, tag: it.tag() }]
    }),
    (1, |it, _| vec![Operation::DeleteTag { repository: it.repository(), tag: it.tag() }]),
    (1, |it, model| {
        let (repository, item) = it.held(model);
        vec![Operation::DeleteImage { repository, item }]
    }),
    (1, |it, _| vec![Operation::Recreate { repository: it.repository() }]),
    (1, |it, model| vec![Operation::Lifecycle { repository: it.held(model).0, keep: 1 + it.below(3) }]),
    (1, |_, _| vec![Operation::Collect]),
    (1, |_, _| vec![Operation::Evict]),
    (2, |it, model| {
        let repository = it.held(model).0;
        vec![Operation::Gate {
            repository,
            is_on: !model.state.repositories[repository].has_gate || it.rng.chance(0.5),
        }]
    }),
    (1, |it, model| {
        let item = model.state.blocked.first().copied().unwrap_or_else(|| it.held(model).1);
        vec![Operation::Block { item, is_on: model.state.blocked.is_empty() }]
    }),
    (2, |it, model| {
        let key = it.below(KEYS);
        let closed = it.pick(&[KeyState::Disabled, KeyState::PendingDeletion]);
        let state = if model.state.keys[key] == KeyState::Enabled { closed } else { KeyState::Enabled };
        vec![Operation::SetKey { key, state }]
    }),
    (1, |it, _| vec![Operation::RotateKey { key: it.below(KEYS) }]),
    (1, |_, _| vec![Operation::RotateClusterKey]),
    (1, |_, model| vec![Operation::SetAes256 { is_on: !model.state.is_aes256_on }]),
    (2, |_, _| vec![Operation::Replicate]),
    (1, |it, model| {
        let (repository, item) = it.held(model);
        vec![Operation::Export { repository, item, to: it.repository(), tag: it.tag() }]
    }),
    (2, |it, _| vec![Operation::Backup { keep: it.pick(&[1, 3]) }]),
    (1, |_, _| vec![Operation::Restore]),
    (1, |it, _| vec![Operation::Drain { node: it.below(3) }]),
];

const FAULTS: &[Propose<Fault>] = &[
    |it, _| Fault::Kill(it.target_or_all()),
    |it, _| Fault::ReadErrors(it.target_or_all()),
    |it, _| Fault::WriteErrors(it.target()),
    |it, _| Fault::FullDisk(it.target_or_all()),
    |it, _| Fault::HungDisk(it.target()),
    |it, _| Fault::DeadDisk(it.below(3)),
    |it, _| Fault::DamagedBlobs(it.target()),
    |it, _| Fault::RollBack(it.target()),
    |it, _| Fault::ClonedVolume(it.target()),
    |it, _| Fault::ClockJump { target: it.target(), days: it.pick(&[40, 40, -40]) },
    |it, _| Fault::Outage(it.pick(&[Outage::Off, Outage::Status(429), Outage::Status(503), Outage::Silent])),
    |it, _| Fault::Promotion(it.layout.nodes() - 1),
];

/// The additional operations of seeds with a bucket.
const BUCKET_OPERATIONS: &[Propose<Vec<Operation>>] = &[
    |_, _| vec![Operation::Evict],
    |_, model| vec![Operation::SetBucket { is_on: !model.is_bucket_on }],
    |_, _| vec![Operation::SetBucket { is_on: true }],
];
const BUCKET_FAULTS: &[Propose<Fault>] = &[|_, _| Fault::BucketOutage, |_, _| Fault::DamagedObjects];

impl Chooser {
    fn new(seed: u64, layout: Layout) -> Self {
        let mut rng = Rng::new(!seed);
        let mut repositories = vec![rng.below(2) as usize, 2 + rng.below(2) as usize];
        repositories.extend((0..REPOSITORIES.len()).filter(|_| rng.chance(0.3)));
        // Every seed pushes.
        let favoured = OPERATIONS.iter().enumerate().filter(|(at, _)| *at == 0 || rng.chance(0.7));
        let mut operations: Vec<_> = favoured.flat_map(|(_, (weight, propose))| vec![*propose; *weight]).collect();
        let mut faults: Vec<_> = (0..5).map(|_| FAULTS[rng.below(FAULTS.len() as u64) as usize]).collect();
        if seed >= BUCKET_SEEDS {
            operations.extend(BUCKET_OPERATIONS);
            faults.extend(BUCKET_FAULTS);
        }
        Self { rng, layout, repositories, operations, faults }
    }

    fn steps(&mut self, model: &Model<'_>) -> Vec<Step> {
        let images: usize = model.state.repositories.iter().map(|repository| repository.images.len()).sum();
        if model.fault.is_some() && self.rng.chance(0.2) {
            vec![Step::Mend]
        } else if model.changes_are_void() && self.rng.chance(0.4) {
            self.void_changes(model)
        } else if images < 3 {
            self.push(model).map(Step::Do).into()
        } else if model.fault.is_none() && self.rng.chance(0.15) {
            let at = self.below(self.faults.len());
            vec![Step::Break(self.faults[at](self, model))]
        } else {
            let at = self.below(self.operations.len());
            self.operations[at](self, model).into_iter().map(Step::Do).collect()
        }
    }

    /// Proposes changes that leave traces outside the log, in blob files or backups, and so outlive becoming void.
    fn void_changes(&mut self, model: &Model<'_>) -> Vec<Step> {
        let backup = Step::Do(Operation::Backup { keep: self.pick(&[1, 3]) });
        match self.below(4) {
            0 => (0..KEYS).map(|key| Step::Do(Operation::RotateKey { key })).collect(),
            1 => vec![Step::Do(Operation::SetAes256 { is_on: !model.state.is_aes256_on })],
            2 => vec![Step::Do(Operation::RotateClusterKey)],
            _ => vec![backup.clone(), Step::Mend, backup, Step::Do(Operation::Restore)],
        }
    }

    fn push(&mut self, model: &Model<'_>) -> [Operation; 1] {
        let items = &model.catalogue.items;
        let item = self.item(model, |item| items[item].subject().is_none() && !items[item].is_upstream());
        let tag = self.rng.chance(0.85).then(|| self.tag());
        let mount_from = self.rng.chance(0.5).then(|| self.held(model).0);
        [Operation::Push { repository: self.repository(), item, tag, mount_from }]
    }

    /// Proposes to push a signature or an artifact for `subject`, or else `subject` itself.
    fn attach(&mut self, model: &Model<'_>, repository: RepositoryId, subject: ItemId) -> [Operation; 1] {
        let items = &model.catalogue.items;
        let has_any = items.iter().any(|item| item.subject() == Some(subject));
        let item = if has_any { self.item(model, |item| items[item].subject() == Some(subject)) } else { subject };
        [Operation::Push { repository, item, tag: model.catalogue.fixed_tag(item), mount_from: None }]
    }

    fn item(&mut self, model: &Model<'_>, is_wanted: impl Fn(ItemId) -> bool) -> ItemId {
        self.pick(&(0..model.catalogue.items.len()).filter(|item| is_wanted(*item)).collect::<Vec<_>>())
    }

    /// Returns an image that exists, if there is one.
    fn held(&mut self, model: &Model<'_>) -> (RepositoryId, ItemId) {
        let held: Vec<_> = model.state.held().collect();
        if held.is_empty() { (0, 0) } else { self.pick(&held) }
    }

    fn repository(&mut self) -> RepositoryId {
        self.pick(&self.repositories.clone())
    }

    fn tag(&mut self) -> String {
        format!("v{}", self.rng.below(TAGS))
    }

    fn target(&mut self) -> Target {
        if self.rng.chance(0.5) { Target::Leader } else { Target::Node(self.below(self.layout.nodes())) }
    }

    fn target_or_all(&mut self) -> Target {
        if self.rng.chance(0.3) { Target::AllNodes } else { self.target() }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn below(&mut self, end: usize) -> usize {
        self.rng.below(end as u64) as usize
    }
}
