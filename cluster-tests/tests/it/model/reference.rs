//! The reference model: what a user may expect after a list of steps. It knows nothing of nodes, logs or files.

mod allowed;

use std::collections::{BTreeMap, BTreeSet};

use super::{
    access::Holder,
    catalogue::{Catalogue, ItemId, KEYS, Kind, REPOSITORIES, RepositoryId},
    plan::{Fault, Layout, Operation, Step},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyState {
    #[default]
    Enabled,
    Disabled,
    PendingDeletion,
}

#[derive(Clone, Default)]
pub struct Contents {
    /// The images, oldest first.
    pub images: Vec<ItemId>,
    pub tags: BTreeMap<String, ItemId>,
    /// Signatures and artifacts that may or may not exist, such as those of a deleted image. They must do no harm.
    pub leftovers: BTreeSet<ItemId>,
    /// The archived images. Each of them is in `images` too.
    archived: BTreeSet<ItemId>,
    pub has_gate: bool,
    pub is_frozen: bool,
    /// The number of images that the repository's lifecycle policy keeps.
    pub policy: Option<usize>,
    has_own_policy: bool,
    /// The images that the replication rule has covered.
    replicated: BTreeSet<ItemId>,
    /// The images that wait for the remote, which is down.
    pub unsent: BTreeSet<ItemId>,
    /// Deleted or refused images whose blobs the repository may keep until the next collection.
    uncollected: BTreeSet<ItemId>,
    /// Deleted images that can be restored for days, and so keep their blobs, with the tags that they had.
    pub restorable: BTreeMap<ItemId, Vec<String>>,
}

/// Everything that a backup holds.
#[derive(Clone, Default)]
pub struct State {
    pub repositories: [Contents; REPOSITORIES.len()],
    pub keys: [KeyState; KEYS],
    pub blocked: BTreeSet<ItemId>,
    /// The images that were reported as in use. A mark outlives its image and its repository.
    pub marked: BTreeSet<(RepositoryId, ItemId)>,
    /// The repositories that a policy keeps from the user of [`super::access`].
    pub denies: BTreeSet<(RepositoryId, Holder)>,
    /// The prefixes whose quota leaves no room.
    pub full_prefixes: BTreeSet<&'static str>,
    pub is_aes256_on: bool,
    /// Whether a restore or a new cluster key has ended the first sessions.
    pub has_ended_sessions: bool,
    has_replication_rule: bool,
    prefix_policies: BTreeMap<&'static str, Option<usize>>,
}

/// What a caller gets who pulls an image that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Served,
    /// A gate or a block refuses the manifest.
    ManifestRefused,
    /// The repository's key refuses the manifest and the blobs.
    Closed,
    Archived,
}

/// Why a push fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    Key,
    Block,
    Quota,
    ImmutableTag,
}

pub struct Model<'a> {
    pub catalogue: &'a Catalogue,
    pub layout: Layout,
    pub state: State,
    pub fault: Option<Fault>,
    pub is_bucket_on: bool,
    /// Whether some blobs may be only in the bucket.
    needs_bucket: bool,
    newest_backup: Option<State>,
    /// The state to which the cluster returns when the fault ends, if that makes all later changes void.
    before_void_changes: Option<State>,
}

impl State {
    pub fn held(&self) -> impl Iterator<Item = (RepositoryId, ItemId)> {
        let repositories = self.repositories.iter().enumerate();
        repositories.flat_map(|(id, contents)| contents.images.iter().map(move |item| (id, *item)))
    }

    pub fn holds(&self, repository: RepositoryId, item: ItemId) -> bool {
        self.repositories[repository].images.contains(&item)
    }

    pub fn prefix_policy(&self, prefix: &str) -> Option<usize> {
        self.prefix_policies.get(prefix).copied().flatten()
    }

    pub fn has_own_policy_below(&self, prefix: &str) -> bool {
        REPOSITORIES.iter().zip(&self.repositories).any(|(it, held)| it.prefix() == prefix && held.has_own_policy)
    }

    fn set_own_policy(&mut self, repository: RepositoryId, keep: Option<usize>) {
        let contents = &mut self.repositories[repository];
        (contents.policy, contents.has_own_policy) = (keep, keep.is_some());
    }

