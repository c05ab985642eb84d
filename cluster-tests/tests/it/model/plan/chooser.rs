//! Draws the steps of a seed.

use cluster_tests::Rng;

use super::{BUCKET_SEEDS, Fault, Hiccup, Layout, Operation, Outage, Step, Target};
use crate::model::{
    catalogue::{ItemId, KEYS, REPOSITORIES, RepositoryId},
    reference::{KeyState, Model},
};

/// The number of tags that users choose from. There are few, so that they often move.
const TAGS: u64 = 5;

/// Proposes random steps. Each seed favours a few repositories and kinds of steps, because features meet more often
/// in a narrow run than in one that tries everything.
pub struct Chooser {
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
        let lifecycle = Operation::Lifecycle { repository, keep: 1 + it.below(3), archives: false };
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
    (1, |it, model| {
        let (repository, item) = it.held(model);
        vec![Operation::DeleteImage { repository, item }, Operation::Collect, Operation::Undelete { repository, item }]
    }),
    (1, |it, model| {
        let repositories = model.state.repositories.iter().enumerate();
        let deleted = repositories.flat_map(|(id, contents)| contents.restorable.keys().map(move |item| (id, *item)));
        let (repository, item) = it.image_among(deleted);
        vec![Operation::Undelete { repository, item }]
    }),
    (2, |it, model| {
        let (repository, item) = it.held(model);
        vec![Operation::Archive { repository, item, is_on: true }]
    }),
    (2, |it, model| {
        let (repository, item) = it.image_among(model.state.held().filter(|(at, item)| model.is_archived(*at, *item)));
        vec![Operation::Archive { repository, item, is_on: false }]
    }),
    (1, |it, model| {
        let repository = it.held(model).0;
        vec![Operation::Freeze { repository, is_on: !model.state.repositories[repository].is_frozen }]
    }),
    (1, |it, model| {
        let full = model.state.full_prefixes.first().copied();
        let prefix = full.unwrap_or_else(|| REPOSITORIES[it.repository()].prefix());
        let [push] = it.push(model);
        vec![Operation::Limit { prefix, is_on: full.is_none() }, push]
    }),
    (1, |it, _| vec![Operation::Recreate { repository: it.repository() }]),
    (2, |it, model| {
        vec![Operation::Lifecycle { repository: it.held(model).0, keep: 1 + it.below(3), archives: it.rng.chance(0.5) }]
    }),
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
    pub fn new(seed: u64, layout: Layout) -> Self {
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

    pub fn steps(&mut self, model: &Model<'_>) -> Vec<Step> {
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
        self.image_among(model.state.held())
    }

    fn image_among(&mut self, images: impl Iterator<Item = (RepositoryId, ItemId)>) -> (RepositoryId, ItemId) {
        let images = Vec::from_iter(images);
        if images.is_empty() { (0, 0) } else { self.pick(&images) }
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
