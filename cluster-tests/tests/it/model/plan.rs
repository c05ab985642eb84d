//! The steps of a run.

mod chooser;

use self::chooser::Chooser;
use super::{
    access::Holder,
    catalogue::{Catalogue, ItemId, KeyId, REPOSITORIES, RepositoryId},
    reference::{KeyState, Model},
};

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
    /// Pushes an item with its children. Blobs that `mount_from` has are mounted. Without it, every third image goes
    /// through ECR's API.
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
    /// Runs `image restore`.
    Undelete {
        repository: RepositoryId,
        item: ItemId,
    },
    /// Archives an image and then its parts, as a lifecycle policy would, or restores just the image.
    Archive {
        repository: RepositoryId,
        item: ItemId,
        is_on: bool,
    },
    /// Makes the repository's tags immutable, or mutable again.
    Freeze {
        repository: RepositoryId,
        is_on: bool,
    },
    /// Sets or removes a quota that leaves the prefix no room.
    Limit {
        prefix: &'static str,
        is_on: bool,
    },
    /// Deletes the repository with its images, and creates it again.
    Recreate {
        repository: RepositoryId,
    },
    /// Runs a lifecycle policy that keeps the newest images, and archives or deletes the others.
    Lifecycle {
        repository: RepositoryId,
        keep: usize,
        archives: bool,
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
    /// Starts a backfill of the other region.
    Backfill,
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

    /// Returns the backfill that follows a new replication rule or a restore.
    fn backfill_after(&self) -> Option<Self> {
        matches!(self, Self::Do(Operation::Replicate | Operation::Restore)).then_some(Self::Do(Operation::Backfill))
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
                    step.backfill_after(),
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