    fn set_prefix_policy(&mut self, prefix: &'static str, keep: Option<usize>) {
        self.prefix_policies.insert(prefix, keep);
        for (repository, contents) in REPOSITORIES.iter().zip(&mut self.repositories) {
            if repository.prefix() == prefix && !contents.has_own_policy {
                contents.policy = keep;
            }
        }
    }

    fn is_full(&self, repository: RepositoryId) -> bool {
        self.full_prefixes.contains(REPOSITORIES[repository].prefix())
    }

    fn below_prefix_of(&self, repository: RepositoryId) -> impl Iterator<Item = &Contents> {
        let all = REPOSITORIES.iter().zip(&self.repositories);
        all.filter(move |(it, _)| it.prefix() == REPOSITORIES[repository].prefix()).map(|(_, contents)| contents)
    }

    fn is_open(&self, repository: RepositoryId) -> bool {
        REPOSITORIES[repository].key.is_none_or(|key| self.keys[key] == KeyState::Enabled)
    }
}

impl<'a> Model<'a> {
    pub fn new(catalogue: &'a Catalogue, layout: Layout, is_bucket_on: bool) -> Self {
        Self {
            catalogue,
            layout,
            state: State::default(),
            fault: None,
            is_bucket_on,
            needs_bucket: false,
            newest_backup: None,
            before_void_changes: None,
        }
    }

    /// Returns whether the end of the current fault will undo the changes that are made now.
    pub fn changes_are_void(&self) -> bool {
        self.before_void_changes.is_some()
    }

    /// Returns whether every blob can move between the disks and the bucket, which may need its key.
    pub fn can_move_blobs(&self) -> bool {
        self.state.keys.iter().all(|key| *key == KeyState::Enabled)
    }

    pub fn verdict(&self, repository: RepositoryId, item: ItemId) -> Verdict {
        let contents = &self.state.repositories[repository];
        if self.is_archived(repository, item) {
            Verdict::Archived
        } else if !self.state.is_open(repository) {
            Verdict::Closed
        } else if self.state.blocked.contains(&item) || contents.has_gate && self.has_vulnerable_part(item) {
            Verdict::ManifestRefused
        } else {
            Verdict::Served
        }
    }

    pub fn is_archived(&self, repository: RepositoryId, item: ItemId) -> bool {
        self.state.repositories[repository].archived.contains(&item)
    }

    /// Returns each reason that may refuse a push. Without any, it must succeed. A gate refuses no push.
    pub fn refusals(&self, repository: RepositoryId, item: ItemId, tag: Option<&String>) -> Vec<Refusal> {
        let (state, contents) = (&self.state, &self.state.repositories[repository]);
        let adds_bytes = self.catalogue.items[item].children().is_empty()
            && !state.below_prefix_of(repository).any(|contents| contents.images.contains(&item));
        let moves_tag = tag.and_then(|tag| contents.tags.get(tag)).is_some_and(|tagged| *tagged != item);
        let reasons = [
            (!state.is_open(repository), Refusal::Key),
            (state.blocked.contains(&item), Refusal::Block),
            (adds_bytes && state.is_full(repository), Refusal::Quota),
            (contents.is_frozen && moves_tag, Refusal::ImmutableTag),
        ];
        reasons.into_iter().filter_map(|(applies, reason)| applies.then_some(reason)).collect()
    }

    /// Returns the item, the children that no other active index lists, and what is attached to all of them.
    pub fn archived_with(&self, repository: RepositoryId, item: ItemId) -> Vec<ItemId> {
        let is_active = |part: ItemId| self.state.holds(repository, part) && !self.is_archived(repository, part);
        let is_free = |child: &ItemId| self.parents(repository, *child).all(|it| it == item || !is_active(it));
        let children = self.catalogue.items[item].children().iter().copied().filter(is_free);
        self.catalogue.with_attached([item].into_iter().chain(children).collect(), is_active)
    }

    /// Returns the digests of the blobs that no disk and no new backup may have in plain text.
    pub fn encrypted_blobs(&self) -> BTreeSet<&str> {
        let blobs = |item: &ItemId| self.catalogue.items[*item].image.blobs.iter().map(|blob| blob.digest());
        let mut encrypted: BTreeSet<_> = self.state.held().flat_map(|(_, item)| blobs(&item)).collect();
        for (contents, repository) in self.state.repositories.iter().zip(&REPOSITORIES) {
            if repository.key.is_none() && !self.state.is_aes256_on {
                let kept = contents.leftovers.iter().chain(&contents.uncollected).chain(contents.restorable.keys());
                for plain in contents.images.iter().chain(kept).flat_map(blobs) {
                    encrypted.remove(plain);
                }
            }
        }
        encrypted
    }

    /// Returns the images that the other region must have: those that the rule covered, and their signatures.
    pub fn replicated(&self) -> Vec<ItemId> {
        let with_signatures = |contents: &Contents| {
            let covered = contents.replicated.iter().copied().collect();
            self.catalogue.with_attached(covered, |item| contents.images.contains(&item))
        };
        self.state.repositories.iter().flat_map(with_signatures).collect()
    }

    /// Returns the images that an export of `item` must contain.
    pub fn exported(&self, repository: RepositoryId, item: ItemId) -> Vec<ItemId> {
        self.catalogue.with_attached(self.catalogue.with_children(item), |attached| {
            matches!(self.catalogue.items[attached].kind, Kind::Artifact(_)) && self.state.holds(repository, attached)
        })
    }

    fn has_vulnerable_part(&self, item: ItemId) -> bool {
        self.catalogue.with_children(item).into_iter().any(|part| self.catalogue.items[part].is_vulnerable())
    }

    pub fn apply(&mut self, step: &Step) {
        // The disks are a cache of the bucket, so no node has to replace the copies that these steps remove.
        self.needs_bucket |= matches!(
            step,
            Step::Do(Operation::Evict | Operation::Restore | Operation::Drain { .. })
                | Step::Break(Fault::DeadDisk(_) | Fault::DamagedBlobs(_) | Fault::RollBack(_) | Fault::Promotion(_))
        );
        match step {
            Step::Do(operation) => self.perform(operation),
            Step::Break(fault) => {
                // Other nodes make up for a rolled-back volume, but a single node really returns to its snapshot.
                let is_alone = self.layout == Layout::OneNode;
                let voids = matches!(fault, Fault::Promotion(_)) || is_alone && matches!(fault, Fault::RollBack(_));
                self.before_void_changes = voids.then(|| self.state.clone());
                self.fault = Some(*fault);
            }
            Step::Mend => {
                self.fault = None;
                if let Some(earlier) = self.before_void_changes.take() {
                    self.state = earlier;
                }
            }
        }
    }

    fn perform(&mut self, operation: &Operation) {
        use Operation as O;
        match *operation {
            O::Push { repository, item, ref tag, .. } if !self.refusals(repository, item, tag.as_ref()).is_empty() => {
                self.state.repositories[repository].uncollected.insert(item);
            }
            O::Push { repository, item, ref tag, .. } => self.push(repository, item, tag.clone()),
            O::Import { repository, item, .. } => self.add(repository, item, self.catalogue.fixed_tag(item)),
            O::Tag { repository, item, ref tag } => self.add(repository, item, Some(tag.clone())),
            O::DeleteTag { repository, ref tag } => {
                let tags = &self.state.repositories[repository].tags;
                let item = tags[tag];
                if tags.values().filter(|tagged| **tagged == item).count() == 1 && !self.is_child(repository, item) {
                    self.delete(repository, item);
                }
                self.state.repositories[repository].tags.remove(tag);
            }
            O::DeleteImage { repository, item } => self.delete(repository, item),
            O::Undelete { repository, item } => self.undelete(repository, item),
            O::Archive { repository, item, is_on: true } => {
                self.archive(repository, self.archived_with(repository, item));
            }
            O::Archive { repository, item, is_on: false } => self.add(repository, item, None),
            O::Freeze { repository, is_on } => self.state.repositories[repository].is_frozen = is_on,
            O::Limit { prefix, is_on: true } => _ = self.state.full_prefixes.insert(prefix),
            O::Limit { prefix, is_on: false } => _ = self.state.full_prefixes.remove(prefix),
            O::Recreate { repository } => {
                let old = std::mem::take(&mut self.state.repositories[repository]);
                let deleted = old.uncollected.into_iter().chain(old.restorable.into_keys());
                let all = old.images.into_iter().chain(old.leftovers).chain(deleted);
                self.state.repositories[repository].uncollected = all.collect();
                self.state.denies.remove(&(repository, Holder::Repository));
                self.state.repositories[repository].policy =
                    self.state.prefix_policy(REPOSITORIES[repository].prefix());
            }
            O::Deny { repository, holder, is_on: true } => _ = self.state.denies.insert((repository, holder)),
            O::Deny { repository, holder, is_on: false } => _ = self.state.denies.remove(&(repository, holder)),
            O::Use { repository, item } => _ = self.state.marked.insert((repository, item)),
            O::Lifecycle { repository, keep, archives } => {
                let older = self.beyond_newest(repository, keep);
                if archives {
                    let parts = self.catalogue.with_attached(older, |item| self.state.holds(repository, item));
                    self.archive(repository, parts);
                } else {
                    older.into_iter().for_each(|item| self.delete(repository, item));
                }
                self.state.set_own_policy(repository, None);
            }
            O::OwnPolicy { repository, keep } => self.state.set_own_policy(repository, Some(keep)),
            O::PrefixPolicy { prefix, keep } => self.state.set_prefix_policy(prefix, keep),
            O::Collect => self.state.repositories.iter_mut().for_each(|contents| contents.uncollected.clear()),
            O::Gate { repository, is_on } => self.state.repositories[repository].has_gate = is_on,
            O::Block { item, is_on: true } => _ = self.state.blocked.insert(item),
            O::Block { item, is_on: false } => _ = self.state.blocked.remove(&item),
            O::SetKey { key, state } => self.state.keys[key] = state,
            O::SetAes256 { is_on } => self.state.is_aes256_on = is_on,
            O::Replicate => self.state.has_replication_rule = true,
            O::Backfill => {
                let all = REPOSITORIES.iter().zip(&mut self.state.repositories);
                for (_, contents) in all.filter(|(it, _)| it.is_replicated) {
                    let images = contents.images.iter().filter(|item| self.catalogue.items[**item].subject().is_none());
                    contents.replicated.extend(images.filter(|item| !contents.archived.contains(item)));
                }
            }
            O::Export { repository, item, to, ref tag } => {
                let parts = self.catalogue.with_children(item);
                let source = &self.state.repositories[repository];
                let possible = self.catalogue.with_attached(parts.clone(), |attached| {
                    source.images.contains(&attached) || source.leftovers.contains(&attached)
                });
                self.push(to, item, Some(tag.clone()));
                self.exported(repository, item)[parts.len()..].iter().for_each(|part| self.add(to, *part, None));
                let target = &mut self.state.repositories[to];
                target.leftovers.extend(possible.into_iter().filter(|part| !target.images.contains(part)));
            }
            O::Backup { .. } => self.newest_backup = Some(self.state.clone()),
            O::Restore => {
                self.state = State { has_ended_sessions: true, ..self.newest_backup.clone().unwrap() };
                // A restore cancels the deletion of keys, and leaves replication to a backfill.
                self.state.keys =
                    self.state.keys.map(|key| if key == KeyState::Enabled { key } else { KeyState::Disabled });
                for contents in &mut self.state.repositories {
                    contents.replicated.clear();
                    contents.unsent.clear();
                }
            }
            O::SetBucket { is_on } => {
                self.is_bucket_on = is_on;
                self.needs_bucket &= !(is_on && self.can_move_blobs());
            }
            O::RotateClusterKey => self.state.has_ended_sessions = true,
            O::Evict | O::Warm { .. } | O::RotateKey { .. } | O::RotateAuthority | O::Drain { .. } => {}
        }
    }

    /// Adds an image whose children are pushed too, and so leave the archive on their own account.
    fn push(&mut self, repository: RepositoryId, item: ItemId, tag: Option<String>) {
        for child in self.catalogue.items[item].children() {
            if self.is_archived(repository, *child) {
                self.add(repository, *child, None);
            }
        }
        self.add(repository, item, tag);
    }

    fn add(&mut self, repository: RepositoryId, item: ItemId, tag: Option<String>) {
        let is_covered = self.state.has_replication_rule && REPOSITORIES[repository].is_replicated;
        let contents = &mut self.state.repositories[repository];
        let is_new = !contents.images.contains(&item) && !contents.leftovers.contains(&item);
        let is_newly_tagged = tag.is_some_and(|tag| contents.tags.insert(tag, item) != Some(item));
        for part in self.catalogue.with_children(item) {
            contents.leftovers.remove(&part);
            contents.restorable.remove(&part);
            // An image leaves the archive with its children and attachments. It counts as new, but they do not.
            let was_archived = contents.archived.contains(&part);
            if was_archived {
                let attached = self.catalogue.with_attached(vec![part], |_| true);
                contents.archived.retain(|archived| !attached.contains(archived));
                contents.images.retain(|held| part != item || *held != item);
            }
            if !contents.images.contains(&part) {
                contents.images.push(part);
            }
            if (is_new || is_newly_tagged || was_archived) && self.catalogue.items[part].subject().is_none() {
                contents.replicated.extend(is_covered.then_some(part));
                contents.unsent.extend(REPOSITORIES[repository].is_replicated.then_some(part));
            }
        }
    }

    fn archive(&mut self, repository: RepositoryId, parts: Vec<ItemId>) {
        let contents = &mut self.state.repositories[repository];
        contents.replicated.retain(|item| !parts.contains(item));
        contents.unsent.retain(|item| !parts.contains(item));
        contents.archived.extend(parts);
    }

    /// Brings an image back with its deleted children. Each gets those of its tags that are still free.
    fn undelete(&mut self, repository: RepositoryId, item: ItemId) {
        let contents = &mut self.state.repositories[repository];
        // The image itself has the first choice.
        for part in self.catalogue.with_children(item).into_iter().rev() {
            for tag in contents.restorable.remove(&part).unwrap_or_default() {
                contents.tags.entry(tag).or_insert(part);
            }
        }
        self.add(repository, item, None);
    }

    /// Deletes an image. Whatever is attached to it becomes a leftover.
    fn delete(&mut self, repository: RepositoryId, item: ItemId) {
        let is_covered = REPOSITORIES[repository].is_replicated;
        let contents = &mut self.state.repositories[repository];
        let gone = self.catalogue.with_attached(vec![item], |attached| contents.images.contains(&attached));
        if is_covered {
            let tags = contents.tags.iter().filter(|(_, tagged)| **tagged == item);
            contents.restorable.insert(item, tags.map(|(tag, _)| tag.clone()).collect());
        } else {
            contents.uncollected.insert(item);
        }
        contents.images.retain(|held| !gone.contains(held));
        contents.archived.retain(|held| !gone.contains(held));
        contents.tags.retain(|_, tagged| !gone.contains(tagged));
        contents.replicated.remove(&item);
        contents.unsent.remove(&item);
        contents.leftovers.extend(&gone[1..]);
    }

    /// Returns all but the newest images and those in use, with their children. Children, attachments and archived
    /// images do not count.
    fn beyond_newest(&self, repository: RepositoryId, keep: usize) -> Vec<ItemId> {
        let mut images = self.state.repositories[repository].images.clone();
        images.retain(|item| self.catalogue.items[*item].subject().is_none() && !self.is_archived(repository, *item));
        let counted = images.iter().rev().filter(|item| !self.is_child(repository, **item));
        let mut kept: Vec<_> = counted.take(keep).flat_map(|item| self.catalogue.with_children(*item)).collect();
        kept.extend(self.in_use(repository, images.iter().copied()));
        images.into_iter().filter(|item| !kept.contains(item)).collect()
    }

    /// Returns those of `images` that are marked or that list a marked image, with their children.
    pub fn in_use(&self, repository: RepositoryId, images: impl Iterator<Item = ItemId>) -> Vec<ItemId> {
        let families = images.map(|item| self.catalogue.with_children(item));
        families
            .filter(|parts| parts.iter().any(|part| self.state.marked.contains(&(repository, *part))))
            .flatten()
            .collect()
    }

    fn is_child(&self, repository: RepositoryId, item: ItemId) -> bool {
        self.parents(repository, item).next().is_some()
    }

    fn parents(&self, repository: RepositoryId, item: ItemId) -> impl Iterator<Item = ItemId> {
        let images = self.state.repositories[repository].images.iter().copied();
        images.filter(move |index| self.catalogue.items[*index].children().contains(&item))
    }
}
